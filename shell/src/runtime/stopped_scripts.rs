//! The scripts that have recently exceeded a limit, for the finding `script-limit`.
//!
//! A success does not clear a script, because libraries run the same one on many keys.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A script is reported once it has been stopped this often.
const REPORTED_AFTER: usize = 3;
/// A script is forgotten this long after it was last stopped.
const KEPT: Duration = Duration::from_secs(300);
/// Maximum number of scripts of one bucket.
const SCRIPTS_MAX: usize = 16;

/// By the names of their buckets.
#[derive(Debug, Default)]
pub(crate) struct StoppedScripts(Mutex<BTreeMap<String, Vec<StoppedScript>>>);

#[derive(Clone, Debug)]
pub(super) struct StoppedScript {
    pub(super) sha: String,
    /// The first one, so that the finding stays the same.
    pub(super) reason: String,
    count: usize,
    last: Instant,
}

impl StoppedScripts {
    pub(crate) fn record(&self, bucket: &str, sha: &str, reason: &str, now: Instant) {
        let mut buckets = self.0.lock();
        let scripts = buckets.entry(bucket.to_owned()).or_default();
        if let Some(script) = scripts.iter_mut().find(|it| it.sha == sha) {
            (script.count, script.last) = (script.count + 1, now);
            return;
        }
        if scripts.len() >= SCRIPTS_MAX {
            let unreported = scripts.iter().position(|it| it.count < REPORTED_AFTER);
            scripts.remove(unreported.unwrap_or(0));
        }
        scripts.push(StoppedScript {
            sha: sha.to_owned(),
            reason: reason.to_owned(),
            count: 1,
            last: now,
        });
    }

    /// Forgets old scripts, and returns up to `count` of each bucket's that keep being stopped.
    pub(super) fn repeated(&self, count: usize, now: Instant) -> Vec<(String, StoppedScript)> {
        let mut found = Vec::new();
        self.0.lock().retain(|bucket, scripts| {
            scripts.retain(|it| now - it.last < KEPT);
            let repeated = scripts.iter().filter(|it| it.count >= REPORTED_AFTER);
            found.extend(repeated.take(count).map(|it| (bucket.clone(), it.clone())));
            !scripts.is_empty()
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_script_outlasts_others_and_then_expires() {
        let (scripts, now) = (StoppedScripts::default(), Instant::now());
        for number in [0; REPORTED_AFTER].into_iter().chain(1..100) {
            scripts.record("jobs", &number.to_string(), "too large", now);
        }
        assert_eq!(scripts.0.lock()["jobs"].len(), SCRIPTS_MAX);
        assert!(matches!(&scripts.repeated(9, now)[..], [(_, script)] if script.sha == "0"));
        assert!(scripts.repeated(9, now + KEPT).is_empty());
    }
}
