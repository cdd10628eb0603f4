//! The flags that choose which backups are kept.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use torc_backup::{Pruned, Retention};
use torc_client::plural;

use crate::support::args::time;
use crate::support::output;

#[derive(Debug, Args)]
#[group(id = "retention", multiple = true)]
pub(crate) struct RetentionArgs {
    /// Number of whole backups to keep, counted separately for each choice of --bucket
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Keep every backup that is at most this much older than the newest, such as 1d
    #[arg(long, value_name = "TIME", value_parser = time)]
    keep_within: Option<Duration>,
    /// Keep the last backup of each of the last N hours that have one
    #[arg(long, value_name = "N")]
    keep_hourly: Option<NonZeroUsize>,
    /// Keep the last backup of each of the last N days (UTC) that have one
    #[arg(long, value_name = "N")]
    keep_daily: Option<NonZeroUsize>,
}

impl RetentionArgs {
    /// Returns `None` if no flag is given.
    pub(super) fn retention(&self) -> Option<Retention> {
        let count = self.keep.or(self.keep_hourly).or(self.keep_daily);
        if count.is_none() && self.keep_within.is_none() {
            return None;
        }
        let mut retention = Retention::newest(self.keep.unwrap_or(NonZeroUsize::MIN));
        retention.within = self.keep_within;
        retention.hourly = self.keep_hourly.map_or(0, NonZeroUsize::get);
        retention.daily = self.keep_daily.map_or(0, NonZeroUsize::get);
        Some(retention)
    }
}

pub(super) fn describe(pruned: &Pruned) -> String {
    format!(
        "removed {}, kept {}, freed {}",
        plural(pruned.removed.len(), "backup"),
        pruned.kept.len(),
        output::size(pruned.freed_bytes)
    )
}
