//! The autoscaler's health and metrics.

use std::fmt::Write as _;

use parking_lot::Mutex;
use serde_json::json;
use torc_face::Face;

use crate::decide::{Decision, Seen, Step};

/// A kind of instance that is scaled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Node,
    Worker,
}

pub(crate) const KINDS: [Kind; 2] = [Kind::Node, Kind::Worker];
const STEPS: [Step; 3] = [Step::Add, Step::Remove, Step::Hold];

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Worker => "worker",
        }
    }
}

/// The autoscaler's observations and actions, for its health and metrics endpoints.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    by_kind: Mutex<[KindStats; 2]>,
    /// The reasons that it is not ready; empty if it is.
    problems: Mutex<Vec<String>>,
    rounds: Mutex<u64>,
    /// Nodes that must receive no new requests.
    draining: Mutex<Vec<String>>,
}

#[derive(Debug, Default)]
struct KindStats {
    seen: Option<Seen>,
    why: String,
    decisions: [u64; 3],
    /// Counts of additions and removals, each as succeeded and failed.
    changes: [[u64; 2]; 2],
}

impl Monitor {
    pub(crate) fn on_round(&self, problems: Vec<String>) {
        *self.rounds.lock() += 1;
        *self.problems.lock() = problems;
    }

    pub(crate) fn on_decision(&self, kind: Kind, seen: &Seen, decision: &Decision) {
        let stats = &mut self.by_kind.lock()[kind as usize];
        stats.seen = Some(*seen);
        stats.why = decision.why.to_string();
        let at = STEPS.iter().position(|step| *step == decision.step);
        if let Some(count) = at.and_then(|at| stats.decisions.get_mut(at)) {
            *count += 1;
        }
    }

    pub(crate) fn on_changed(&self, kind: Kind, added: bool, done: bool) {
        self.by_kind.lock()[kind as usize].changes[usize::from(!added)][usize::from(!done)] += 1;
    }

    /// Replaces the list of nodes that must receive no new requests.
    pub(crate) fn drain(&self, nodes: Vec<String>) {
        *self.draining.lock() = nodes;
    }
}

impl Face for Monitor {
    fn ready(&self) -> Result<(), String> {
        let problems = self.problems.lock();
        match (*self.rounds.lock(), problems.is_empty()) {
            (0, true) => Err("no evaluation has completed yet".to_owned()),
            (_, true) => Ok(()),
            (_, false) => Err(problems.join("; ")),
        }
    }

    fn health(&self) -> serde_json::Value {
        let by_kind = self.by_kind.lock();
        let mut parts = serde_json::Map::new();
        for kind in KINDS {
            let stats = &by_kind[kind as usize];
            if let Some(seen) = &stats.seen {
                let part = json!({
                    "count": seen.count, "added": seen.added, "load": seen.load, "why": stats.why,
                });
                parts.insert(kind.name().to_owned(), part);
            }
        }
        let status = if self.ready().is_ok() { "ok" } else { "down" };
        json!({"status": status, "reasons": *self.problems.lock(), "components": parts})
    }

    fn metrics(&self) -> String {
        let by_kind = self.by_kind.lock();
        let mut text = String::new();
        let mut family = |name: &str, kind: &str, help: &str, series: &[(String, String)]| {
            let _ = writeln!(text, "# HELP {name} {help}.\n# TYPE {name} {kind}");
            for (labels, value) in series {
                let _ = writeln!(text, "{name}{{{labels}}} {value}");
            }
        };
        let gauge = |value: &dyn Fn(&Seen) -> Option<f64>| -> Vec<(String, String)> {
            let of_kind = |kind: &Kind| {
                let seen = by_kind[*kind as usize].seen.as_ref()?;
                let labels = format!("kind=\"{}\"", kind.name());
                Some((labels, value(seen)?.to_string()))
            };
            KINDS.iter().filter_map(of_kind).collect()
        };
        let help = "Current number of nodes or workers";
        let count = gauge(&|seen| Some(f64::from(seen.count)));
        family("torc_autoscale_count", "gauge", help, &count);
        let help = "Nodes or workers added by the autoscaler";
        let added = gauge(&|seen| Some(f64::from(seen.added)));
        family("torc_autoscale_added", "gauge", help, &added);
        let help = "Average load per node or worker, as last observed";
        family(
            "torc_autoscale_load",
            "gauge",
            help,
            &gauge(&|seen| seen.load),
        );
        let mut decisions = Vec::new();
        let mut changes = Vec::new();
        for kind in KINDS {
            let (stats, name) = (&by_kind[kind as usize], kind.name());
            for (step, count) in STEPS.iter().zip(stats.decisions) {
                decisions.push((
                    format!("kind=\"{name}\",decision=\"{step}\""),
                    count.to_string(),
                ));
            }
            for (change, outcomes) in ["add", "remove"].iter().zip(stats.changes) {
                for (outcome, count) in ["done", "failed"].iter().zip(outcomes) {
                    let labels =
                        format!("kind=\"{name}\",change=\"{change}\",outcome=\"{outcome}\"");
                    changes.push((labels, count.to_string()));
                }
            }
        }
        let help = "Decisions";
        family(
            "torc_autoscale_decisions_total",
            "counter",
            help,
            &decisions,
        );
        let help = "Scaling changes that succeeded or failed";
        family("torc_autoscale_changes_total", "counter", help, &changes);
        let ready = u8::from(self.ready().is_ok());
        let _ = writeln!(
            text,
            "# HELP torc_autoscale_ready 1 while Prometheus, a node and (except in a dry run) the \
             Docker engine respond.\n\
             # TYPE torc_autoscale_ready gauge\n\
             torc_autoscale_ready {ready}"
        );
        text
    }

    /// Serves the draining nodes, one name per line, for the shell script that writes Nginx's list of nodes.
    fn more(&self) -> Option<(&'static str, String)> {
        let draining = self.draining.lock();
        let text = draining.iter().map(|name| format!("{name}\n"));
        Some(("/draining", text.collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::Why;

    #[test]
    fn metrics_show_observations_and_changes() {
        let monitor = Monitor::default();
        assert!(monitor.ready().is_err(), "not ready before the first round");
        let seen = Seen {
            count: 4,
            added: 1,
            load: Some(1.5),
            blocked: None,
        };
        let decision = Decision {
            step: Step::Hold,
            why: Why::NoFigures,
        };
        monitor.on_decision(Kind::Node, &seen, &decision);
        monitor.on_changed(Kind::Node, true, true);
        monitor.on_changed(Kind::Worker, false, false);
        monitor.on_round(Vec::new());
        let text = monitor.metrics();
        for expected in [
            "torc_autoscale_count{kind=\"node\"} 4",
            "torc_autoscale_added{kind=\"node\"} 1",
            "torc_autoscale_load{kind=\"node\"} 1.5",
            "torc_autoscale_decisions_total{kind=\"node\",decision=\"hold\"} 1",
            "torc_autoscale_changes_total{kind=\"node\",change=\"add\",outcome=\"done\"} 1",
            "torc_autoscale_changes_total{kind=\"worker\",change=\"remove\",outcome=\"failed\"} 1",
            "torc_autoscale_ready 1",
        ] {
            assert!(
                text.lines().any(|found| found == expected),
                "{expected} in {text}"
            );
        }
        monitor.on_round(vec!["no".to_owned()]);
        assert_eq!(monitor.health()["status"], "down");
    }
}
