//! `torc backup`.

mod delete;
mod follow;
mod retention;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use torc_backup::{CreateOptions, Recipients, Report, Repository, Summary};
use torc_client::{Quorum, plural};

use self::retention::RetentionArgs;
use crate::support::args::time;
use crate::support::output::{self, Output};
use crate::support::transfer::{self, S3_HELP, TransferArgs, bucket_names, identities, reporter};

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the running cluster; incremental if DEST holds an earlier backup
    ///
    /// The backup is read from a snapshot, and holds every write acknowledged before it began. If no snapshot can be
    /// taken, it says that it is not consistent. Run the same command again to resume after an interruption.
    ///
    /// If a bucket or a damaged collection cannot be saved, the rest still is: the backup is partial, and the exit code is 1.
    #[command(after_help = S3_HELP)]
    Create(CreateArgs),
    /// Keep backing up, for `torc restore --at`
    ///
    /// Each round takes a snapshot and stores what has changed since the last. It also rereads some earlier files, and
    /// stores the keys of damaged ones again. It runs until it is stopped, and goes on after failures of nodes and of the destination.
    #[command(after_help = S3_HELP)]
    Follow(follow::FollowArgs),
    /// List the backups in DEST
    List(OfflineArgs),
    /// Read every file and check its checksum; needs no cluster
    Verify {
        #[command(flatten)]
        offline: OfflineArgs,
        /// Id or number of the backup [default: all]
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
        /// File with the age secret key, to test decryption too
        #[arg(long, value_name = "FILE", env = "TORC_BACKUP_IDENTITY")]
        identity: Option<PathBuf>,
    },
    /// Remove old backups, and the files that no other backup needs
    ///
    /// First verifies the files that a retained backup does not share with the removed ones, so that
    /// the last restorable backup is never removed.
    #[command(mut_group("retention", |group| group.required(true)))]
    Prune {
        #[command(flatten)]
        offline: OfflineArgs,
        #[command(flatten)]
        retention: RetentionArgs,
    },
    /// Delete chosen backups, such as damaged ones or those of an earlier cluster
    ///
    /// The files that other backups share stay, so it is safe to delete any backup of an incremental series.
    Delete(delete::DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct OfflineArgs {
    /// A directory or s3://BUCKET/PREFIX
    dest: String,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, Args)]
struct EncryptionArgs {
    /// Encrypt to this age public key (age1...); may be repeated
    #[arg(
        long,
        value_name = "KEY",
        value_delimiter = ',',
        env = "TORC_BACKUP_RECIPIENT"
    )]
    recipient: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    transfer: TransferArgs,
    /// Store every key again, sharing no file with earlier backups
    #[arg(long)]
    full: bool,
    /// Reuse the files of earlier backups without reading them first
    #[arg(long)]
    no_verify: bool,
    #[command(flatten)]
    encryption: EncryptionArgs,
    /// Read current data from these replicas instead of a snapshot: one, all, local, each, or a number
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    r: Option<Quorum>,
    /// How long an unreadable bucket is retried before it is left out [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    retry_timeout: Option<Duration>,
}

pub(crate) async fn run(command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(args) => create(args).await,
        BackupCommand::Follow(args) => Box::pin(follow::run(args)).await,
        BackupCommand::Delete(args) => delete::run(args).await,
        BackupCommand::List(args) => {
            let report = torc_backup::list(&Repository::open(&args.dest)?).await?;
            output::warnings(&report.warnings);
            let printed = args.output.print(&report, table(&report));
            delete::note_other_clusters(&report.backups);
            fail_if_unusable(&report).and(printed)
        }
        BackupCommand::Verify {
            offline,
            backup,
            identity,
        } => {
            let repository = Repository::open(&offline.dest)?;
            let identities = identities(identity.as_deref())?;
            let report =
                torc_backup::verify(&repository, backup.as_deref(), &identities, &mut reporter())
                    .await?;
            output::warnings(&report.warnings);
            let intact = report.backups.iter().map(|backup| {
                let is_sealed = backup.encrypted && identity.is_none();
                let note = if is_sealed {
                    " (checksums only; --identity also decrypts)"
                } else {
                    ""
                };
                let (id, keys) = (&backup.id, plural(backup.keys, "key"));
                match backup.lacks() {
                    None => format!("{id}: OK, {keys}{note}"),
                    Some(lacks) => format!("{id}: PARTIAL, {keys} intact{note}\n  {lacks}"),
                }
            });
            let wrong_key = report.wrong_key.iter().map(|id| {
                format!("{id}: WRONG KEY; its checksums match, but --identity does not decrypt it")
            });
            let damaged = report
                .damaged
                .iter()
                .map(|(id, problems)| format!("{id}: DAMAGED\n  {}", problems.join("\n  ")));
            let printed = offline.output.print(
                &report,
                intact
                    .chain(wrong_key)
                    .chain(damaged)
                    .collect::<Vec<_>>()
                    .join("\n"),
            );
            fail_if_unusable(&report).and(printed)
        }
        BackupCommand::Prune { offline, retention } => {
            let retention = retention.retention().context("say what to keep")?;
            let repository = Repository::open(&offline.dest)?;
            let pruned = torc_backup::prune_with(&repository, &retention, None, &mut reporter())
                .await
                .context("cannot prune")?;
            offline.output.print(&pruned, retention::describe(&pruned))
        }
    }
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    let transfer = args.transfer;
    let cluster = transfer::cluster(&transfer)?;
    let options = CreateOptions {
        buckets: transfer.bucket,
        full: args.full,
        skips_verification: args.no_verify,
        recipients: Recipients::parse(args.encryption.recipient)?,
        rate: transfer.rate,
        r: args.r,
        retry_timeout: args.retry_timeout,
    };
    let repository = Repository::create(&transfer.dest)?;
    let backup = torc_backup::create(&cluster, &repository, &options, &mut reporter())
        .await
        .context("the backup failed")?;
    output::warnings(&backup.warnings);
    let text = format!(
        "created backup {} ({}): {} in {}; wrote {}, {}",
        backup.id,
        kind(&backup),
        plural(backup.keys, "key"),
        plural(backup.buckets.len(), "bucket"),
        plural(backup.new_keys, "key"),
        output::size(backup.new_bytes)
    );
    let printed = transfer.admin.output.print(&backup, text);
    if let Some(lacks) = backup.lacks() {
        bail!("the backup is partial: {lacks}");
    }
    printed
}

fn fail_if_unusable(report: &Report) -> anyhow::Result<()> {
    match report.damaged.values().flatten().next() {
        Some(first) => bail!(
            "found {}: {first}; `torc backup create --full` makes an intact one, and `torc backup delete` removes damaged ones",
            plural(report.damaged.len(), "damaged backup")
        ),
        None if report.wrong_key.is_empty() => Ok(()),
        None => bail!(
            "{} cannot be decrypted with this --identity: it is the wrong key",
            plural(report.wrong_key.len(), "backup")
        ),
    }
}

fn kind(backup: &Summary) -> String {
    let kind = if backup.incremental {
        "incremental"
    } else {
        "full"
    };
    let encrypted = if backup.encrypted { ",encrypted" } else { "" };
    let partial = if backup.lacks().is_none() {
        ""
    } else {
        ",partial"
    };
    format!("{kind}{encrypted}{partial}")
}

fn table(report: &Report) -> String {
    let complete = report.backups.iter().map(|backup| {
        let mut buckets = bucket_names(backup);
        if !backup.missing.is_empty() {
            let names: Vec<_> = backup.missing.keys().cloned().collect();
            buckets = format!("{buckets} (missing: {})", names.join(","));
        }
        vec![
            backup.id.clone(),
            kind(backup),
            backup.started.clone(),
            backup.keys.to_string(),
            output::size(backup.bytes),
            output::size(backup.new_bytes),
            if backup.consistent {
                backup.point.clone()
            } else {
                "not consistent".to_owned()
            },
            buckets,
        ]
    });
    let incomplete = report
        .incomplete
        .iter()
        .map(|id| vec![id.clone(), "incomplete".to_owned()]);
    let damaged = report
        .damaged
        .keys()
        .map(|id| vec![id.clone(), "damaged".to_owned()]);
    let mut rows: Vec<_> = complete.chain(incomplete).chain(damaged).collect();
    rows.sort();
    output::table(
        &[
            "ID", "KIND", "STARTED", "KEYS", "SIZE", "ADDED", "SNAPSHOT", "BUCKETS",
        ],
        rows,
    )
}
