//! Heals a damaged database when it is opened: copies what can be read into a new one, and replaces the old one with it. The
//! node then refills the holes from its peers.
//!
//! ```text
//! HEAL       the request: a method and a cause, one line each
//! db.copy/   the copy while it is written
//! db.names/  one file of db/, while its keys are read
//! db.check/  a checkpoint of db/, while its records are checked for a peer
//! db.healed/ the complete copy, until it has replaced db/
//! db.old/    the damaged database, until the holes are refilled
//! ```
//!
//! Invariants:
//! - While `HEAL` exists, `db/` is not opened for writing, so an interrupted copy can continue.
//! - `db/` is replaced only once `db.healed/` is durable. Every step can be repeated after a crash.
//! - A copy that fails leaves `db/` as it was.
//!
//! Source: protocol, section 4, "Healing".

mod check;
mod copy;
mod expected;
mod names;
mod walk;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rocksdb::{Cache, DB};
use torc_protocol::message::RecordKey;
use torc_protocol::record::{self, Record};
use torc_protocol::shard_io::View;
use torc_protocol::store::StateKey;
use torc_protocol::{fitness, wire};
use torc_ring::spans::{Span, Spans};
use torc_ring::{Feature, NodeId};

use self::copy::Copier;
pub use self::expected::Unrestored;
use self::walk::{Item, prefix, walk};
use crate::database::Database;
use crate::error::{StorageError, is_no_space};
use crate::mark::{self, Mark};
use crate::options::Options;
use crate::place::DataDir;
use crate::properties::Properties;
use crate::read::{KEYS_CHUNK, ReadFailure};
use crate::rocks::Store;
use crate::schema::{self, Arena, FAMILIES, INDEX, RECORDS, States};
use crate::{audit, recovery, tune, write_buffer};

const REQUEST: &str = "HEAL";
const COPY: &str = "db.copy";
const HEALED: &str = "db.healed";
const ORIGINAL: &str = "db.old";
/// The unreadable keys that a survey returns. The log has all of them.
const NAMED_KEYS_MAX: usize = 10;

/// What a healing keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Everything that can be read. It fails if a hole has records of which this node is the only replica.
    Copy,
    /// Everything that can be read, even then.
    AcceptLoss,
    /// Only the records that fewer than two other replicas are known to have, because the disk has no space for all.
    Refill,
}

impl Method {
    const NAMES: [(Self, &str); 3] = [
        (Self::Copy, "copy"),
        (Self::AcceptLoss, "accept-loss"),
        (Self::Refill, "refill"),
    ];
}

/// The result of a healing, in [`crate::Opened`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Healing {
    /// The database was replaced by its copy.
    Done {
        /// The error that led to it.
        cause: String,
        /// Whether anything could not be read. A damaged filter, for example, loses nothing.
        has_gaps: bool,
    },
    /// The database is as damaged as before, for this reason.
    Failed(String),
    /// Likewise, because the copy filled the disk.
    OutOfSpace(Method),
}

/// The records that a store cannot read in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// Those of which this node is the only replica.
    pub unreplicated: Spans,
    /// The first keys among them that cannot be read singly either. Only an ordered index knows them.
    pub keys: Vec<RecordKey>,
}

/// Which records belong to this node, by its newest config.
struct Placement {
    node: NodeId,
    view: Arc<View>,
}

impl Placement {
    fn read(db: &Database) -> Result<Self, StorageError> {
        let identity = db.state(StateKey::Identity)?;
        let node = identity.and_then(|it| Some(NodeId(u64::from_be_bytes(*it.first_chunk()?))));
        let newest = db.states(States::Decided)?.pop();
        let config = newest.and_then(|(_, value)| wire::decode_config(&value).ok());
        let (Some(node), Some(config)) = (node, config.filter(|it| it.supports(Feature::Healing)))
        else {
            return Err(StorageError::NotHealed(
                "the node has not joined a cluster whose upgrade is finalized",
            ));
        };
        let view = View::new(config);
        Ok(Self { node, view })
    }

    fn unreplicated(&self, holes: &Spans) -> Spans {
        fitness::unreplicated(&self.view, self.node, holes)
    }
}

/// The key's newest version cannot be read.
struct Unreadable;

/// Reads a key's record. That can succeed where an iterator fails, because filters rule out most files.
fn read_singly(
    db: &Database,
    key: &RecordKey,
) -> Result<Result<Option<Record>, Unreadable>, StorageError> {
    match db.stored(key) {
        Ok(record) => Ok(Ok(record)),
        Err(ReadFailure::Rocks(error)) if !db.health.suggests_damage(&error) => {
            Err(StorageError::rocks("read the database", &db.path)(error))
        }
        Err(_) => {
            tracing::warn!(bucket = key.bucket.0, key = %key.key.escape_ascii(), "this node cannot read its copy of a key");
            Ok(Err(Unreadable))
        }
    }
}

impl Store {
    /// Makes the next [`Store::open`] heal the database. Blocks.
    ///
    /// # Errors
    /// When the request cannot be stored.
    pub fn request_healing(&self, method: Method, cause: &str) -> Result<(), StorageError> {
        request(&self.inner().place, method, cause)
    }

    /// Returns the bytes that the disk lacks for a copy of the database; 0 if it has enough.
    #[must_use]
    pub fn space_missing_for_copy(&self) -> u64 {
        let inner = self.inner();
        space_for_copy(Properties::disk_bytes(inner), &inner.options)
            .saturating_sub(inner.space.free_and_full().0)
    }

    /// Estimates whether the disk has space for what [`Method::Refill`] would keep. Reads all journals, and blocks.
    ///
    /// # Errors
    /// When the disk fails, or the cluster cannot heal.
    pub fn has_space_for_refill(&self) -> Result<bool, StorageError> {
        let (inner, db) = (self.inner(), &self.inner().db);
        let view = Placement::read(db)?.view;
        let journals = expected::check_journals(db, view.config.partition_bits)?;
        let (mut all, mut left_out) = (0, 0);
        for bucket in view.config.buckets.iter().map(|it| it.id) {
            let bytes = |span: &Span| {
                let [first, last] = schema::record_bounds(bucket, span.first.1, span.last.1);
                db.sst_bytes(RECORDS, &first, &last)
            };
            all += bytes(&Span::of_bucket(bucket));
            if fitness::has_spare_replica(&view, bucket) {
                let complete = journals.complete.iter().filter(|it| it.first.0 == bucket);
                left_out += complete.map(bytes).sum::<u64>();
            }
        }
        // Blobs are assumed to be spread like the other records, and listed records to have the average size.
        let records = Properties::record_sst_bytes(inner) + db.blob_bytes().total;
        let saved = u128::from(records) * u128::from(left_out.min(all)) / u128::from(all.max(1));
        let listed =
            (records / Properties::of(inner).records.max(1)).saturating_mul(journals.listed);
        let kept =
            Properties::disk_bytes(inner).saturating_sub((saved as u64).saturating_sub(listed));
        Ok(kept + kept / 16 < inner.space.free_and_full().0)
    }

    /// Deletes the damaged database that a healing has replaced. While the node has holes, or `is_loss_open`, it may have the
    /// last traces of some keys, and is deleted only if the disk is full. Returns whether it is gone. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn release_original(&self, is_loss_open: bool) -> Result<bool, StorageError> {
        let place = &self.inner().place;
        let path = place.path().join(ORIGINAL);
        if path.exists()
            && !self.is_disk_full()
            && (is_loss_open || self.state(StateKey::Holes)?.is_some())
        {
            return Ok(false);
        }
        delete_original(place).map_err(StorageError::io("delete", &path))?;
        Ok(true)
    }

    /// Reads all records, to find those that are damaged and have no other replica. Blocks until it is done or cancelled.
    ///
    /// # Errors
    /// When the disk fails, or the cluster cannot heal.
    pub fn survey(&self) -> Result<Survey, StorageError> {
        let (db, cancel) = (&self.inner().db, &self.inner().options.cancel);
        let go_on = || {
            if cancel.load(Relaxed) {
                Err(StorageError::Cancelled)
            } else {
                Ok(())
            }
        };
        let (placement, mut spans) = (Placement::read(db)?, Spans::default());
        walk(db, RECORDS, (&[], None), |item| {
            let gap = match item {
                Item::Entry { value, .. } if record::check_digest(value).is_ok() => return go_on(),
                Item::Entry { key, .. } => prefix(key)..=prefix(key),
                Item::Gap(gap) => gap,
            };
            spans.extend(placement.holes([gap].into_iter()).iter());
            go_on()
        })?;
        let (unreplicated, mut keys) = (placement.unreplicated(&spans), Vec::new());
        let mut arena = Arena::with_chunk_size(KEYS_CHUNK);
        if !unreplicated.is_empty() {
            walk(db, INDEX, (&[], None), |item| {
                if let Item::Entry { key, value } = item
                    && let Some(key) = schema::parse_index_entry(key, value, &mut arena)
                    && unreplicated.contains((key.bucket, key.token))
                    && read_singly(db, &key)?.is_err()
                    && keys.len() < NAMED_KEYS_MAX
                {
                    keys.push(key);
                }
                go_on()
            })?;
        }
        Ok(Survey { unreplicated, keys })
    }
}

fn space_for_copy(database_bytes: u64, options: &Options) -> u64 {
    database_bytes + database_bytes / 16 + options.reserve / 2
}

pub(crate) fn delete_original(place: &DataDir) -> io::Result<()> {
    remove_all(&place.path().join(ORIGINAL))
}

/// Requests a healing if that may cure the `error` of a start, unless the `earlier` one has just been tried. Otherwise returns
/// the error, with the reason.
pub(crate) fn request_at_start(
    place: &DataDir,
    options: &Options,
    earlier: Option<Healing>,
    error: StorageError,
) -> Result<(), StorageError> {
    let cause = match &error {
        StorageError::Corrupt { source, .. } if source.as_ref().contains(".sst") => source.as_ref(),
        StorageError::CorruptLog { .. } => "a change log fails its checksum",
        _ => return Err(error),
    };
    let needed = space_for_copy(write_buffer::data_bytes(&place.db()), options);
    let reason = match (
        earlier,
        needed.saturating_sub(tune::free_bytes(place.path())),
    ) {
        _ if place.format() < Feature::Healing.version() => return Err(error),
        (Some(Healing::Done { .. }), _) => return Err(error),
        (Some(Healing::Failed(reason)), _) => reason,
        (Some(Healing::OutOfSpace(_)), _) => "it needs more disk space".to_owned(),
        (None, 0) => return request(place, Method::Copy, cause),
        (None, missing) => format!("it needs {} MiB more disk space", missing.div_ceil(1 << 20)),
    };
    let error = Box::new(error);
    Err(StorageError::CannotHeal { reason, error })
}

fn request(place: &DataDir, method: Method, cause: &str) -> Result<(), StorageError> {
    let (path, draft) = (place.path().join(REQUEST), place.path().join("HEAL.new"));
    let name = Method::NAMES
        .iter()
        .find(|it| it.0 == method)
        .map_or("", |it| it.1);
    let write = || {
        // It was made from an older state of the database.
        remove_all(&place.path().join(COPY))?;
        let mut file = File::create(&draft)?;
        writeln!(file, "{name}\n{cause}")?;
        file.sync_all()?;
        fs::rename(&draft, &path)?;
        File::open(place.path())?.sync_all()
    };
    write().map_err(StorageError::io("write", &path))
}

/// Carries out a requested healing, and updates `prior`, the last run's mark.
pub(crate) fn run(
    place: &DataDir,
    options: &Options,
    prior: &mut mark::State,
    boot: [u8; 16],
) -> Result<Option<Healing>, StorageError> {
    check::delete_checkpoint(place)?;
    let [request, copy, healed] = [REQUEST, COPY, HEALED].map(|name| place.path().join(name));
    let text = match fs::read(&request) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !healed.exists() => {
            return Ok(None);
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(StorageError::io("read", request)(error)),
    };
    let (name, cause) = text.trim_end().split_once('\n').unwrap_or_default();
    let method = Method::NAMES
        .iter()
        .find(|it| it.1 == name)
        .map_or(Method::Copy, |it| it.0);
    let sync = || File::open(place.path())?.sync_all();
    let mut has_gaps = true;
    if !healed.exists() {
        let report = audit::check_for_healing(place, options, *prior, boot)?;
        recovery::prepare(place, report, prior, boot)?;
        tracing::warn!(path = %place.path().display(), ?method, "healing: copying what can be read into a new database");
        match copy_database(place, options, method, &options.cancel) {
            Ok(gaps) => has_gaps = gaps > 0,
            Err(StorageError::Cancelled) => return Err(StorageError::Cancelled),
            Err(error) => {
                tracing::error!(%error, "healing has failed; the database is unchanged");
                let give_up = || {
                    remove_all(&copy)
                        .and_then(|()| fs::remove_file(&request))
                        .and_then(|()| sync())
                };
                give_up().map_err(StorageError::io("delete", &copy))?;
                return Ok(Some(match error {
                    StorageError::Rocks { source, .. } if is_no_space(&source) => {
                        Healing::OutOfSpace(method)
                    }
                    error => Healing::Failed(error.to_string()),
                }));
            }
        }
        fs::rename(&copy, &healed)
            .and_then(|()| sync())
            .map_err(StorageError::io("rename", &copy))?;
    }
    // The copy has sequence numbers and a MANIFEST of its own, and all of it is on disk.
    let fresh = mark::State {
        written: 0,
        synced: 0,
        clean: true,
        suspect: prior.is_dirty(boot),
        manifest: 0,
        ..*prior
    };
    *prior = Mark::begin(place.path(), fresh)?.state();
    let replace = || {
        // That of an unfinished healing stays instead.
        let original = place.path().join(ORIGINAL);
        if method == Method::Copy && place.db().exists() && !original.exists() {
            fs::rename(place.db(), original)?;
        }
        remove_all(&place.db())?;
        if request.exists() {
            fs::remove_file(&request)?;
        }
        sync()?;
        fs::rename(&healed, place.db())?;
        sync()
    };
    replace().map_err(StorageError::io("replace", place.db()))?;
    let cause = cause.to_owned();
    Ok(Some(Healing::Done { cause, has_gaps }))
}

fn families(
    options: &Options,
    cache: &Cache,
) -> [(&'static str, rocksdb::Options); FAMILIES.len()] {
    FAMILIES.map(|name| {
        let mut family = tune::family(name, options, cache);
        family.set_enable_blob_files(name == RECORDS);
        (name, family)
    })
}

fn copy_database(
    place: &DataDir,
    options: &Options,
    method: Method,
    cancel: &AtomicBool,
) -> Result<usize, StorageError> {
    let (cache, mut rocks) = (tune::cache(options), tune::database(options));
    let families = || families(options, &cache);
    let reading = tune::damaged_database(options);
    let old = DB::open_cf_with_opts_for_read_only(&reading, place.db(), families(), false);
    let old = old.map_err(StorageError::rocks("open the database", place.path()))?;
    let old = Database::new(old, place.path().to_owned());
    let placement = Placement::read(&old)?;
    // RocksDB refuses writes without a WAL otherwise.
    rocks.set_recycle_log_file_num(0);
    let path = place.path().join(COPY);
    let open = || DB::open_cf_with_opts(&rocks, &path, families());
    let new = open().or_else(|error| {
        tracing::warn!(%error, "cannot continue the interrupted copy; starting again");
        remove_all(&path).map_err(StorageError::io("delete", &path))?;
        open().map_err(StorageError::rocks("create a database", &path))
    })?;
    let new = Database::new(new, place.path().to_owned());
    let records = tune::family(RECORDS, options, &cache);
    Copier::new((&old, &new), &records, &placement, method, cancel)?.run()
}

fn remove_all(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
