//! `torc ring`: inspects and changes the ring.

mod recover;
mod show;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, Subcommand};
use torc_client::api::RingEdit;
use torc_client::{Admin, Change, ChangeView};

use crate::support::args::{AdminArgs, ChangeArgs};
use crate::support::confirm::confirm_on_cluster;
use crate::support::connect;
use crate::support::errors::Usage;
use crate::support::output::{self, Output};
use crate::support::ring_change::{
    CHANGES_RING, Planned, commit_plan, confirm_plan, follow_planned, make_plan, show_report,
};

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// Show the members and their shares of the ring
    Show(AdminArgs),
    /// Preview the data movement of ring changes without applying them
    Plan(PlanArgs),
    /// Apply several ring changes at once
    Commit {
        /// Changes, such as leave:node-3 reweigh:node-1=200; see `torc ring plan --help`
        #[arg(required = true, value_name = "CHANGE")]
        changes: Vec<String>,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Abort the running ring change
    Abort {
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Show the progress of the running ring change until it ends
    Follow(AdminArgs),
    /// Decommission a node: it transfers its data, leaves the ring and exits
    Leave {
        /// Name or id of the node
        node: String,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Remove a node that is permanently down
    Remove {
        /// Name or id of the node
        node: String,
        /// Accept the loss of data that only this node holds, and go ahead even if disk space is short
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Continue with the surviving members after a majority is permanently lost
    Recover(recover::RecoverArgs),
    /// Replace a dead node with one that is waiting to join
    Replace {
        /// Name or id of the dead node
        dead: String,
        /// Name or id of the new node, started with --join
        by: String,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Change a node's weight (its share of the ring)
    Reweigh {
        /// Name or id of the node
        node: String,
        /// Relative share, 1 to 10,000; nodes default to 100
        weight: u32,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Move a node to another zone (failure domain)
    Rezone {
        /// Name or id of the node
        node: String,
        /// New zone
        zone: String,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Even out the nodes' shares, and the partitions that they have in common
    Rebalance {
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// List the replicas of a key, in order of preference
    Owners {
        /// Key (arbitrary bytes)
        key: OsString,
        /// Bucket name
        #[arg(long, short, value_name = "NAME", default_value = "default")]
        bucket: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Force {
    /// Go ahead even if nodes lack the disk space; the transfer then pauses when it runs short
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Changes: join:NODE, leave:NODE, remove:NODE, replace:DEAD=NEW, \
        reweigh:NODE=WEIGHT,\n\
        rezone:NODE=ZONE, replicas:BUCKET=N, replicas:BUCKET=REGION=N[,REGION=N...], rebalance.\n\
        Several changes are applied together, so data moves only once."
)]
pub(crate) struct PlanArgs {
    /// Changes, such as leave:node-3 reweigh:node-1=200
    #[arg(required = true, value_name = "CHANGE")]
    changes: Vec<String>,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(command: RingCommand) -> anyhow::Result<ExitCode> {
    match command {
        RingCommand::Plan(PlanArgs {
            changes,
            force,
            admin,
        }) => {
            let connection = connect::cluster(&admin)?;
            let (_, plan) = make_plan(&connection, parse(&changes)?, force.force).await?;
            admin.output.print(&plan, show_report(&plan))?;
            Ok(ExitCode::SUCCESS)
        }
        RingCommand::Commit {
            changes,
            force,
            how,
        } => apply(parse(&changes)?, force, &how).await,
        RingCommand::Leave { node, force, how } => {
            apply(vec![Change::Leave { node }], force, &how).await
        }
        RingCommand::Remove { node, force, how } => {
            if !force {
                bail!(Usage(format!(
                    "`remove` drops a dead node without transferring its data: whatever only it \
                     holds is lost. If {node} is alive, use `torc ring leave {node}`; if it is \
                     permanently down, add --force"
                )));
            }
            apply(vec![Change::Remove { node }], Force { force }, &how).await
        }
        RingCommand::Replace {
            dead,
            by,
            force,
            how,
        } => apply(vec![Change::Replace { dead, by }], force, &how).await,
        RingCommand::Reweigh {
            node,
            weight,
            force,
            how,
        } => apply(vec![Change::Reweigh { node, weight }], force, &how).await,
        RingCommand::Rezone {
            node,
            zone,
            force,
            how,
        } => apply(vec![Change::Rezone { node, zone }], force, &how).await,
        RingCommand::Rebalance { force, how } => {
            apply(vec![RingEdit::REBALANCE], force, &how).await
        }
        RingCommand::Recover(args) => recover::run(args).await,
        RingCommand::Abort { how } => abort(&how).await,
        RingCommand::Follow(admin) => {
            let connection = connect::cluster(&admin)?;
            let change = connection.change().await?;
            let joining = change.nodes.into_iter().filter(|it| it.role == "joins");
            let joiners: Vec<String> = joining.map(|it| it.id).collect();
            follow_planned(
                &connection,
                change.ring_version,
                &[],
                &joiners,
                admin.output,
            )
            .await
        }
        RingCommand::Show(admin) => show::ring(&admin).await,
        RingCommand::Owners { key, bucket, admin } => {
            show::owners(&admin, &bucket, key.as_bytes()).await
        }
    }
}

/// Previews the data movement, asks for confirmation, commits the changes and follows them.
async fn apply(
    changes: Vec<impl Into<RingEdit>>,
    force: Force,
    how: &ChangeArgs,
) -> anyhow::Result<ExitCode> {
    let changes: Vec<RingEdit> = changes.into_iter().map(Into::into).collect();
    let admin = connect::cluster(&how.admin)?;
    let (request, plan) = make_plan(&admin, changes, force.force).await?;
    let layouts = &plan.plan.layouts;
    if request.changes == [RingEdit::REBALANCE]
        && layouts.iter().all(|it| it.partitions_moving == 0)
    {
        let text = "The ring is as even as its live nodes allow; nothing was changed.";
        how.admin.output.print(&admin.change().await?, text)?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut shown = plan.clone();
    shown.warnings.extend(loss_warning(&request.changes));
    confirm_plan(&shown, how.yes, how.admin.output).await?;
    let joiners = joiners(&admin, &request.changes).await?;
    let decided = commit_plan(&admin, request, &plan).await?;
    if !how.no_wait {
        return follow_planned(
            &admin,
            decided.ring_version,
            &plan.quorums,
            &joiners,
            how.admin.output,
        )
        .await;
    }
    let text = format!(
        "started as ring version {}; `torc ring follow` shows its progress, `torc ring abort` aborts it",
        decided.ring_version
    );
    how.admin
        .output
        .print(&Planned::new(&decided, &plan.quorums), text)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the ids of the waiting nodes that these changes add.
async fn joiners(admin: &Admin, changes: &[RingEdit]) -> anyhow::Result<Vec<String>> {
    let named = changes.iter().filter_map(|change| match change {
        RingEdit::Change(Change::Join { node } | Change::Replace { by: node, .. }) => Some(node),
        _ => None,
    });
    let named: Vec<&String> = named.collect();
    if named.is_empty() {
        return Ok(Vec::new());
    }
    let waiting = admin.change().await?.waiting.into_iter();
    let added = waiting.filter(|it| named.contains(&&it.name) || named.contains(&&it.id));
    Ok(added.map(|it| it.id).collect())
}

/// Warns of the nodes that these changes drop without a transfer of their data.
fn loss_warning(changes: &[RingEdit]) -> Option<String> {
    let dropped = changes.iter().filter_map(|change| match change {
        RingEdit::Change(Change::Remove { node } | Change::Replace { dead: node, .. }) => {
            Some(node.as_str())
        }
        _ => None,
    });
    let names = dropped.collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "Writes that are stored only on {names}, such as those with w=one, will be lost. \
             Restart a node instead if its disk is intact."
        )
    })
}

async fn abort(how: &ChangeArgs) -> anyhow::Result<ExitCode> {
    let admin = connect::cluster(&how.admin)?;
    let change = admin.change().await?;
    if how.admin.output == Output::Text {
        output::line(show_change(&change))?;
    }
    confirm_on_cluster(how.yes, CHANGES_RING, "Abort this change?").await?;
    let decided = admin.abort().await?;
    // The removal of a region makes its buckets read-only, and the abort does not undo that.
    let buckets = admin.list_buckets().await.unwrap_or_default();
    for bucket in buckets.iter().filter(|it| it.read_only) {
        let name = &bucket.bucket.settings.name;
        output::warnings(&[format!(
            "bucket `{name}` stays read-only; to allow writes, run `torc bucket update {name} --read-only false`"
        )]);
    }
    how.admin.output.print(
        &decided,
        format!(
            "aborted by config version {}; transferred data is discarded",
            decided.config_version
        ),
    )?;
    Ok(ExitCode::SUCCESS)
}

fn show_change(change: &ChangeView) -> String {
    let rows = change.nodes.iter().map(|node| {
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
        change.ring_version,
        change.phase,
        output::table(
            &["NODE", "ROLE", "BUCKET PARTITIONS", "RECEIVED", "STATE"],
            rows
        )
    )
}

/// Parses changes: `leave:NODE`, `remove:NODE`, `replace:DEAD=NEW`, `reweigh:NODE=WEIGHT`, `rezone:NODE=ZONE`,
/// `replicas:BUCKET=N`, `replicas:BUCKET=REGION=N,...`, `join:NODE`, `rebalance`.
fn parse(words: &[String]) -> Result<Vec<RingEdit>, Usage> {
    words.iter().map(|word| parse_one(word)).collect()
}

fn parse_one(word: &str) -> Result<RingEdit, Usage> {
    let invalid = || {
        Usage(format!(
            "invalid change `{word}`: expected leave:NODE, remove:NODE, replace:DEAD=NEW, \
             reweigh:NODE=WEIGHT, rezone:NODE=ZONE, replicas:BUCKET=N, \
             replicas:BUCKET=REGION=N[,REGION=N...], join:NODE or rebalance"
        ))
    };
    if word == "rebalance" {
        return Ok(RingEdit::REBALANCE);
    }
    let parts = word.split_once(':').filter(|(_, rest)| !rest.is_empty());
    let (kind, rest) = parts.ok_or_else(invalid)?;
    let node = rest.to_owned();
    let pair = rest
        .split_once('=')
        .map(|(a, b)| (a.to_owned(), b.to_owned()));
    let change = match (kind, pair) {
        ("join", _) => Change::Join { node },
        ("leave", _) => Change::Leave { node },
        ("remove", _) => Change::Remove { node },
        ("replace", Some((dead, by))) => Change::Replace { dead, by },
        ("rezone", Some((node, zone))) => Change::Rezone { node, zone },
        ("reweigh", Some((node, weight))) => Change::Reweigh {
            node,
            weight: weight.parse().map_err(|_| invalid())?,
        },
        ("replicas", Some((bucket, counts))) if counts.contains('=') => {
            let replicas = counts
                .parse()
                .map_err(|error| Usage(format!("invalid change `{word}`: {error}")))?;
            return Ok(RingEdit::replicas(bucket, replicas));
        }
        ("replicas", Some((bucket, n))) => Change::Replicas {
            bucket,
            n: n.parse().map_err(|_| invalid())?,
        },
        _ => return Err(invalid()),
    };
    Ok(change.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_parse_and_reject_invalid_input() {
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
            .map(RingEdit::from)
        );
        let replicas = [("us", 3), ("eu", 2)].into_iter().collect();
        assert_eq!(
            parse_one("replicas:b=us=3,eu=2").ok(),
            Some(RingEdit::replicas("b", replicas))
        );
        for bad in [
            "",
            "leave",
            "leave:",
            "reweigh:a",
            "reweigh:a=b",
            "grow:a",
            "replicas:b=eu=",
        ] {
            assert!(parse_one(bad).is_err(), "{bad}");
        }
    }
}
