//! `torc restore`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use clap::Args;
use torc_backup::{PointInTime, Repository, Restore, RestoreOptions};
use torc_client::{Replicas, plural};

use crate::support::confirm::confirm_on_cluster;
use crate::support::output;
use crate::support::transfer::{self, S3_HELP, TransferArgs, bucket_names, identities, reporter};

#[derive(Debug, Args)]
#[command(after_help = S3_HELP)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    transfer: TransferArgs,
    /// Id or number of the backup [default: that of an interrupted restore, or the newest that holds the buckets]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore the newest point at or before this time: RFC 3339, or such as '10m ago'
    #[arg(long, value_name = "TIME", value_parser = point_in_time, conflicts_with = "backup")]
    at: Option<PointInTime>,
    /// Restore the bucket under this name
    #[arg(long, value_name = "NAME")]
    into: Option<String>,
    /// Replicas of each key in each region, such as eu=3,us=3 [default: as saved, in the regions that the cluster has]
    #[arg(long, value_name = "REGION=N,...")]
    replicas: Option<Replicas>,
    /// Only keys with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// Replace keys in buckets that are not empty; their settings and their other keys stay
    #[arg(long)]
    overwrite: bool,
    /// Write only the keys that the buckets lack, and damaged collections; their settings and other keys stay
    #[arg(long, conflicts_with = "overwrite")]
    only_missing: bool,
    /// Restore what the intact files hold, even if others are damaged; --prefix implies it
    #[arg(long)]
    skip_damaged: bool,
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

pub(crate) async fn run(args: RestoreArgs) -> anyhow::Result<()> {
    let transfer = args.transfer;
    let cluster = transfer::cluster(&transfer)?;
    let mut at = args.at;
    if let Some(at) = &mut at
        && let Some(ago) = time_ago(&at.text)
    {
        at.unix_ms = cluster
            .clock()
            .await?
            .now_ms()
            .saturating_sub(ago.as_millis() as u64);
    }
    let options = RestoreOptions {
        backup: args.backup,
        at,
        skip_damaged: args.skip_damaged,
        buckets: transfer.bucket,
        into: args.into,
        replicas: args.replicas,
        prefix: args.prefix.unwrap_or_default().into_vec(),
        overwrite: args.overwrite,
        only_missing: args.only_missing,
        bump_revision: args.bump_revision,
        identities: identities(args.identity.as_deref())?,
        rate: transfer.rate,
        checkpoint_dir: args.checkpoint_dir.unwrap_or_else(state_directory),
    };
    if args.abandon {
        confirm_on_cluster(
            args.yes,
            "this leaves the restore incomplete",
            "Leave the restore incomplete?",
        )
        .await?;
        let buckets = torc_backup::abandon_restore(&cluster, &options).await?;
        let json = serde_json::json!({ "abandoned": buckets });
        let into = if buckets.is_empty() {
            String::new()
        } else {
            format!(" into {}", buckets.join(", "))
        };
        let text = format!("gave up the restore{into}; the keys that it wrote stay");
        return transfer.admin.output.print(&json, text);
    }
    let repository = Repository::open(&transfer.dest)?;
    let restore = Restore::plan(&cluster, &repository, &options).await?;
    let backup = restore.summary();
    output::warnings(&backup.warnings);
    let point = options
        .at
        .as_ref()
        .map(|_| format!(" (the point {})", backup.point));
    let what = format!(
        "backup {}{} into {} ({})",
        backup.id,
        point.unwrap_or_default(),
        plural(backup.buckets.len(), "bucket"),
        bucket_names(&backup)
    );
    confirm_on_cluster(
        args.yes,
        &format!("this restores {what}"),
        &format!("Restore {what}?"),
    )
    .await?;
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
    parts.extend((restored.repaired > 0).then(|| {
        format!(
            "replaced {}",
            plural(restored.repaired, "damaged collection")
        )
    }));
    let printed = transfer.admin.output.print(&restored, parts.join("; "));
    let problems = restored.problems();
    anyhow::ensure!(
        problems.is_empty(),
        "the restore is incomplete: {}",
        problems.join("; ")
    );
    printed
}

fn time_ago(text: &str) -> Option<Duration> {
    torc_node::config::parse_duration(text.trim().strip_suffix("ago")?.trim_end())
}

fn point_in_time(text: &str) -> Result<PointInTime, &'static str> {
    let expected =
        "expected a time such as 2030-01-31T09:30:00Z, 2030-01-31T10:30:00+01:00 or '10m ago'";
    let unix_ms = if let Some(ago) = time_ago(text) {
        UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .saturating_sub(ago)
            .as_millis() as u64
    } else {
        let time = chrono::DateTime::parse_from_rfc3339(text.trim()).map_err(|_| expected)?;
        time.timestamp_millis().try_into().unwrap_or(0)
    };
    let text = text.to_owned();
    Ok(PointInTime { text, unix_ms })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_absolute_or_relative() {
        let parse = |text| point_in_time(text).map(|time| time.unix_ms);
        assert_eq!(parse("1970-01-01T01:00:02.5+01:00"), Ok(2_500));
        assert_eq!(parse("1970-01-01 00:00:03Z"), Ok(3_000));
        let (earlier, later) = (parse("1h ago").unwrap(), parse("10m ago").unwrap());
        assert!(parse("0s ago").unwrap() > later);
        assert!(later >= earlier + 3_000_000 && earlier > 0);
        for text in [
            "",
            "ago",
            "10m",
            "yesterday",
            "2030-01-31T09:30:00",
            "-1m ago",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
