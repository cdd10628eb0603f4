//! Previews a ring change, and follows it until it ends.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use torc_client::api::{PlanReport, RingEdit};
use torc_client::{Admin, ChangeView, LastView, LayoutView, PlanView, RingView};

use crate::support::confirm::confirm;
use crate::support::connect;
use crate::support::errors::{Unreachable, success_if};
use crate::support::output::{self, Output};
use crate::support::progress::Progress;

const PAUSE: Duration = Duration::from_millis(200);
pub(crate) const CHANGES_RING: &str = "this changes the ring";
/// A node that does not answer for so long while a change is followed is given up.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const OTHERS_DEADLINE: Duration = Duration::from_secs(2);

/// Shows what would move, and asks whether it may.
pub(crate) async fn agree(
    admin: &Admin,
    changes: &[RingEdit],
    yes: bool,
    output: Output,
) -> anyhow::Result<PlanView> {
    let report = admin.plan_edits(changes).await?;
    if output == Output::Text {
        output::line(show_report(&report))?;
    }
    confirm(yes, CHANGES_RING, "Apply this change?")?;
    Ok(report.plan)
}

/// Until the change of that joint ring version is over; then says how it ended.
pub(crate) async fn follow(admin: &Admin, joint: u64, output: Output) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let seen = wait(admin, joint).await?;
    let end = end(&seen, joint);
    let (Ok(text) | Err(text)) = end;
    output.print(
        &seen,
        format!(
            "{text}: ring version {} after {:.1} s",
            seen.ring_version,
            began.elapsed().as_secs_f64()
        ),
    )?;
    Ok(success_if(end.is_ok()))
}

/// The state of the ring after the change of that joint ring version.
pub(crate) async fn wait(admin: &Admin, joint: u64) -> anyhow::Result<ChangeView> {
    // Whoever leaves stops at the end: then those who stay are asked.
    let before = admin.ring().await.ok();
    let mut heard = Instant::now();
    let mut progress = Progress::new();
    let mut last_seen: Option<ChangeView> = None;
    loop {
        match admin.change().await {
            Ok(seen) if seen.is_idle() && seen.ring_version >= joint => {
                progress.finish();
                return Ok(seen);
            }
            Ok(seen) => {
                heard = Instant::now();
                progress.say(&describe(&seen));
                let moved = seen.progress();
                progress.at(moved.done, moved.total);
                last_seen = Some(seen);
            }
            Err(error) => {
                if let (Some(before), Some(seen)) = (&before, &last_seen)
                    && let Some(ring) = without_the_asked(before).await
                {
                    progress.finish();
                    return Ok(ChangeView {
                        phase: "idle".to_owned(),
                        config_version: ring.config_version,
                        ring_version: ring.ring_version,
                        running_seconds: None,
                        plan: None,
                        last: Some(LastView {
                            ring_version: joint,
                            end: "switched".to_owned(),
                        }),
                        ..seen.clone()
                    });
                }
                if heard.elapsed() > SILENCE_MAX {
                    progress.finish();
                    let far = last_seen.map_or_else(String::new, |seen| {
                        format!(" The last known phase was {}.", seen.phase)
                    });
                    bail!(Unreachable(format!(
                        "the node stopped responding ({error}).{far} Try another node: torc ring \
                         follow --admin URL"
                    )));
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The ring as its other members show it, once the node that showed it before has left it.
async fn without_the_asked(before: &RingView) -> Option<RingView> {
    let others = before.members.iter().filter(|m| m.id != before.node);
    // The data listener shows the ring too.
    let others = connect::admin(others.map(|m| m.http.clone()).collect(), OTHERS_DEADLINE).ok()?;
    let ring = others.ring().await.ok()?;
    let has_left = !ring.changing && ring.members.iter().all(|m| m.id != before.node);
    has_left.then_some(ring)
}

/// How the change of that joint ring version ended: an error when it was taken back.
pub(crate) fn end(seen: &ChangeView, joint: u64) -> Result<&'static str, &'static str> {
    let end = seen.last.as_ref().filter(|last| last.ring_version == joint);
    match end.map(|last| last.end.as_str()) {
        Some("switched") => Ok("done"),
        Some("aborted") => Err("aborted"),
        Some("no_target_quorum") => {
            Err("aborted because too few replicas of the new ring were reachable")
        }
        _ => Ok("no ring change is running"),
    }
}

/// One line about a change that is running.
pub(crate) fn describe(seen: &ChangeView) -> String {
    let progress = seen.progress();
    if progress.total == 0 {
        // No node has said yet what it has to copy.
        return format!("{}: starting", seen.phase);
    }
    let mut line = format!(
        "{}: {} of {} bucket partitions, {} received",
        seen.phase,
        progress.done,
        progress.total,
        output::size(progress.bytes)
    );
    if let Some(seconds) = seen.seconds_left() {
        // Writing into a String cannot fail.
        let _ = write!(line, ", about {seconds} s left");
    }
    let waiting: Vec<&str> = seen.incomplete().collect();
    if seen.phase == "moving" && !waiting.is_empty() && waiting.len() < seen.nodes.len() {
        line.push_str("; waiting for ");
        line.push_str(&waiting.join(", "));
    }
    line
}

pub(crate) fn show_report(report: &PlanReport) -> String {
    // Nodes before 0.3.0 send a plan without its warnings.
    let warnings = PlanReport::new(report.plan.clone(), report.warnings.clone()).warnings;
    let mut text = String::new();
    // Writing into a String cannot fail.
    for change in &report.replicas {
        let (bucket, before, after) = (&change.bucket, &change.before, &change.after);
        let _ = writeln!(text, "replicas of {bucket}: from {before} to {after}\n");
    }
    text.push_str(&show_plan(&report.plan));
    for warning in warnings {
        let _ = write!(text, "\n\nWARNING: {warning}");
    }
    text
}

fn show_plan(plan: &PlanView) -> String {
    let mut text = String::new();
    for layout in &plan.layouts {
        text.push_str(&show_layout(layout, plan.partitions));
        text.push('\n');
    }
    if plan
        .layouts
        .iter()
        .all(|layout| layout.partitions_moving == 0)
    {
        text.push_str("No data would move.\n");
    } else if plan.layouts.iter().all(|layout| layout.replicas_moved == 0) {
        text.push_str(
            "No data would be transferred: the remaining nodes already have all of it.\n",
        );
    } else if let Some(bytes) = plan.estimated_bytes {
        let _ = writeln!(text, "About {} would be transferred.", output::size(bytes));
    }
    let _ = write!(text, "Planned for config version {}.", plan.config_version);
    text
}

fn show_layout(layout: &LayoutView, partitions: u32) -> String {
    let n = if layout.n_before == layout.n_after {
        format!("n = {}", layout.n_before)
    } else {
        format!("n = {} to {}", layout.n_before, layout.n_after)
    };
    let overhead = if layout.unavoidable >= 0.5 {
        format!(
            " ({:.2} times the minimum)",
            f64::from(layout.replicas_moved) / layout.unavoidable
        )
    } else {
        String::new()
    };
    let rows = layout.nodes.iter().map(|node| {
        vec![
            node.name.clone(),
            node.before.to_string(),
            format!("+{}", node.gains),
            format!("-{}", node.loses),
            node.after.to_string(),
        ]
    });
    format!(
        "buckets {} ({n}): {} of {partitions} partitions move, {} of {} partition replicas are \
         transferred{overhead}; the fullest node holds {:.2} times its fair share now, {:.2} \
         afterwards\n\n{}\n",
        layout.buckets.join(", "),
        layout.partitions_moving,
        layout.replicas_moved,
        layout.replicas_after,
        layout.fullest_before,
        layout.fullest_after,
        output::table(&["NODE", "BEFORE", "GAINS", "LOSES", "AFTER"], rows)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warned_plan(plan: PlanView) -> String {
        show_report(&PlanReport::new(plan, Vec::new()))
    }

    #[test]
    fn a_running_change_says_whom_it_waits_for() {
        let text = r#"{"phase":"moving","config_version":4,"ring_version":4,"running_seconds":10.5,"plan":null,
            "last":null,"waiting":[],"nodes":[
              {"id":"1","name":"node-1","role":"stays","silent_ms":0,"config_version":4,
               "progress":{"covered":true,"done":5,"total":5,"bytes":0}},
              {"id":"4","name":"node-4","role":"joins","silent_ms":3,"config_version":4,
               "progress":{"covered":false,"done":5,"total":15,"bytes":2048}}]}"#;
        let mut seen: ChangeView = serde_json::from_str(text).expect("a change");
        let line = describe(&seen);
        assert_eq!(
            line,
            "moving: 10 of 20 bucket partitions, 2.00 KiB received, about 11 s left; waiting for node-4"
        );
        seen.running_seconds = Some(1.0);
        let early = describe(&seen);
        assert!(!early.contains("left"), "{early}");
    }

    #[test]
    fn a_plan_that_leaves_too_few_nodes_says_so() {
        let plan = |after: u32| -> PlanView {
            let text = serde_json::json!({"config_version": 4, "partitions": 8, "estimated_bytes": 0, "layouts": [{
                "n_before": 3, "n_after": 3, "buckets": ["default"], "partitions_moving": 8, "replicas_before": 24,
                "replicas_after": after, "replicas_moved": 0, "unavoidable": 0.0, "nodes": []}]});
            serde_json::from_value(text).expect("a plan")
        };
        let warned = warned_plan(plan(16));
        assert!(
            warned.contains("each key would have 2 replicas")
                && warned.contains("No data would be transferred"),
            "{warned}"
        );
        assert_eq!(warned.matches("WARNING").count(), 1, "{warned}");
        assert!(!warned_plan(plan(24)).contains("WARNING"));
    }

    #[test]
    fn a_plan_that_gives_up_most_owners_of_a_partition_says_so() {
        let plan = |partitions: u32| -> PlanView {
            let text = serde_json::json!({"partitions": 8, "layouts": [{
                "n_before": 3, "n_after": 3, "buckets": ["default"], "partitions_moving": 8, "replicas_before": 24,
                "replicas_after": 24, "replicas_moved": 8, "unavoidable": 8.0, "nodes": [],
                "partitions_majority_abandoned": partitions}]});
            serde_json::from_value(text).expect("a plan")
        };
        let warned = warned_plan(plan(5));
        assert!(
            warned.contains("WARNING: 5 partitions would lose a majority"),
            "{warned}"
        );
        assert!(!warned_plan(plan(0)).contains("WARNING"));
    }
}
