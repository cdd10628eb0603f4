//! `torc ring plan`, `commit`, `abort`, `leave`, `remove`, `replace`, `reweigh`, `rezone`: changes of the
//! ring, shown before they are made, and followed until they are over.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use torc_client::api::PlanReport;
use torc_client::{
    Admin, Change, ChangeView, Decided, LastView, LayoutView, PlanView, RingView, plural,
};

use crate::args::{AdminArgs, ChangeArgs, Output, PlanArgs, RingCommand};
use crate::exit::{REFUSED, Unreachable, Usage};
use crate::output::{self, Progress};

const DEADLINE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(200);
const CHANGES_RING: &str = "this changes the ring";
/// A node that does not answer for so long while a change is followed is given up.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const OTHERS_DEADLINE: Duration = Duration::from_secs(2);

pub(crate) async fn run(command: RingCommand) -> anyhow::Result<ExitCode> {
    match command {
        RingCommand::Plan(PlanArgs { changes, admin }) => {
            let plan = connect(&admin)?
                .plan_with_warnings(&parse(&changes)?)
                .await?;
            match admin.output {
                Output::Json => output::json(&plan)?,
                Output::Text => output::line(show_report(&plan))?,
            }
            Ok(ExitCode::SUCCESS)
        }
        RingCommand::Commit { changes, how } => make(parse(&changes)?, &how).await,
        RingCommand::Leave { node, how } => make(vec![Change::Leave { node }], &how).await,
        RingCommand::Remove { node, force, how } => {
            if !force {
                return Err(Usage(format!(
                    "`remove` drops a dead node without transferring its data: whatever only it \
                     holds is lost. If {node} is alive, use `torc ring leave {node}`; if it is \
                     permanently down, add --force"
                ))
                .into());
            }
            make(vec![Change::Remove { node }], &how).await
        }
        RingCommand::Replace { dead, by, how } => {
            make(vec![Change::Replace { dead, by }], &how).await
        }
        RingCommand::Reweigh { node, weight, how } => {
            make(vec![Change::Reweigh { node, weight }], &how).await
        }
        RingCommand::Rezone { node, zone, how } => {
            make(vec![Change::Rezone { node, zone }], &how).await
        }
        RingCommand::Recover(args) => crate::recover::run(args).await,
        RingCommand::Abort { how } => abort(&how).await,
        RingCommand::Follow(admin) => {
            let connection = connect(&admin)?;
            let seen = connection.change().await?;
            follow(&connection, seen.ring_version, admin.output).await
        }
        RingCommand::Show(_) | RingCommand::Owners { .. } => {
            unreachable!("these only look, and are carried out in `ring`")
        }
    }
}

pub(crate) fn connect(args: &AdminArgs) -> anyhow::Result<Admin> {
    crate::connect::admin(args.admin.clone(), DEADLINE)
}

/// Shows what would move, asks, commits, and follows.
async fn make(changes: Vec<Change>, how: &ChangeArgs) -> anyhow::Result<ExitCode> {
    let admin = connect(&how.admin)?;
    let plan = agree(&admin, &changes, how.yes, how.admin.output).await?;
    let decided = admin.commit(&changes, Some(plan.config_version)).await?;
    finish(&admin, decided, how).await
}

/// Shows what would move, and asks whether it may.
pub(crate) async fn agree(
    admin: &Admin,
    changes: &[Change],
    yes: bool,
    output: Output,
) -> anyhow::Result<PlanView> {
    let report = admin.plan_with_warnings(changes).await?;
    if output == Output::Text {
        output::line(show_report(&report))?;
    }
    confirm(yes, CHANGES_RING, "Apply this change?")?;
    Ok(report.plan)
}

async fn abort(how: &ChangeArgs) -> anyhow::Result<ExitCode> {
    let admin = connect(&how.admin)?;
    let seen = admin.change().await?;
    if how.admin.output == Output::Text {
        output::line(show_change(&seen))?;
    }
    confirm(how.yes, CHANGES_RING, "Abort this change?")?;
    let decided = admin.abort().await?;
    match how.admin.output {
        Output::Json => output::json(&decided)?,
        Output::Text => output::line(format!(
            "aborted by config version {}; transferred data is discarded",
            decided.config_version
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn finish(admin: &Admin, decided: Decided, how: &ChangeArgs) -> anyhow::Result<ExitCode> {
    if !how.no_wait {
        return follow(admin, decided.ring_version, how.admin.output).await;
    }
    match how.admin.output {
        Output::Json => output::json(&decided)?,
        Output::Text => output::line(format!(
            "started as ring version {}; `torc ring follow` shows its progress, `torc ring abort` aborts it",
            decided.ring_version
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// What cannot simply be taken back is asked for on a terminal; elsewhere it needs --yes.
pub(crate) fn confirm(yes: bool, what: &str, question: &str) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Usage(format!("{what}: confirm with --yes")).into());
    }
    write!(io::stderr(), "{question} [y/N] ")?;
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if matches!(answer.trim(), "y" | "Y" | "yes") {
        Ok(())
    } else {
        anyhow::bail!("nothing was changed")
    }
}

/// Until the change of that joint ring version is over; then says how it ended.
pub(crate) async fn follow(admin: &Admin, joint: u64, output: Output) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let seen = wait(admin, joint).await?;
    let end = end(&seen, joint);
    let (Ok(text) | Err(text)) = end;
    match output {
        Output::Json => output::json(&seen)?,
        Output::Text => output::line(format!(
            "{text}: ring version {} after {:.1} s",
            seen.ring_version,
            began.elapsed().as_secs_f64()
        ))?,
    }
    Ok(match end {
        Ok(_) => ExitCode::SUCCESS,
        Err(_) => ExitCode::from(REFUSED),
    })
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
                    return Err(Unreachable(format!(
                        "the node stopped responding ({error}).{far} Try another node: torc ring \
                         follow --admin URL"
                    ))
                    .into());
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
    let others =
        crate::connect::admin(others.map(|m| m.http.clone()).collect(), OTHERS_DEADLINE).ok()?;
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

fn show_change(seen: &ChangeView) -> String {
    let rows = seen.nodes.iter().map(|node| {
        let progress = node.progress.unwrap_or_default();
        vec![
            node.name.clone(),
            node.role.clone(),
            format!("{} of {}", progress.done, progress.total),
            output::size(progress.bytes),
            if progress.covered { "complete" } else { "-" }.to_owned(),
        ]
    });
    format!(
        "ring version {}: {}\n\n{}",
        seen.ring_version,
        seen.phase,
        output::table(
            &["NODE", "ROLE", "BUCKET PARTITIONS", "RECEIVED", "STATE"],
            rows
        )
    )
}

fn show_report(report: &PlanReport) -> String {
    let mut text = show_plan(&report.plan);
    for warning in &report.warnings {
        // Writing into a String cannot fail.
        let _ = write!(text, "\n\nWARNING: {warning}");
    }
    text
}

fn show_plan(plan: &PlanView) -> String {
    let mut text = String::new();
    for layout in &plan.layouts {
        text.push_str(&show_layout(layout, plan.partitions));
        text.push('\n');
        let have = layout.replicas_after / plan.partitions.max(1);
        if have < u32::from(layout.n_after) {
            // Writing into a String cannot fail, here and below.
            let _ = writeln!(
                text,
                "WARNING: too few nodes would remain for n = {}: each key would have {}.\n",
                layout.n_after,
                plural(have, "replica")
            );
        }
        if layout.partitions_majority_abandoned > 0 {
            let _ = writeln!(
                text,
                "WARNING: {} would lose a majority of replicas: writes that only the removed \
                 nodes acknowledged would be lost. If possible, restart those nodes and use `torc \
                 ring leave` instead.\n",
                plural(layout.partitions_majority_abandoned, "partition")
            );
        }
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

/// Reads changes: `leave:NODE`, `remove:NODE`, `replace:DEAD=NEW`, `reweigh:NODE=WEIGHT`, `rezone:NODE=ZONE`,
/// `replicas:BUCKET=N`, `join:NODE`.
fn parse(words: &[String]) -> Result<Vec<Change>, Usage> {
    words.iter().map(|word| parse_one(word)).collect()
}

fn parse_one(word: &str) -> Result<Change, Usage> {
    let refused = || {
        Usage(format!(
            "invalid change `{word}`: expected leave:NODE, remove:NODE, replace:DEAD=NEW, \
             reweigh:NODE=WEIGHT, rezone:NODE=ZONE, replicas:BUCKET=N or join:NODE"
        ))
    };
    let (kind, rest) = word.split_once(':').ok_or_else(refused)?;
    if rest.is_empty() {
        return Err(refused());
    }
    let pair = || rest.split_once('=').ok_or_else(refused);
    let node = rest.to_owned();
    Ok(match kind {
        "join" => Change::Join { node },
        "leave" => Change::Leave { node },
        "remove" => Change::Remove { node },
        "replace" => {
            let (dead, by) = pair()?;
            Change::Replace {
                dead: dead.to_owned(),
                by: by.to_owned(),
            }
        }
        "reweigh" => {
            let (node, weight) = pair()?;
            Change::Reweigh {
                node: node.to_owned(),
                weight: weight.parse().map_err(|_| refused())?,
            }
        }
        "rezone" => {
            let (node, zone) = pair()?;
            Change::Rezone {
                node: node.to_owned(),
                zone: zone.to_owned(),
            }
        }
        "replicas" => {
            let (bucket, n) = pair()?;
            Change::Replicas {
                bucket: bucket.to_owned(),
                n: n.parse().map_err(|_| refused())?,
            }
        }
        _ => return Err(refused()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_read_and_what_is_none_is_refused() {
        let words = ["leave:node-3", "reweigh:node-1=200", "replicas:default=5"];
        let words: Vec<String> = words.iter().map(|w| (*w).to_owned()).collect();
        assert_eq!(
            parse(&words).expect("changes"),
            [
                Change::Leave {
                    node: "node-3".into()
                },
                Change::Reweigh {
                    node: "node-1".into(),
                    weight: 200
                },
                Change::Replicas {
                    bucket: "default".into(),
                    n: 5
                },
            ]
        );
        for bad in ["", "leave", "leave:", "reweigh:a", "reweigh:a=b", "grow:a"] {
            assert!(parse_one(bad).is_err(), "{bad}");
        }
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
        let warned = show_plan(&plan(16));
        assert!(
            warned.contains("each key would have 2 replicas")
                && warned.contains("No data would be transferred"),
            "{warned}"
        );
        assert!(!show_plan(&plan(24)).contains("WARNING"));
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
        let warned = show_plan(&plan(5));
        assert!(
            warned.contains("WARNING: 5 partitions would lose a majority"),
            "{warned}"
        );
        assert!(!show_plan(&plan(0)).contains("WARNING"));
    }
}
