//! Compares the settings that must be equal on all members.

use std::collections::BTreeMap;

use crate::config::{Settings, format_duration};

/// The kind of the finding. It is a note, because settings also differ while a rolling restart changes them.
pub(super) const FINDING_KIND: &str = "settings-differ";
/// Maximum number of values that one message lists.
const VALUES_MAX: usize = 4;

/// One member's values, by setting. A setting that does not apply to the member is absent.
pub(super) type SharedSettings = BTreeMap<String, String>;

pub(super) fn shared(settings: &Settings) -> SharedSettings {
    let queue = settings.queue.as_ref();
    // A member without a queue would collect tombstones that the others' queued writes still need.
    let lifetime = queue.map_or_else(|| "no queue".to_owned(), |it| format_duration(it.lifetime));
    let databases = settings.resp.map(|_| settings.resp_buckets.join(","));
    let time = |value| Some(format_duration(value));
    // A member without the cache would leave old values in it.
    let cache = settings.cache.as_ref();
    let cache_ttl = cache.map_or_else(|| "no cache".to_owned(), |it| format_duration(it.ttl));
    [
        ("cache.ttl", Some(cache_ttl)),
        ("clock.drift_max", time(settings.clock_drift_max)),
        ("deadline_max", time(settings.deadline_max)),
        ("floor.interval", time(settings.floor_interval)),
        ("queue.changes", queue.map(|it| it.changes.to_string())),
        ("queue.length", queue.map(|it| it.length.to_string())),
        ("queue.lifetime", Some(lifetime)),
        ("resp_buckets", databases),
    ]
    .into_iter()
    .filter_map(|(name, value)| Some((name.to_owned(), value?)))
    .collect()
}

/// Returns a message for each setting that has several values among these named members.
pub(super) fn differences<'a>(
    members: impl IntoIterator<Item = (&'a str, &'a SharedSettings)>,
) -> Vec<String> {
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for (member, shared) in members {
        for (setting, value) in shared {
            let values = settings.entry(setting).or_default();
            values.entry(value).or_default().push(member);
        }
    }
    let differing = settings.into_iter().filter(|(_, values)| values.len() > 1);
    differing
        .map(|(setting, values)| {
            let values: Vec<_> = values.into_iter().take(VALUES_MAX).map(describe).collect();
            format!(
                "`{setting}` must be equal on all nodes, but is {}: restart them with one value.",
                values.join("; ")
            )
        })
        .collect()
}

fn describe((value, members): (&str, Vec<&str>)) -> String {
    let first = members.iter().min().copied().unwrap_or_default();
    match members.len() {
        1 => format!("{value} on {first}"),
        count => format!("{value} on {first} and {} more", count - 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse_config;

    fn compare(configs: [&str; 3]) -> Vec<String> {
        let settings = configs.map(|text| shared(&parse_config(text).expect("valid settings")));
        differences(["a", "b", "c"].into_iter().zip(&settings))
    }

    #[test]
    fn redis_databases_are_compared_among_nodes_that_serve_them() {
        let serves = |list| format!("resp = \"127.0.0.1:6379\"\nresp_buckets = \"{list}\"");
        let (ordered, swapped) = (serves("x,y"), serves("y,x"));
        assert_eq!(compare([&ordered, "", &ordered]), [""; 0]);
        assert_eq!(
            compare([&ordered, &swapped, &ordered]),
            [
                "`resp_buckets` must be equal on all nodes, but is x,y on a and 1 more; y,x on b: \
                 restart them with one value."
            ]
        );
    }

    #[test]
    fn node_without_the_cache_or_the_feed_differs() {
        let queue = "[queue]\nbrokers = [\"127.0.0.1:5672\"]\n";
        let all = format!("{queue}changes = true\n[cache]\nredis = \"127.0.0.1:6379\"");
        let found = compare([&all, &all, queue]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(
            found[0].contains("no cache on c") && found[1].contains("false on c"),
            "{found:?}"
        );
    }

    #[test]
    fn node_without_the_queue_differs() {
        let queue = "[queue]\nbrokers = [\"127.0.0.1:5672\"]";
        let found = compare([queue, queue, ""]);
        assert!(
            found.len() == 1 && found[0].contains("no queue on c"),
            "{found:?}"
        );
    }
}
