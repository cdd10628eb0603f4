//! Fits a saved bucket's replicas to the regions of the cluster that it is restored into.
//!
//! Invariant: in a cluster with several regions, a saved placement gains no region unless the operator names it. The
//! bucket may have been kept out of that region on purpose.

use torc_client::api::{Replication, RingRegions};
use torc_client::{Quorum, Replicas};

use crate::Error;
use crate::settings::{REPLICAS, Settings};

/// Changes `saved` to the placement for the bucket `name`. Returns warnings about that placement and its quorums.
pub(crate) fn fit(
    name: &str,
    saved: &mut Settings,
    given: Option<&Replicas>,
    existing: Option<&Settings>,
    cluster: &RingRegions,
) -> Result<Vec<String>, Error> {
    let replication = |it: &Settings| {
        Replication::new(
            it.number("n") as u8,
            it.placement(),
            it.quorum("r"),
            it.quorum("w"),
        )
    };
    let before = replication(saved);
    let placement = place(name, saved, given, existing, cluster)?;
    let quorums = before.warning(&replication(saved), name, saved.is_linearizable());
    Ok(placement.into_iter().chain(quorums).collect())
}

/// Unless the placement is `given`, returns a warning if it differs from the saved or the existing one.
fn place(
    name: &str,
    saved: &mut Settings,
    given: Option<&Replicas>,
    existing: Option<&Settings>,
    cluster: &RingRegions,
) -> Result<Option<String>, Error> {
    let nodes = |region: &str| {
        let found = cluster.regions.iter().find(|it| it.name == region);
        found.map_or(0, |it| u8::try_from(it.members.len()).unwrap_or(u8::MAX))
    };
    let fits = |replicas: &Replicas| {
        replicas
            .iter()
            .all(|(region, count)| count <= nodes(region))
    };
    if let Some(given) = given {
        if !fits(given) {
            return Err(Error::Usage(format!(
                "--replicas {given} names a region that the cluster lacks, or more replicas than a region has nodes; see `torc status`"
            )));
        }
        set_replicas(saved, given);
        return Ok(None);
    }
    let before = saved.placement();
    let present = existing
        .and_then(Settings::placement)
        .filter(|_| cluster.regions.len() > 1);
    if let Some(before) = before.as_ref().filter(|it| fits(it)) {
        return Ok(present.filter(|it| it != before).map(|present| {
            format!("if bucket `{name}` is empty, its replicas change from {present} to the saved {before}; choose others with --replicas")
        }));
    }
    let Some(before) = before else {
        // A plain `n` would move a bucket that was prepared for this restore into the first region.
        return Ok(present.map(|present| {
            set_replicas(saved, &present);
            format!("bucket `{name}` keeps its replicas {present}; choose others with --replicas")
        }));
    };
    let available = before
        .iter()
        .map(|(region, count)| (region, count.min(nodes(region))));
    let available: Replicas = available.filter(|(_, count)| *count > 0).collect();
    let after = if let Some(after) = present.or((!available.is_empty()).then_some(available)) {
        set_replicas(saved, &after);
        after.to_string()
    } else if cluster.regions.len() > 1 {
        return Err(Error::Usage(format!(
            "bucket `{name}` had the replicas {before}, but the cluster has none of these regions; choose some with --replicas"
        )));
    } else {
        let n = before.iter().map(|(_, count)| count).max().unwrap_or(1);
        set_count(saved, n, false);
        saved.0.remove(REPLICAS);
        format!("n = {n}")
    };
    Ok(Some(format!(
        "bucket `{name}` had the replicas {before}, which this cluster cannot hold, and gets {after}; choose others with --replicas"
    )))
}

fn set_replicas(settings: &mut Settings, replicas: &Replicas) {
    set_count(settings, replicas.total(), replicas.len() > 1);
    settings
        .0
        .insert(REPLICAS.to_owned(), replicas.to_string().into());
}

/// Sets `n`. An `r` or `w` that no longer applies is replaced by one that is at least as strong. A backup does not say
/// whether `quorum` was a default, so that stays.
fn set_count(settings: &mut Settings, n: u8, spans_regions: bool) {
    let is_linearizable = settings.is_linearizable();
    for name in ["r", "w"] {
        let fitted = match settings.quorum(name) {
            Quorum::LOCAL | Quorum::EACH if !spans_regions => Quorum::Quorum,
            quorum if is_linearizable && !(quorum.fits(n) && quorum.is_majority(n)) => {
                Quorum::Quorum
            }
            quorum if !quorum.fits(n) => Quorum::All,
            _ => continue,
        };
        settings
            .0
            .insert(name.to_owned(), fitted.to_string().into());
    }
    settings.0.insert("n".to_owned(), n.into());
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns `n`, `replicas` and `r` after fitting, and whether there was a warning.
    fn fitted(saved: &Value, given: Option<&str>, regions: &[(&str, usize)]) -> Option<Value> {
        let region = |&(name, nodes): &(&str, usize)| json!({"name": name, "members": vec![""; nodes], "buckets": {}, "tables": []});
        let cluster = json!({"regions": regions.iter().map(region).collect::<Value>()});
        let cluster = serde_json::from_value(cluster).expect("regions");
        let mut saved: Settings = serde_json::from_value(saved.clone()).expect("settings");
        let given = given.map(|text| text.parse().expect("replicas"));
        let warning = fit("b", &mut saved, given.as_ref(), None, &cluster).ok()?;
        Some(json!([
            saved.number("n"),
            saved.text(REPLICAS),
            saved.text("r"),
            !warning.is_empty()
        ]))
    }

    #[test]
    fn placement_is_kept_narrowed_or_refused() {
        let wide = json!({"n": 5, "replicas": "us=3,eu=2", "r": "local", "w": "each"});
        let plain = json!({"n": 3, "r": "quorum", "w": "quorum"});
        let (both, other) = ([("eu", 3), ("us", 3)], [("ap", 3), ("sa", 3)]);
        for (saved, given, regions, expected) in [
            (
                &wide,
                None,
                &both[..],
                Some(json!([5, "us=3,eu=2", "local", false])),
            ),
            (
                &wide,
                None,
                &[("eu", 3), ("ap", 3)],
                Some(json!([2, "eu=2", "quorum", true])),
            ),
            (&wide, None, &[], Some(json!([3, "", "quorum", true]))),
            (&wide, None, &other, None),
            (
                &wide,
                Some("ap=3"),
                &other,
                Some(json!([3, "ap=3", "quorum", true])),
            ),
            (&wide, Some("ap=4"), &other, None),
            (&plain, None, &both, Some(json!([3, "", "quorum", false]))),
            (
                &plain,
                Some("eu=3,us=3"),
                &both,
                Some(json!([6, "eu=3,us=3", "quorum", true])),
            ),
            (
                &json!({"n": 5, "r": "5", "w": "one"}),
                Some("eu=2,us=2"),
                &both,
                Some(json!([4, "eu=2,us=2", "all", true])),
            ),
        ] {
            assert_eq!(
                fitted(saved, given, regions),
                expected,
                "{saved} {given:?} {regions:?}"
            );
        }
    }
}
