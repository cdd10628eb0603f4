//! Fits a saved bucket's replicas to the regions of the cluster that it is restored into.
//!
//! Invariant: in a cluster with several regions, a saved placement gains no region unless the operator names it. The
//! bucket may have been kept out of that region on purpose.

use torc_client::api::RingRegions;
use torc_client::{Quorum, Replicas};

use crate::Error;
use crate::settings::{REPLICAS, Settings};

/// Changes `saved` to the placement for the bucket `name`. Unless the placement is `given`, returns a warning if it
/// differs from the saved or the existing one.
pub(crate) fn fit(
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

/// Sets `n`. An `r` or `w` that was the default, or no longer applies, becomes the default of the new placement.
fn set_count(settings: &mut Settings, n: u8, spans_regions: bool) {
    let (spanned, is_linearizable) = (settings.spans_regions(), settings.is_linearizable());
    let default = if spans_regions && !is_linearizable {
        Quorum::LOCAL
    } else {
        Quorum::Quorum
    };
    for name in ["r", "w"] {
        let quorum = settings.quorum(name);
        let is_outdated = match quorum {
            Quorum::Quorum => !spanned,
            Quorum::LOCAL | Quorum::EACH => !spans_regions,
            _ => !quorum.fits(n) || (is_linearizable && !quorum.is_majority(n)),
        };
        if is_outdated {
            settings
                .0
                .insert(name.to_owned(), default.to_string().into());
        }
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
            warning.is_some()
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
                Some(json!([3, "ap=3", "quorum", false])),
            ),
            (&wide, Some("ap=4"), &other, None),
            (&plain, None, &both, Some(json!([3, "", "quorum", false]))),
            (
                &plain,
                Some("eu=3,us=3"),
                &both,
                Some(json!([6, "eu=3,us=3", "local", false])),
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
