//! `torc bucket list`, `create`, `update`, `delete`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::bail;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use torc_client::api::{
    BucketDetails, BucketRequest, BucketUpdate, BucketUsage, PlanReport, PlannedQuorums,
    QuorumSetting, Replication, RingEdit,
};
use torc_client::{Admin, Change, Quorum, Replicas};
use torc_node::config::parse_size;

use crate::support::args::{AdminArgs, ChangeArgs};
use crate::support::confirm::confirm_on_cluster;
use crate::support::errors::Unreachable;
use crate::support::output::{self, Output};
use crate::support::progress::Progress;
use crate::support::ring_change::{self, Planned, confirm_plan};
use crate::support::{connect, target, tokens};

/// The wait for an index ends after this long without progress.
const INDEX_STALL_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Subcommand)]
pub(crate) enum BucketCommand {
    /// List the buckets and their settings
    List(AdminArgs),
    /// Create a bucket
    Create {
        /// Bucket name: 1-64 bytes of a-z 0-9 _ -
        name: String,
        #[command(flatten)]
        settings: BucketSettings,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Change a bucket's settings; omitted ones keep their values. Changing -n or --replicas moves data and must be done alone
    Update {
        /// Bucket name
        name: String,
        #[command(flatten)]
        settings: BucketSettings,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Delete a bucket and all of its keys
    Delete {
        /// Bucket name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// What a bucket is like.
#[derive(Debug, Args)]
pub(crate) struct BucketSettings {
    /// Replicas of each key, 1 to 16 [default for a new bucket: 3]
    #[arg(short)]
    n: Option<u8>,
    /// Replicas of each key in each region, such as eu=3,us=3; the first region runs a linearizable bucket's consensus
    #[arg(long, value_name = "REGION=N,...", conflicts_with = "n")]
    replicas: Option<Replicas>,
    /// Replicas that a read waits for: one, quorum, all, local, each, or a number [default for a new bucket:
    /// quorum; in several regions local, unless linearizable]
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    r: Option<Quorum>,
    /// Replicas that a write waits for [default for a new bucket: as for -r]
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    w: Option<Quorum>,
    /// How concurrent writes are resolved: lww, siblings or linearizable
    #[arg(long, value_name = "MODE")]
    conflict: Option<String>,
    /// Default time to live, such as 7d; `none` removes it
    #[arg(long, value_name = "TIME")]
    ttl: Option<String>,
    /// Read repair mode: blocking, async or off [default for a new bucket: blocking]
    #[arg(long, value_name = "WHEN")]
    read_repair: Option<String>,
    /// Use sloppy quorums, in which the next nodes on the ring substitute for replicas that are down: true or false
    /// [default for a new bucket: false]
    #[arg(long, value_name = "BOOL")]
    sloppy: Option<bool>,
    /// Keep an index for sorted scans; an existing bucket's is built online [default for a new bucket]
    #[arg(long)]
    ordered: bool,
    /// Keep no index, which makes writes slightly cheaper
    #[arg(long, conflicts_with = "ordered")]
    no_ordered: bool,
    /// Store the keys that share their first N /-separated segments in one partition; fixed at creation
    #[arg(long, value_name = "N")]
    colocate: Option<u8>,
    /// Refuse writes: true or false. The command succeeds once no write is in flight, so that a backup is consistent
    #[arg(long, value_name = "BOOL")]
    read_only: Option<bool>,
    /// Size of the change stream's log on each node, such as 256MiB; `off` deletes it [default for a new bucket: off]
    #[arg(long, value_name = "SIZE")]
    changes: Option<String>,
    /// Size of one replica beyond which writes that add data are refused, such as 10GiB; `off` removes it [default for a new bucket: off]
    #[arg(long, value_name = "SIZE")]
    quota: Option<String>,
}

pub(crate) async fn run(command: BucketCommand) -> anyhow::Result<ExitCode> {
    match command {
        BucketCommand::List(args) => list(&connect::cluster(&args)?, args.output).await?,
        BucketCommand::Create {
            name,
            settings,
            admin,
        } => {
            let connection = connect::cluster(&admin)?;
            let buckets = connection.list_buckets().await?;
            let existing = buckets.iter().find(|it| it.bucket.settings.name == name);
            if existing.is_some_and(|it| !it.initial) {
                bail!("bucket `{name}` already exists; change it with `torc bucket update`");
            }
            let tokens = tokens::limited_to(&connection, &name).await?;
            let mut update = update_of(settings)?;
            // Nodes before 0.4.0 refuse this field, but report no bucket as initial.
            update.create = existing.is_some();
            let bucket = connection.update_bucket(&name, &update).await?;
            output::warnings(&bucket.warnings);
            warn_of_tokens(&tokens, &format!("have access to the new bucket `{name}`"));
            let json = WithTokens {
                result: &bucket,
                tokens,
            };
            admin
                .output
                .print(&json, table(std::slice::from_ref(&bucket), &[]))?;
        }
        BucketCommand::Update {
            name,
            settings,
            how,
        } => {
            let output = how.admin.output;
            let connection = connect::cluster(&how.admin)?;
            let buckets = connection.list_buckets().await?;
            let Some(bucket) = buckets.iter().find(|b| b.bucket.settings.name == name) else {
                bail!("bucket `{name}` does not exist; create it with `torc bucket create`");
            };
            target::announce().await?;
            let moves = ring_change_for(bucket, &settings);
            let (mut quorums, mut shown) = (Vec::new(), Vec::new());
            if let Some(change) = moves.clone() {
                let mut plan = connection.plan_edits(&[change]).await?;
                plan_quorum_flags(&mut plan, bucket, &settings)?;
                confirm_plan(&plan, how.yes, output).await?;
                (quorums, shown) = (plan.quorums, plan.warnings);
            }
            let builds_index = settings.ordered;
            let bucket = connection
                .update_bucket(&name, &update_of(settings)?)
                .await?;
            let mut warnings = bucket.warnings.clone();
            warnings.retain(|warning| !shown.contains(warning));
            output::warnings(&warnings);
            if builds_index && !how.no_wait {
                wait_for_index(&connection, &name).await?;
            }
            if let Some(joint) = bucket.bucket.settings.config_version
                && moves.is_some()
                && !how.no_wait
            {
                let seen = ring_change::wait(&connection, joint).await?;
                ring_change::outcome(&seen, joint).map_err(anyhow::Error::msg)?;
            }
            output.print(
                &Planned::new(&bucket, &quorums),
                table(std::slice::from_ref(&bucket), &[]),
            )?;
        }
        BucketCommand::Delete { name, yes, admin } => {
            let what = format!("this deletes bucket `{name}` and all of its keys");
            confirm_on_cluster(yes, &what, "Delete the bucket?").await?;
            let connection = connect::cluster(&admin)?;
            let tokens = tokens::limited_to(&connection, &name).await?;
            connection.delete_bucket(&name).await?;
            warn_of_tokens(
                &tokens,
                &format!("would have access to a new bucket `{name}`"),
            );
            admin.output.print(
                &WithTokens {
                    result: json!({ "deleted": name }),
                    tokens,
                },
                format!("deleted {name}"),
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn warn_of_tokens(tokens: &[String], effect: &str) {
    if !tokens.is_empty() {
        output::warnings(&[format!(
            "these existing tokens {effect}: {}; to prevent that, run `torc token revoke NAME`",
            tokens.join(", ")
        )]);
    }
}

/// Returns the ring change that these settings start, if any.
fn ring_change_for(current: &BucketDetails, settings: &BucketSettings) -> Option<RingEdit> {
    let bucket = current.bucket.settings.name.clone();
    match &settings.replicas {
        Some(replicas) if current.replicas.as_ref() == Some(replicas) => None,
        Some(replicas) => Some(RingEdit::replicas(bucket, replicas.clone())),
        None => {
            let n = settings.n.filter(|n| *n != current.bucket.settings.n)?;
            Some(Change::Replicas { bucket, n }.into())
        }
    }
}

/// Applies `-r` and `-w` to a plan, which the node made for the change of replicas alone.
fn plan_quorum_flags(
    plan: &mut PlanReport,
    current: &BucketDetails,
    settings: &BucketSettings,
) -> anyhow::Result<()> {
    let present = &current.bucket.settings;
    let Some(planned) = plan.quorums.iter_mut().find(|it| it.bucket == present.name) else {
        return Ok(());
    };
    let (r, w) = (planned.r_before.parse()?, planned.w_before.parse()?);
    let before = Replication::new(present.n, current.replicas.clone(), r, w);
    let after = Replication::new(
        settings.n.unwrap_or(present.n),
        settings.replicas.clone(),
        settings.r.unwrap_or(planned.r_after.parse()?),
        settings.w.unwrap_or(planned.w_after.parse()?),
    );
    plan.warnings
        .retain(|it| Some(it) != planned.warning.as_ref());
    let is_linearizable = present.conflict == "linearizable";
    *planned = PlannedQuorums::new(&present.name, is_linearizable, &before, &after);
    plan.warnings.extend(planned.warning.clone());
    Ok(())
}

/// A result, with the tokens that are limited to its bucket.
#[derive(Serialize)]
struct WithTokens<T> {
    #[serde(flatten)]
    result: T,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tokens: Vec<String>,
}

#[derive(Serialize)]
struct WithUsage<'a> {
    #[serde(flatten)]
    bucket: &'a BucketDetails,
    keys: Option<u64>,
    bytes: Option<u64>,
}

async fn list(admin: &Admin, output: Output) -> anyhow::Result<()> {
    let buckets = admin.list_buckets().await?;
    // Older nodes have no estimates, and the list is useful without them.
    let usage = admin.usage().await.unwrap_or_default().buckets;
    if output == Output::Text {
        return output::line(table(&buckets, &usage));
    }
    let rows = buckets.iter().map(|bucket| {
        let usage = usage
            .iter()
            .find(|usage| usage.name == bucket.bucket.settings.name);
        WithUsage {
            bucket,
            keys: usage.map(|usage| usage.keys),
            bytes: usage.map(|usage| usage.bytes),
        }
    });
    output::json(&BTreeMap::from([("buckets", rows.collect::<Vec<_>>())]))
}

fn update_of(settings: BucketSettings) -> anyhow::Result<BucketUpdate> {
    let quorum = |quorum: Quorum| QuorumSetting::Word(quorum.to_string());
    let request = BucketRequest {
        n: settings.n,
        r: settings.r.map(quorum),
        w: settings.w.map(quorum),
        conflict: settings
            .conflict
            .map(|mode| parse_variant("--conflict", mode))
            .transpose()?,
        ttl: settings
            .ttl
            .map(|ttl| (!ttl.eq_ignore_ascii_case("none")).then_some(ttl)),
        read_repair: settings
            .read_repair
            .map(|mode| parse_variant("--read-repair", mode))
            .transpose()?,
        sloppy: settings.sloppy,
        ordered: (settings.ordered || settings.no_ordered).then_some(settings.ordered),
        colocate: settings.colocate,
        ..BucketRequest::default()
    };
    let mut update = BucketUpdate::from(request);
    update.read_only = settings.read_only;
    update.changes = settings.changes.map(Some);
    update.quota = settings.quota.map(Some);
    update.replicas = settings.replicas;
    Ok(update)
}

/// Parses the name of an enum variant.
fn parse_variant<T: serde::de::DeserializeOwned>(
    flag: &str,
    mut text: String,
) -> anyhow::Result<T> {
    text.make_ascii_lowercase();
    serde_json::from_value(text.into()).map_err(|error| anyhow::anyhow!("{flag}: {error}"))
}

/// Shows the progress of a bucket's index until the live replicas have built it.
async fn wait_for_index(admin: &Admin, name: &str) -> anyhow::Result<()> {
    let (mut progress, mut done, mut since) = (Progress::new(), 0, Instant::now());
    progress.show(&format!(
        "building the index of `{name}`; this continues if the command is interrupted"
    ));
    while done < 100 {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let percent = admin.bucket(name).await?.index_percent.unwrap_or(0);
        if percent > done {
            (done, since) = (percent, Instant::now());
            progress.set_position(done.into(), 100);
            progress.show(&format!("{done} % indexed"));
        } else if since.elapsed() > INDEX_STALL_TIMEOUT {
            let message =
                format!("the index of `{name}` has stalled at {done} %; see `torc status`");
            bail!(Unreachable(message));
        }
    }
    Ok(())
}

fn date(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Formats a quota with the part of it that is used.
fn quota(bucket: &BucketDetails, usage: Option<&BucketUsage>) -> String {
    let Some(quota) = &bucket.quota else {
        return "-".to_owned();
    };
    match usage.zip(parse_size(quota)) {
        Some((usage, bytes)) => format!(
            "{quota} ({})",
            output::percent(usage.bytes as f64 / bytes as f64)
        ),
        None => quota.clone(),
    }
}

fn table(buckets: &[BucketDetails], usage: &[BucketUsage]) -> String {
    let rows = buckets.iter().map(|all| {
        let details = &all.bucket;
        let bucket = &details.settings;
        let usage = usage.iter().find(|usage| usage.name == bucket.name);
        vec![
            bucket.name.clone(),
            bucket.n.to_string(),
            all.replicas
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            bucket.r.clone(),
            bucket.w.clone(),
            bucket.conflict.clone(),
            bucket.ttl.clone().unwrap_or_else(|| "-".to_owned()),
            bucket.read_repair.clone(),
            if bucket.sloppy { "yes" } else { "no" }.to_owned(),
            if details.ordered { "yes" } else { "no" }.to_owned(),
            details.colocate.to_string(),
            if all.read_only { "yes" } else { "no" }.to_owned(),
            all.changes.clone().unwrap_or_else(|| "-".to_owned()),
            usage.map_or_else(|| "-".to_owned(), |usage| format!("~{}", usage.keys)),
            usage.map_or_else(|| "-".to_owned(), |usage| output::size(usage.bytes)),
            all.last_backup_ms.map_or_else(|| "-".to_owned(), date),
            quota(all, usage),
        ]
    });
    output::table_without_empty(
        "REPLICAS",
        &[
            "BUCKET",
            "N",
            "REPLICAS",
            "R",
            "W",
            "CONFLICT",
            "TTL",
            "READ REPAIR",
            "SLOPPY",
            "ORDERED",
            "COLOCATE",
            "READ ONLY",
            "CHANGES",
            "KEYS",
            "SIZE",
            "LAST BACKUP",
            "QUOTA",
        ],
        rows,
    )
}
