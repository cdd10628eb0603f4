//! Flags and results of the commands that write keys.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::Args;
use serde_json::json;
use torc_client::{
    AtomicOptions, Committed, Condition, Quorum, Text, ValueCondition, WriteOptions, Written,
};

use crate::support::args::DataArgs;
use crate::support::output;

/// What a write may ask for.
#[derive(Debug, Args)]
pub(crate) struct WriteArgs {
    /// Replicas to wait for: one, quorum, all, local, each, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    pub(crate) w: Option<Quorum>,
    /// Use a sloppy quorum: the next nodes on the ring substitute for replicas that are down
    #[arg(long)]
    pub(crate) sloppy: bool,
    /// Wait for fsync, regardless of the nodes' durability setting
    #[arg(long)]
    pub(crate) fsync: bool,
    /// Context from an earlier read or write; this write is ordered after it and replaces the siblings that it read
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) context: Option<String>,
}

/// Flags of writes to a linearizable bucket.
#[derive(Debug, Args)]
pub(crate) struct AtomicArgs {
    /// Write only if the key has this ETag, or any value for `*` (linearizable buckets)
    #[arg(long, value_name = "ETAG")]
    if_match: Option<String>,
    /// Write only if the key does not exist (linearizable buckets)
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
    /// Write only if the key has exactly this value (linearizable buckets)
    #[arg(
        long,
        value_name = "VALUE",
        conflicts_with = "if_absent",
        allow_negative_numbers = true
    )]
    if_value: Option<OsString>,
    /// A unique name for this write, which makes it safe to repeat for 60 s (linearizable buckets)
    #[arg(long, value_name = "NAME")]
    idempotency_key: Option<String>,
}

impl AtomicArgs {
    /// Returns whether any of the flags was given.
    pub(crate) fn is_set(&self) -> bool {
        self.if_match.is_some()
            || self.if_absent
            || self.if_value.is_some()
            || self.idempotency_key.is_some()
    }

    pub(crate) fn value_condition(&self) -> ValueCondition {
        let always = ValueCondition::new();
        match &self.if_value {
            Some(value) => always.equals(value.as_bytes()),
            None => always,
        }
    }

    pub(crate) fn options(&self, write: WriteOptions) -> AtomicOptions {
        let condition = match self.if_match.as_deref() {
            Some("*") => Condition::Exists,
            Some(etag) => Condition::Matches(etag.to_owned()),
            None if self.if_absent => Condition::Absent,
            None => Condition::Always,
        };
        AtomicOptions {
            write,
            condition,
            idempotency_key: self.idempotency_key.clone(),
        }
    }
}

pub(crate) fn committed_json(key: &OsStr, committed: &Committed) -> serde_json::Value {
    json!({
        "key": Text::of(key.as_bytes()).text,
        "etag": committed.etag.trim_matches('"'),
        "revision": committed.revision,
    })
}

pub(crate) fn write_options(write: WriteArgs, data: &DataArgs) -> WriteOptions {
    WriteOptions {
        w: write.w,
        deadline: data.deadline,
        context: write.context,
        sloppy: write.sloppy.then_some(true),
        fsync: write.fsync,
        ..WriteOptions::default()
    }
}

/// Removes an ETag's HTTP quotes, to match listings and batches.
pub(crate) fn unquoted(etag: Option<&str>) -> Option<&str> {
    etag.map(|etag| etag.trim_matches('"'))
}

pub(crate) fn warn_superseded(written: &Written, key: &OsStr) {
    if written.superseded {
        let key = key.to_string_lossy();
        output::note(format!(
            "torc: `{key}` already has a newer version, which is kept"
        ));
    }
}
