//! Previews a ring change, and follows it until it ends.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use serde::Serialize;
use torc_client::api::{PlanReport, PlannedQuorums, RingEdit, RingEdits, TransferEstimate};
use torc_client::{Admin, ChangeView, Decided, LastView, LayoutView, PlanView, RingView};

use crate::support::confirm::confirm_on_cluster;
use crate::support::connect;
use crate::support::errors::{Unreachable, success_if};
use crate::support::output::{self, Output};
use crate::support::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Estimates are requested this often, and awaited this long. The node asks every member for them.
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const CHANGES_RING: &str = "this changes the ring";
/// Following a change fails once the node has not responded for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const OTHERS_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of times that an outdated plan is made again.
const REPLANS_MAX: u32 = 5;

/// A command's JSON result, with the parts of its plan that a script must not miss.
#[derive(Serialize)]
pub(crate) struct Planned<'a, T> {
    #[serde(flatten)]
    result: T,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    quorums: &'a [PlannedQuorums],
}

impl<'a, T> Planned<'a, T> {
    pub(crate) fn new(result: T, quorums: &'a [PlannedQuorums]) -> Self {
        Self { result, quorums }
    }
}

/// Shows a plan, and asks for confirmation. With JSON output it shows only the warnings, on standard error.
pub(crate) async fn confirm_plan(
    report: &PlanReport,
    yes: bool,
    output: Output,
) -> anyhow::Result<()> {
    match output {
        Output::Text => output::line(show_report(report))?,
        Output::Json => output::warnings(&report.warnings),
    }
    confirm_on_cluster(yes, CHANGES_RING, "Apply this change?").await
}

/// Plans the changes, and returns the request that commits them. Older nodes refuse the field `force`, so it is set
/// only after a refusal for disk space.
pub(crate) async fn make_plan(
    admin: &Admin,
    changes: Vec<RingEdit>,
    force: bool,
) -> anyhow::Result<(RingEdits, PlanReport)> {
    let mut request = RingEdits::new(changes);
    let mut plan = admin.plan_request(&request).await;
    let problem = plan.as_ref().err().and_then(torc_client::Error::problem);
    if force && problem.is_some_and(|it| it.kind.ends_with(":disk-space")) {
        request.force = true;
        plan = admin.plan_request(&request).await;
    }
    Ok((request, plan?))
}

/// Commits a confirmed plan. If the config has changed meanwhile, commits only if a new plan is the same.
pub(crate) async fn commit_plan(
    admin: &Admin,
    mut request: RingEdits,
    confirmed: &PlanReport,
) -> anyhow::Result<Decided> {
    let (mut version, mut replans) = (confirmed.plan.config_version, 0);
    loop {
        request.config_version = Some(version);
        let error = match admin.commit_request(&request).await {
            Ok(decided) => return Ok(decided),
            Err(error) => error,
        };
        let problem = error.problem();
        if replans == REPLANS_MAX || !problem.is_some_and(|it| it.kind.ends_with(":plan-outdated"))
        {
            return Err(error.into());
        }
        replans += 1;
        let mut report = admin.plan_request(&request).await?;
        version = std::mem::replace(
            &mut report.plan.config_version,
            confirmed.plan.config_version,
        );
        report.plan.estimated_bytes = confirmed.plan.estimated_bytes;
        if report != *confirmed {
            return Err(error.into());
        }
    }
}

/// Waits for the change with this joint ring version to end, then prints its outcome.
pub(crate) async fn follow(admin: &Admin, joint: u64, output: Output) -> anyhow::Result<ExitCode> {
    follow_planned(admin, joint, &[], &[], output).await
}

/// Like [`follow`], and adds the plan's `quorums` to the JSON output. It fails unless the nodes with the ids in
/// `joiners` end up as members, because an amendment drops a joiner that is down.
pub(crate) async fn follow_planned(
    admin: &Admin,
    joint: u64,
    quorums: &[PlannedQuorums],
    joiners: &[String],
    output: Output,
) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let view = wait(admin, joint).await?;
    let has_joined = |id: &String| view.nodes.iter().any(|node| node.id == *id);
    let outcome = outcome(&view, joint).and_then(|done| {
        let dropped = "done without a joining node, which was down and will join again by itself";
        joiners
            .iter()
            .all(has_joined)
            .then_some(done)
            .ok_or(dropped)
    });
    let (Ok(text) | Err(text)) = outcome;
    output.print(
        &Planned::new(&view, quorums),
        format!(
            "{text}: ring version {} after {:.1} s",
            view.ring_version,
            began.elapsed().as_secs_f64()
        ),
    )?;
    Ok(success_if(outcome.is_ok()))
}

/// Waits for the change with this joint ring version to end, and returns the resulting state.
pub(crate) async fn wait(admin: &Admin, joint: u64) -> anyhow::Result<ChangeView> {
    // The polled node exits if it leaves the ring, and the remaining members are then asked instead.
    let before = admin.ring().await.ok();
    let mut last_response = Instant::now();
    let mut progress = Progress::new();
    let mut explained = BTreeSet::new();
    let mut last_view: Option<ChangeView> = None;
    // The default is unknown. `None` is from older nodes, which count only partitions.
    let (mut estimate, mut estimated_at) = (Some(TransferEstimate::default()), Instant::now());
    loop {
        match admin.change_report().await {
            Ok(report) if report.change.is_idle() && report.change.ring_version >= joint => {
                progress.finish();
                return Ok(report.change);
            }
            Ok(report) => {
                last_response = Instant::now();
                let mut view = report.change;
                // A change that waits has no estimate.
                view.running_seconds.take_if(|_| !report.waits.is_empty());
                for wait in report.waits {
                    // The advice for a node changes if the change turns out to need it.
                    if explained.insert(wait.message.clone()) {
                        progress.explain(&wait.message);
                    }
                }
                if estimated_at.elapsed() >= ESTIMATE_INTERVAL {
                    estimate = fetch_estimate(admin).await;
                    estimated_at = Instant::now();
                }
                progress.show(&describe_with(&view, estimate));
                if let Some((done, total)) = position(&view, estimate) {
                    progress.set_position(done, total);
                }
                last_view = Some(view);
            }
            Err(error) => {
                if let (Some(before), Some(view)) = (&before, &last_view)
                    && let Some(ring) = ring_after_departure(before).await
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
                        ..view.clone()
                    });
                }
                if last_response.elapsed() > RESPONSE_TIMEOUT {
                    progress.finish();
                    let last_phase = last_view.map_or_else(String::new, |view| {
                        format!(" The last known phase was {}.", view.phase)
                    });
                    bail!(Unreachable(format!(
                        "the node stopped responding ({error}).{last_phase} Try another node: torc ring \
                         follow --admin URL"
                    )));
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch_estimate(admin: &Admin) -> Option<TransferEstimate> {
    match tokio::time::timeout(ESTIMATE_INTERVAL, admin.cluster_details()).await {
        Ok(Ok(seen)) => seen.sync?.transfer,
        Ok(Err(_)) | Err(_) => Some(TransferEstimate::default()),
    }
}

/// Returns the position of the progress bar, if it is known. It counts partitions only if there are no bytes to count.
fn position(view: &ChangeView, estimate: Option<TransferEstimate>) -> Option<(u64, u64)> {
    if let Some(estimate) = estimate.filter(|it| it.bytes > 0 || it.bytes_left != Some(0)) {
        return Some((estimate.percent()?.min(99), 100));
    }
    let moved = view.progress();
    Some((moved.done, moved.total))
}

/// Fetches the ring from the other members. Returns it only if the node that reported `before` has left.
async fn ring_after_departure(before: &RingView) -> Option<RingView> {
    let others = before.members.iter().filter(|m| m.id != before.node);
    // The data listener shows the ring too.
    let others = connect::admin(others.map(|m| m.http.clone()).collect(), OTHERS_DEADLINE).ok()?;
    let ring = others.ring().await.ok()?;
    let has_left = !ring.changing && ring.members.iter().all(|m| m.id != before.node);
    has_left.then_some(ring)
}

/// Returns the outcome of the change with this joint ring version; an error if it was aborted.
pub(crate) fn outcome(view: &ChangeView, joint: u64) -> Result<&'static str, &'static str> {
    // An amended change is reported under the ring version with which it began.
    let is_this_one = |last: &&LastView| (last.ring_version..view.ring_version).contains(&joint);
    let outcome = view.last.as_ref().filter(is_this_one);
    match outcome.map(|last| last.end.as_str()) {
        Some("switched") => Ok("done"),
        Some("aborted") => Err("aborted"),
        Some("no_target_quorum") => {
            Err("aborted because too few replicas of the new ring were reachable")
        }
        _ => Ok("no ring change is running"),
    }
}

/// Describes a running change in one line.
pub(crate) fn describe(view: &ChangeView) -> String {
    describe_with(view, None)
}

fn describe_with(view: &ChangeView, estimate: Option<TransferEstimate>) -> String {
    let progress = view.progress();
    if progress.total == 0 {
        // No node has reported yet how much it must copy.
        return format!("{}: starting", view.phase);
    }
    let mut line = format!(
        "{}: {} of {} bucket partitions, {} received",
        view.phase,
        progress.done,
        progress.total,
        output::size(progress.bytes)
    );
    let mut seconds_left = view.seconds_left();
    if let Some(estimate) = estimate {
        seconds_left = view
            .running_seconds
            .and(estimate.seconds_left_or(seconds_left));
        if let Some((percent, left)) = estimate.percent().zip(estimate.bytes_left) {
            let total = output::size(estimate.bytes.saturating_add(left));
            let _ = write!(line, " ({percent} % of about {total})");
        }
    }
    if let Some(seconds) = seconds_left {
        // Writing into a String cannot fail.
        let _ = write!(line, ", about {seconds} s left");
    }
    let waiting: Vec<&str> = view.incomplete().collect();
    if view.phase == "moving" && !waiting.is_empty() && waiting.len() < view.nodes.len() {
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
    // A plan around absent members can move less than an even ring would need.
    let moved = f64::from(layout.replicas_moved);
    let overhead = if (0.5..moved + 1.0).contains(&layout.unavoidable) {
        format!(" ({:.2} times the minimum)", moved / layout.unavoidable)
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
    fn running_change_lists_pending_nodes() {
        let text = r#"{"phase":"moving","config_version":4,"ring_version":4,"running_seconds":10.5,"plan":null,
            "last":null,"waiting":[],"nodes":[
              {"id":"1","name":"node-1","role":"stays","silent_ms":0,"config_version":4,
               "progress":{"covered":true,"done":5,"total":5,"bytes":0}},
              {"id":"4","name":"node-4","role":"joins","silent_ms":3,"config_version":4,
               "progress":{"covered":false,"done":5,"total":15,"bytes":2048}}]}"#;
        let mut view: ChangeView = serde_json::from_str(text).expect("a change");
        let line = describe(&view);
        assert_eq!(
            line,
            "moving: 10 of 20 bucket partitions, 2.00 KiB received, about 21 s left; waiting for node-4"
        );
        let mut estimate = TransferEstimate::default();
        estimate.bytes = 2_048;
        assert_eq!(position(&view, Some(estimate)), None);
        assert!(!describe_with(&view, Some(estimate)).contains("left"));
        (estimate.bytes_left, estimate.seconds_left) = (Some(18_432), Some(90));
        assert_eq!(position(&view, Some(estimate)), Some((10, 100)));
        let line = describe_with(&view, Some(estimate));
        assert!(
            line.contains("received (10 % of about 20.00 KiB), about 90 s left"),
            "{line}"
        );
        view.running_seconds = Some(1.0);
        let early = describe(&view);
        assert!(!early.contains("left"), "{early}");
    }

    #[test]
    fn plan_warns_of_too_few_nodes() {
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
    fn plan_warns_of_losing_a_replica_majority() {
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
