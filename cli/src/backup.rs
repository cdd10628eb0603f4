//! `torc backup`, `torc restore` and `torc export`.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use indicatif::HumanDuration;
use torc_backup::{
    Cluster, CreateOptions, ExportOptions, Identities, Progress, Recipients, Report, Repository,
    Restore, RestoreOptions, Summary,
};
use torc_client::{Client, ClientConfig, Quorum, Routing, plural};

use crate::args::{AdminArgs, DATA_DEFAULT, DataArgs, Output, time};
use crate::change::{confirm, connect};
use crate::output;

const DEADLINE: Duration = Duration::from_secs(10);
/// Maximum size of a response: the largest value that a node can hold, in base64.
const RESPONSE_BYTES_MAX: usize = 96 << 20;
const S3_HELP: &str = "S3 is configured by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.";

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the running cluster; incremental if DEST holds an earlier backup
    ///
    /// The backup holds every write acknowledged before it began. It is not a point-in-time snapshot
    /// across keys. Run the same command again to resume after an interruption.
    ///
    /// If a bucket cannot be saved, the others still are: the backup is partial, and the exit code is 1.
    #[command(after_help = S3_HELP)]
    Create(CreateArgs),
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
    Prune {
        #[command(flatten)]
        offline: OfflineArgs,
        /// Number of whole backups to keep, counted separately for each choice of --bucket
        #[arg(long, value_name = "N")]
        keep: NonZeroUsize,
    },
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
struct TransferArgs {
    /// A directory or s3://BUCKET/PREFIX
    dest: String,
    /// Only this bucket; may be repeated [default: all]
    #[arg(long, short, value_name = "NAME", value_delimiter = ',')]
    bucket: Vec<String>,
    /// Limit on keys and values per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Data address of a node; give several, separated by commas, to survive the failure of one
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    node: Vec<String>,
    /// Timeout of each request [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    deadline: Option<Duration>,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    transfer: TransferArgs,
    /// Store every key again, sharing no file with earlier backups
    #[arg(long)]
    full: bool,
    /// Encrypt to this age public key (age1...); may be repeated
    #[arg(
        long,
        value_name = "KEY",
        value_delimiter = ',',
        env = "TORC_BACKUP_RECIPIENT"
    )]
    recipient: Vec<String>,
    /// Replicas to read [default: enough to overlap each bucket's w, at least a majority]
    #[arg(short, value_name = "REPLICAS")]
    r: Option<Quorum>,
    /// How long an unreadable bucket is retried before it is left out [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    retry_timeout: Option<Duration>,
}

#[derive(Debug, Args)]
#[command(after_help = S3_HELP)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    transfer: TransferArgs,
    /// Id or number of the backup [default: that of an interrupted restore, or the newest that holds the buckets]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore the bucket under this name
    #[arg(long, value_name = "NAME")]
    into: Option<String>,
    /// Only keys with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// Replace keys in buckets that are not empty; their settings and their other keys stay
    #[arg(long)]
    overwrite: bool,
    /// Write only the keys that the buckets lack; their settings and all their keys stay
    #[arg(long, conflicts_with = "overwrite")]
    only_missing: bool,
    /// Give up an interrupted restore, so that backups of its buckets count as whole again
    #[arg(long, conflicts_with_all = ["overwrite", "only_missing"])]
    abandon: bool,
    /// In linearizable buckets, start revisions this far above the highest known one
    #[arg(long, value_name = "N", default_value_t = 1_000_000_000)]
    bump_revision: u64,
    /// File with the age secret key of an encrypted backup
    #[arg(long, value_name = "FILE", env = "TORC_BACKUP_IDENTITY")]
    identity: Option<PathBuf>,
    /// Where progress is kept, so that the same command resumes [default: ~/.local/state/torc]
    #[arg(long, value_name = "DIR")]
    checkpoint_dir: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Only keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Write to this file, which appears only when it is complete [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Limit on keys and values per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Replicas to read: one, quorum, all, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS")]
    r: Option<Quorum>,
    #[command(flatten)]
    data: DataArgs,
}

fn rate(text: &str) -> Result<u64, &'static str> {
    let size = torc_node::config::parse_size(text.trim_end_matches("/s"));
    size.filter(|&size| size > 0)
        .ok_or("expected a size above zero with its unit, such as 500KiB or 20MiB")
}

/// Runs a transfer on a few threads, for parsing and compression.
pub(crate) fn block_on(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<ExitCode> {
    let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 4));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build();
    runtime
        .context("cannot start the runtime")?
        .block_on(work)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn run(command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(args) => create(args).await,
        BackupCommand::List(args) => {
            let report = torc_backup::list(&Repository::open(&args.dest)?).await?;
            output::warnings(&report.warnings);
            let printed = print(args.output, &report, table(&report));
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
            let printed = print(
                offline.output,
                &report,
                intact
                    .chain(wrong_key)
                    .chain(damaged)
                    .collect::<Vec<_>>()
                    .join("\n"),
            );
            fail_if_unusable(&report).and(printed)
        }
        BackupCommand::Prune { offline, keep } => {
            let pruned =
                torc_backup::prune(&Repository::open(&offline.dest)?, keep, &mut reporter())
                    .await
                    .context("cannot prune")?;
            let text = format!(
                "removed {}, kept {}, freed {}",
                plural(pruned.removed.len(), "backup"),
                pruned.kept.len(),
                output::size(pruned.freed_bytes)
            );
            print(offline.output, &pruned, text)
        }
    }
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    let transfer = args.transfer;
    let cluster = cluster(&transfer)?;
    let options = CreateOptions {
        buckets: transfer.bucket,
        full: args.full,
        recipients: Recipients::parse(args.recipient)?,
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
    let printed = print(transfer.admin.output, &backup, text);
    if let Some(lacks) = backup.lacks() {
        anyhow::bail!("the backup is partial: {lacks}");
    }
    printed
}

pub(crate) async fn restore(args: RestoreArgs) -> anyhow::Result<()> {
    let transfer = args.transfer;
    let cluster = cluster(&transfer)?;
    let options = RestoreOptions {
        backup: args.backup,
        buckets: transfer.bucket,
        into: args.into,
        prefix: args.prefix.unwrap_or_default().into_vec(),
        overwrite: args.overwrite,
        only_missing: args.only_missing,
        bump_revision: args.bump_revision,
        identities: identities(args.identity.as_deref())?,
        rate: transfer.rate,
        checkpoint_dir: args.checkpoint_dir.unwrap_or_else(state_directory),
    };
    if args.abandon {
        confirm(
            args.yes,
            "this leaves the restore incomplete",
            "Leave the restore incomplete?",
        )?;
        let buckets = torc_backup::abandon_restore(&cluster, &options).await?;
        let json = serde_json::json!({ "abandoned": buckets });
        let into = if buckets.is_empty() {
            String::new()
        } else {
            format!(" into {}", buckets.join(", "))
        };
        let text = format!("gave up the restore{into}; the keys that it wrote stay");
        return print(transfer.admin.output, &json, text);
    }
    let repository = Repository::open(&transfer.dest)?;
    let restore = Restore::plan(&cluster, &repository, &options).await?;
    let backup = restore.summary();
    output::warnings(&backup.warnings);
    let what = format!(
        "backup {} into {} ({})",
        backup.id,
        plural(backup.buckets.len(), "bucket"),
        bucket_names(&backup)
    );
    confirm(
        args.yes,
        &format!("this restores {what}"),
        &format!("Restore {what}?"),
    )?;
    let restored = restore
        .run(&mut reporter())
        .await
        .context("the restore failed")?;
    output::warnings(&restored.warnings);
    let mut parts = vec![format!("restored {what}: {}", plural(restored.keys, "key"))];
    parts.extend((restored.expired > 0).then(|| format!("{} more had expired", restored.expired)));
    parts.extend(
        (restored.resumed > 0)
            .then(|| format!("resumed after {}", plural(restored.resumed, "key"))),
    );
    parts.extend((restored.kept > 0).then(|| format!("kept {} that existed", restored.kept)));
    let printed = print(transfer.admin.output, &restored, parts.join("; "));
    let problems = restored.problems();
    anyhow::ensure!(
        problems.is_empty(),
        "the restore is incomplete: {}",
        problems.join("; ")
    );
    printed
}

pub(crate) async fn export(args: ExportArgs) -> anyhow::Result<()> {
    let client = client(&args.data.node, args.data.deadline)?;
    let options = ExportOptions {
        bucket: args.data.bucket,
        prefix: args.prefix.unwrap_or_default(),
        r: args.r,
        rate: args.rate,
    };
    let write = async |out: &mut dyn io::Write| {
        torc_backup::export(&client, &options, out, &mut reporter())
            .await
            .context("the export is incomplete")
    };
    let exported = match args.file.filter(|path| path != Path::new("-")) {
        None => write(&mut output::Stdout::new()).await?,
        Some(path) => {
            let failed = || format!("cannot write {}", path.display());
            // Renaming would replace a device, a pipe or a link.
            if path
                .symlink_metadata()
                .is_ok_and(|metadata| !metadata.is_file())
            {
                write(&mut std::fs::File::create(&path).with_context(failed)?).await?
            } else {
                let mut file = tempfile::NamedTempFile::new_in(path.with_file_name("."))
                    .with_context(failed)?;
                let exported = write(&mut file).await?;
                file.as_file().sync_all().with_context(failed)?;
                file.persist(&path).with_context(failed)?;
                exported
            }
        }
    };
    output::warnings(&exported.warnings);
    Ok(writeln!(
        io::stderr(),
        "exported {}",
        plural(exported.keys, "key")
    )?)
}

fn client(nodes: &[String], deadline: Option<Duration>) -> anyhow::Result<Client> {
    let mut config = ClientConfig::new(nodes);
    config.routing = Routing::InTurn;
    config.deadline = deadline.unwrap_or(DEADLINE);
    config.answer_bytes_max = RESPONSE_BYTES_MAX;
    crate::connect::client(config)
}

fn cluster(args: &TransferArgs) -> anyhow::Result<Cluster> {
    Ok(Cluster {
        client: client(&args.node, args.deadline)?,
        admin: connect(&args.admin)?,
    })
}

fn identities(path: Option<&Path>) -> anyhow::Result<Identities> {
    Ok(path.map(Identities::load).transpose()?.unwrap_or_default())
}

/// Returns the user's state directory or, in a container without a home, the temporary directory.
fn state_directory() -> PathBuf {
    let root = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    root.or_else(|| Some(std::env::home_dir()?.join(".local/state")))
        .map(|root| root.join("torc"))
        .filter(|path| std::fs::create_dir_all(path).is_ok())
        .unwrap_or_else(std::env::temp_dir)
}

/// Shows progress with an ETA: in place on a terminal, or else a line at growing intervals.
fn reporter() -> impl FnMut(Progress<'_>) {
    let is_terminal = io::stderr().is_terminal();
    let mut display = None;
    let mut step = String::new();
    let now = Instant::now();
    let (mut step_started, mut last_event, mut last_shown) = (now, now, now);
    move |progress| {
        if step != progress.step {
            progress.step.clone_into(&mut step);
            step_started = last_event;
        }
        last_event = Instant::now();
        let elapsed = step_started.elapsed().as_secs_f64();
        let interval = if is_terminal {
            0.2
        } else {
            (elapsed / 4.0).clamp(1.0, 60.0)
        };
        if last_shown.elapsed().as_secs_f64() < interval {
            return;
        }
        last_shown = last_event;
        let eta = progress.fraction.and_then(|done| {
            let left = Duration::try_from_secs_f64(elapsed * (1.0 - done) / done).ok()?;
            Some(format!(
                ", {}, ETA {}",
                output::percent(done),
                HumanDuration(left)
            ))
        });
        let text = format!(
            "{step}: {}{}",
            plural(progress.keys, "key"),
            eta.unwrap_or_default()
        );
        display.get_or_insert_with(output::Progress::new).say(&text);
    }
}

fn print(format: Output, json: &impl serde::Serialize, text: String) -> anyhow::Result<()> {
    match format {
        Output::Json => output::json(json),
        Output::Text => output::line(text),
    }
}

fn fail_if_unusable(report: &Report) -> anyhow::Result<()> {
    match report.damaged.values().flatten().next() {
        Some(first) => anyhow::bail!(
            "found {}: {first}",
            plural(report.damaged.len(), "damaged backup")
        ),
        None if report.wrong_key.is_empty() => Ok(()),
        None => anyhow::bail!(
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
    let partial = if backup.missing.is_empty() {
        ""
    } else {
        ",partial"
    };
    format!("{kind}{encrypted}{partial}")
}

fn bucket_names(backup: &Summary) -> String {
    backup.buckets.keys().cloned().collect::<Vec<_>>().join(",")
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
        &["ID", "KIND", "STARTED", "KEYS", "SIZE", "ADDED", "BUCKETS"],
        rows,
    )
}
