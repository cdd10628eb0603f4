//! `torc mirror`: copies a bucket to another bucket or cluster, and follows its changes.
//!
//! Invariant: the cursor file covers only changes that the target has acknowledged. Writing a key's state again is
//! harmless, so the command may be killed at any time.

mod collections;
mod copies;
mod revisions;
mod target;
mod unconfirmed;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use torc_backup::Progress;
use torc_client::bulk::{BucketIdentity, Entry, EntryValue, Expiry};
use torc_client::collection::Reader;
use torc_client::{
    Changes, Client, FollowEvent, FollowOptions, KeyChange, Quorum, ScanOptions, ScannedKey, plural,
};

use self::collections::{Copied, Copier};
use self::copies::Copies;
use self::revisions::{Revisions, Side};
use self::target::{Target, TargetArgs, is_same_bucket, read_entries};
use self::unconfirmed::Unconfirmed;
use crate::support::args::DataArgs;
use crate::support::cursor_file::CursorFile;
use crate::support::errors::Usage;
use crate::support::retry::{RETRY_FOR, Retries, note_outage};
use crate::support::{connect, output, transfer};

/// Changes are written at the end of each page, or at this many keys or bytes.
const BATCH_KEYS: usize = 1_000;
const BATCH_BYTES: usize = 4 << 20;
/// The most keys that one request looks up in the source. Their values there may be larger than in the target.
const LOOKUP_KEYS: usize = 64;
/// How often a running mirror compares the [`Unconfirmed`] keys.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const REVISIONS_WARNING: &str = "the target's revisions may be lower than the source's; to keep fencing tokens rising, pass --admin and --to-admin";

#[derive(Debug, Args)]
pub(crate) struct MirrorArgs {
    /// Resume from the cursor in this file, and update it once the target has acknowledged the changes; if it is
    /// missing or empty, begin with all keys
    #[arg(long, value_name = "FILE")]
    cursor_file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Keep the target current and wait out outages, instead of exiting once it has caught up
    #[arg(long, short)]
    follow: bool,
    /// After a gap, or if the target has keys before the first copy: copy all keys, and delete the target's keys
    /// that the source lacks
    #[arg(long)]
    resync: bool,
    /// Admin address of a node of the source cluster. With it, the `revision_floor` of a `linearizable` target is
    /// raised as needed to keep fencing tokens rising
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    admin: Vec<String>,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) async fn run(args: MirrorArgs) -> anyhow::Result<ExitCode> {
    let prefix = args.prefix.as_deref().unwrap_or_default().as_bytes();
    let mut options = FollowOptions::prefix(Bytes::copy_from_slice(prefix));
    options.retry_for = (!args.follow).then_some(RETRY_FOR);
    let source = transfer::client(&args.data.node, args.data.deadline)?;
    let bucket = source.bucket_identity(&args.data.bucket).await;
    let bucket = bucket.context("cannot read the source")?;
    let bucket = bucket.with_context(|| format!("bucket `{}` does not exist", args.data.bucket))?;
    let target = Target::open(&args.target, &args.data, options.retry_for).await?;
    check_pair(&bucket, &target.bucket)?;
    let file = CursorFile::open(&args.cursor_file, prefix, Some(target.id()))?;
    let _lock = file.lock()?;
    if args.resync && file.cursor().is_some() {
        output::note(
            "torc: resuming from the cursor; --resync copies all keys only after a gap, or without the cursor file",
        );
    }
    let revisions = open_revisions(&args, &source, &bucket, &target, options.retry_for).await?;
    let mirror = Mirror {
        revisions,
        source,
        bucket: bucket.name,
        options,
        target,
        unconfirmed: Unconfirmed::load(file.sibling(".unconfirmed"))?,
        copies: Copies::load(file.sibling(".collections"))?,
        rechecked: None,
        file,
        pending: BTreeMap::new(),
        pending_bytes: 0,
        written: 0,
        deleted: 0,
    };
    mirror.run(&args).await.map(|()| ExitCode::SUCCESS)
}

/// Starts to carry the revision floor over if both buckets have revisions. That changes a setting of the target, and so
/// needs `--admin`.
async fn open_revisions(
    args: &MirrorArgs,
    source: &Client,
    bucket: &BucketIdentity,
    target: &Target,
    retry_for: Option<Duration>,
) -> anyhow::Result<Option<Revisions>> {
    if bucket.conflict != "linearizable" || target.bucket.conflict != "linearizable" {
        return Ok(None);
    }
    if args.admin.is_empty() {
        output::warnings(&[REVISIONS_WARNING.to_owned()]);
        return Ok(None);
    }
    let source = Side {
        name: "the source",
        client: source.clone(),
        admin: connect::admin(args.admin.clone(), connect::ADMIN_DEADLINE)?,
        bucket: bucket.clone(),
    };
    let target = target.side(args.target.admin(&args.data, &args.admin)?);
    Ok(Some(Revisions::start(source, target, retry_for).await?))
}

fn check_pair(source: &BucketIdentity, target: &BucketIdentity) -> Result<(), Usage> {
    let reason = if is_same_bucket(source, target) {
        "the target is the source: name another with --to, --to-context or --to-bucket"
    } else if source.conflict == "siblings" && target.conflict != "siblings" {
        "the source is a `siblings` bucket, so the target must be one too"
    } else {
        return Ok(());
    };
    Err(Usage(reason.to_owned()))
}

/// Names the cursor file if the source has refused its cursor.
fn explain_source(error: torc_client::Error, file: &Path) -> anyhow::Error {
    let is_refused = error
        .problem()
        .is_some_and(|it| it.kind == "urn:torc:problem:cursor");
    anyhow::Error::from(error).context(if is_refused {
        format!(
            "cannot continue from {}; to copy the source again, remove it and pass --resync",
            file.display()
        )
    } else {
        "cannot read the source".to_owned()
    })
}

struct Mirror {
    source: Client,
    bucket: String,
    /// Without a cursor.
    options: FollowOptions,
    target: Target,
    revisions: Option<Revisions>,
    file: CursorFile,
    unconfirmed: Unconfirmed,
    copies: Copies,
    rechecked: Option<Instant>,
    /// The latest state of the keys that have yet to be written.
    pending: BTreeMap<Bytes, Entry>,
    pending_bytes: usize,
    /// The acknowledged states with and without a value.
    written: u64,
    deleted: u64,
}

impl Mirror {
    async fn run(mut self, args: &MirrorArgs) -> anyhow::Result<()> {
        let mut options = self.options.clone();
        options.cursor = self.file.cursor();
        let mut follower = self.source.follow(&self.bucket, options);
        let (mut report, mut step) = (transfer::reporter(), "applying changes");
        let (mut has_caught_up, mut reported) = (false, 0);
        loop {
            let event = follower.next().await;
            match event.map_err(|error| explain_source(error, &args.cursor_file))? {
                FollowEvent::ScanStart => {
                    self.begin_copy(args.resync).await?;
                    (step, has_caught_up) = ("copying", false);
                }
                FollowEvent::Change(change) => {
                    if let (KeyChange::Put(state), Some(revisions)) = (&change, &mut self.revisions)
                    {
                        revisions.observe(state.revision.unwrap_or(0));
                    }
                    self.push(entry_of(change)).await?;
                }
                FollowEvent::ScanEnd => step = "applying changes",
                FollowEvent::Checkpoint {
                    cursor,
                    is_caught_up,
                } => {
                    self.flush().await?;
                    let is_first_catch_up = is_caught_up && !has_caught_up;
                    self.target.check_identity(is_first_catch_up).await?;
                    if let Some(revisions) = &mut self.revisions {
                        revisions.raise_floor(is_first_catch_up).await?;
                    }
                    if is_caught_up {
                        self.recheck().await?;
                    }
                    self.file.save(&cursor)?;
                    if is_first_catch_up {
                        // A new reporter removes the progress bar.
                        (report, has_caught_up) = (transfer::reporter(), true);
                        let written = plural(self.written, "key");
                        output::note(format!(
                            "caught up: wrote {written}, deleted {}",
                            self.deleted
                        ));
                    }
                    if is_caught_up && !args.follow {
                        self.warn_of_unconfirmed();
                        return self.copies.fail_if_damaged();
                    }
                }
                FollowEvent::Reconnecting(error) => note_outage("the source", &error),
                _ => {}
            }
            let keys = self.written + self.deleted;
            if keys > std::mem::replace(&mut reported, keys) {
                let fraction = None;
                report(Progress {
                    step,
                    keys,
                    fraction,
                });
            }
        }
    }

    /// Prepares the target for a copy of all keys. The follower has its cursor, so it will report later changes.
    async fn begin_copy(&mut self, resync: bool) -> anyhow::Result<()> {
        let may_replace = resync || self.file.scan_cursor().is_some();
        if self.file.cursor().is_some() {
            ensure!(
                may_replace,
                "the source's change log no longer has every change since the cursor (cursor-gap), so the target may \
                 be out of date; run again with --resync, perhaps with a larger `changes` setting"
            );
            output::note("torc: the cursor has a gap; copying all keys again");
        }
        self.flush().await?;
        self.copies.clear()?;
        let now = self.present().await?;
        let mut scan = ScanOptions::prefix(self.options.prefix.clone());
        loop {
            let page = self.target.list(&scan).await?;
            if !may_replace && !page.keys.is_empty() {
                bail!(
                    "the target bucket `{}` already has keys; --resync replaces them, and deletes those that the source lacks",
                    self.target.bucket.name
                );
            }
            if may_replace && scan.cursor.is_none() {
                self.file.begin_scan(&now.cursor)?;
            }
            self.delete_vanished(&page.keys, now.r).await?;
            scan.cursor = page.cursor;
            if scan.cursor.is_none() {
                return self.file.begin_scan(&now.cursor);
            }
        }
    }

    /// Deletes those of the target's keys that the source does not have.
    async fn delete_vanished(&mut self, mut keys: &[ScannedKey], r: Quorum) -> anyhow::Result<()> {
        while !keys.is_empty() {
            let mut bytes = 0;
            let fitting = keys.iter().take(LOOKUP_KEYS).take_while(|key| {
                bytes += key.entry.listed.size;
                bytes <= BATCH_BYTES as u64
            });
            let (batch, rest) = keys.split_at(fitting.count().max(1));
            let names: Vec<_> = batch.iter().map(|it| it.key.clone()).collect();
            for found in self.read_source(&names, r).await? {
                if found.values.is_empty() {
                    self.push(found).await?;
                }
            }
            keys = rest;
        }
        Ok(())
    }

    /// Copies those unconfirmed keys again that differ from the source, unless it did so recently.
    async fn recheck(&mut self) -> anyhow::Result<()> {
        let keys = self.unconfirmed.keys();
        let keys = keys.filter(|key| key.starts_with(&self.options.prefix));
        let keys: Vec<Bytes> = keys.cloned().collect();
        if keys.is_empty()
            || self
                .rechecked
                .is_some_and(|at| at.elapsed() < RECHECK_INTERVAL)
        {
            return Ok(());
        }
        let r = self.present().await?.r;
        for keys in keys.chunks(LOOKUP_KEYS) {
            let (wanted, found) = (
                self.read_source(keys, r).await?,
                self.target.read(keys).await?,
            );
            for (wanted, found) in wanted.into_iter().zip(found) {
                // Siblings have no order. Only the start of a large collection was read, so its chunks are compared.
                let covers = |one: &Entry, other: &Entry| {
                    other.values.iter().all(|value| one.values.contains(value))
                };
                if wanted.is_partial() || !covers(&wanted, &found) || !covers(&found, &wanted) {
                    self.push(wanted).await?;
                }
            }
        }
        self.flush().await?;
        self.rechecked = Some(Instant::now());
        self.unconfirmed.expire()
    }

    fn warn_of_unconfirmed(&self) {
        let keys = self.unconfirmed.keys().count();
        if keys > 0 {
            output::warnings(&[format!(
                "the copy is current, but an earlier write of {} had an unknown outcome; if a node of the target is \
                 hanging, run this command again once it is back or removed",
                plural(keys, "key")
            )]);
        }
    }

    /// Returns a cursor for the present, and the quorum with which the stream reads.
    async fn present(&self) -> anyhow::Result<Changes> {
        let now = || (self.source).changes(&self.bucket, &self.options, Duration::ZERO);
        Retries::new("the source", self.options.retry_for)
            .run(now)
            .await
    }

    async fn read_source(&self, keys: &[Bytes], r: Quorum) -> anyhow::Result<Vec<Entry>> {
        let read = || read_entries(&self.source, &self.bucket, keys, r);
        Retries::new("the source", self.options.retry_for)
            .run(read)
            .await
    }

    async fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        self.pending_bytes += entry.size();
        self.pending.insert(entry.key.clone(), entry);
        if self.pending.len() >= BATCH_KEYS || self.pending_bytes >= BATCH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    /// Returns once the target has acknowledged every pending state.
    async fn flush(&mut self) -> anyhow::Result<()> {
        let pending = std::mem::take(&mut self.pending).into_values();
        let (partial, whole): (Vec<_>, Vec<_>) = pending.partition(Entry::is_partial);
        self.write(whole).await?;
        for entry in partial {
            let new_reader = || Reader::new(&self.source, &self.bucket, entry.clone(), RETRY_FOR);
            let copier = Copier {
                reader: new_reader(),
                target: &mut self.target,
                copies: &mut self.copies,
                unconfirmed: &mut self.unconfirmed,
            };
            match copier.run(new_reader, self.options.retry_for).await? {
                Copied::Done => self.written += 1,
                Copied::Replaced(entry) => self.write(vec![entry]).await?,
                Copied::Damaged => {}
            }
        }
        self.pending_bytes = 0;
        Ok(())
    }

    async fn write(&mut self, entries: Vec<Entry>) -> anyhow::Result<()> {
        let deleted = entries.iter().filter(|it| it.values.is_empty()).count();
        let written = entries.len() - deleted;
        entries
            .iter()
            .try_for_each(|entry| self.copies.remove(&entry.key))?;
        self.target.write(entries, &mut self.unconfirmed).await?;
        self.written += written as u64;
        self.deleted += deleted as u64;
        Ok(())
    }
}

fn entry_of(change: KeyChange) -> Entry {
    let (key, values) = match change {
        KeyChange::Put(state) => (state.key, state.values),
        KeyChange::Delete(key) => (key, Vec::new()),
    };
    let values = values.into_iter().map(|value| EntryValue {
        bytes: value.bytes,
        content_type: value.meta.content_type.unwrap_or_default(),
        expiry: value.meta.expires_ms.map_or(Expiry::Never, Expiry::At),
    });
    Entry {
        key,
        values: values.collect(),
    }
}
