//! Damage to the MANIFEST or a WAL is either harmless, or refused with every file left as it was.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use torc_protocol::message::RecordKey;
use torc_protocol::store::{Found, Query, StateKey, Write};
use torc_ring::{NodeId, Token};

use crate::mark::{self, Mark};
use crate::schema::RECORDS;
use crate::testing::{Writer, key, record};
use crate::{Durability, Opened, Options, StorageError, Store};

mod flips;
mod other_programs;
mod power_cuts;
#[allow(
    unreachable_pub,
    clippy::print_stdout,
    reason = "shared with the integration tests"
)]
#[path = "../../tests/common/rng.rs"]
mod rng;

/// Length of a MANIFEST record's header in bytes.
const HEADER: usize = 7;

#[derive(Clone, Copy, Debug)]
enum Step {
    Put,
    /// Like `Put`, and first stores a node state entry of this many bytes.
    PutWithState(u64),
    Flush,
    Compact,
    Restart,
    Close,
}
use Step::{Close, Compact, Flush, Put, PutWithState, Restart};

const HISTORIES: [&[Step]; 5] = [
    &[Put],
    &[Put, Flush, Put, Flush, Put, Compact, Put, Flush, Put],
    &[Put, Flush, Put, Flush, Put, Flush, Put],
    &[Put, Restart, Put, Restart, Put],
    &[PutWithState(10), Restart, Put],
];

/// File contents by path relative to the data directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The data directory of a killed process.
#[derive(Clone)]
struct Image {
    files: Files,
    puts: u64,
    /// The number and the length of each node state entry.
    states: Vec<(u64, u64)>,
    /// The mark before each step of the last run.
    marks: Vec<Vec<u8>>,
}

fn temporary() -> tempfile::TempDir {
    let in_memory = tempfile::tempdir_in("/dev/shm");
    in_memory.or_else(|_| tempfile::tempdir()).unwrap()
}

fn open(path: &Path) -> Result<(Store, Opened), StorageError> {
    open_with(path, Durability::Fsync)
}

fn open_with(path: &Path, durability: Durability) -> Result<(Store, Opened), StorageError> {
    let mut options = Options::new(path);
    options.durability = durability;
    (options.reserve, options.record_cache) = (0, 0);
    (options.write_buffer, options.block_cache) = (1 << 20, 1 << 20);
    Store::open(options)
}

fn numbered(number: u64) -> RecordKey {
    let token = Token(number);
    RecordKey { token, ..key() }
}

fn state(number: u64, len: u64) -> (StateKey, bytes::Bytes) {
    let value = rng::Rng::new(number).bytes(len);
    (StateKey::PeerBound(NodeId(number)), value.into())
}

fn read_files(root: &Path) -> Files {
    let entries = [root, &root.join("db")].map(|path| fs::read_dir(path).unwrap());
    let paths = entries.into_iter().flatten().map(|e| e.unwrap().path());
    // Skips directories, and obsolete files that RocksDB deletes meanwhile.
    let read = |path: PathBuf| Some((path.strip_prefix(root).ok()?.into(), fs::read(&path).ok()?));
    paths.filter_map(read).collect()
}

impl Image {
    fn after(history: &[Step]) -> Self {
        Self::under(Durability::Fsync, history)
    }

    fn under(durability: Durability, history: &[Step]) -> Self {
        let root = temporary();
        let (mut files, mut puts) = (Files::new(), 0);
        let (mut states, mut marks) = (Vec::new(), Vec::new());
        for run in history.split(|step| matches!(step, Restart)) {
            let (store, _) = open_with(root.path(), durability).unwrap();
            let mut writer = Writer::new(&store);
            let (db, records) = (&store.inner().db, store.inner().db.family(RECORDS));
            marks.clear();
            for step in run {
                marks.push(fs::read(store.inner().mark.path()).unwrap());
                match step {
                    Put | PutWithState(_) => {
                        puts += 1;
                        let mut writes = Vec::new();
                        if let PutWithState(len) = *step {
                            let (key, value) = state(puts, len);
                            writes.push(Write::StatePut { key, value });
                            states.push((puts, len));
                        }
                        // The shared key makes SST files overlap, so that a compaction rewrites them.
                        writes.extend([0, puts].map(|n| Write::merge(numbered(n), record(puts))));
                        writer.commit(writes).unwrap();
                    }
                    Flush => store.inner().db.flush_all().unwrap(),
                    Compact => db.compact_range_cf(records, None::<&[u8]>, None::<&[u8]>),
                    Close => store.clone().close().unwrap(),
                    Restart => unreachable!("runs are split there"),
                }
            }
            files = read_files(root.path());
        }
        Self {
            files,
            puts,
            states,
            marks,
        }
    }

    fn manifest(&mut self) -> &mut Vec<u8> {
        let current = String::from_utf8_lossy(&self.files[Path::new("db/CURRENT")]);
        let path = Path::new("db").join(current.trim_end());
        self.files.get_mut(&path).unwrap()
    }

    fn record_offsets(&mut self) -> Vec<usize> {
        let (bytes, mut offsets, mut at) = (self.manifest(), Vec::new(), 0);
        while at < bytes.len() {
            offsets.push(at);
            at += HEADER + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]));
        }
        assert!(offsets.len() >= 5 && at == bytes.len());
        offsets
    }

    /// Returns the paths of the WALs, oldest first.
    fn wals(&self) -> Vec<PathBuf> {
        let is_wal = |path: &&PathBuf| path.extension().is_some_and(|end| end == "log");
        self.files.keys().filter(is_wal).cloned().collect()
    }

    fn oldest_wal(&self) -> PathBuf {
        self.wals().remove(0)
    }

    fn newest_wal(&mut self) -> &mut Vec<u8> {
        let path = self.wals().pop().unwrap();
        self.files.get_mut(&path).unwrap()
    }

    /// Cuts the power when the mark was last synced before this step of the last run.
    fn rebooted_with_mark(mut self, step: usize) -> Self {
        let mark = self.marks[step].clone();
        self.files.insert(mark::FILE_NAME.into(), mark);
        self.rebooted()
    }

    /// Changes the mark's boot id, as a power cut does.
    fn rebooted(mut self) -> Self {
        let root = temporary();
        let bytes = self.files.get_mut(Path::new(mark::FILE_NAME)).unwrap();
        fs::write(root.path().join(mark::FILE_NAME), &bytes).unwrap();
        let mut state = Mark::read(root.path()).unwrap().unwrap();
        state.boot = [0xee; 16];
        *bytes = fs::read(Mark::begin(root.path(), state).unwrap().path()).unwrap();
        self
    }

    fn opens(&self, case: &str) -> bool {
        self.opened(case).is_some()
    }

    /// Returns `None` if the image is refused. Panics if it opens without a write, or is modified though refused.
    fn opened(&self, case: &str) -> Option<Opened> {
        self.open_in(self.directory().path(), case).ok()
    }

    fn directory(&self) -> tempfile::TempDir {
        let root = temporary();
        fs::create_dir(root.path().join("db")).unwrap();
        for (path, bytes) in &self.files {
            fs::write(root.path().join(path), bytes).unwrap();
        }
        root
    }

    /// Like `opened`, in a directory that was made from this image.
    fn open_in(&self, root: &Path, case: &str) -> Result<Opened, StorageError> {
        let before = (read_files(root), fs::read_dir(root).unwrap().count());
        let (store, opened) = open(root).inspect_err(|error| {
            let after = (read_files(root), fs::read_dir(root).unwrap().count());
            assert!(after == before, "{case}: files changed before: {error}");
        })?;
        for number in 1..=self.puts {
            let found = store.query(&Query::Record(numbered(number)));
            assert_eq!(found, Ok(Found::Record(Some(record(number)))), "{case}");
        }
        for (number, len) in &self.states {
            let (key, value) = state(*number, *len);
            assert!(store.state(key).unwrap() == Some(value), "{case}: {key:?}");
        }
        Ok(opened)
    }
}

#[test]
fn truncated_manifest_never_loses_writes() {
    for history in HISTORIES {
        let mut image = Image::after(history);
        assert!(image.opens("undamaged"), "{history:?}");
        for at in image.record_offsets().into_iter().rev() {
            image.manifest().truncate(at);
            image.opens(&format!("{history:?} cut at {at}"));
        }
    }
}

#[test]
fn a_flush_edit_torn_by_a_power_cut_opens() {
    // The flushed WAL waits to be recycled, so the files are those from before the edit was synced.
    let mut image = Image::after(&[Put, Flush, Put]).rebooted();
    let before = Image::after(&[Put]).manifest().len();
    assert!(before < image.manifest().len());
    for at in (before..image.manifest().len()).step_by(13).rev() {
        let mut with_hole = image.clone();
        with_hole.manifest()[before..at].fill(0);
        assert!(with_hole.opens("torn"), "zeros up to {at}");
        image.manifest()[at..].fill(0);
        assert!(image.opens("torn"), "zeros from {at}");
        image.manifest().truncate(at);
        assert!(image.opens("torn"), "cut at {at}");
    }
}

#[test]
fn a_damaged_manifest_is_not_repaired_at_the_cost_of_a_write() {
    // Restarting deletes the flushed WAL, so each edit that names an SST file is needed.
    let mut image = Image::after(&[Put, Restart, Put]).rebooted();
    let refused = image.record_offsets().into_iter().filter(|at| {
        let mut damaged = image.clone();
        damaged.manifest()[at + HEADER] ^= 1;
        !damaged.opens(&format!("record at {at}"))
    });
    assert!(refused.count() > 0);
}

#[test]
fn a_damaged_manifest_is_refused_without_a_power_cut() {
    let mut image = Image::after(&[Put, Flush, Put]);
    *image.manifest().last_mut().unwrap() ^= 1;
    assert!(!image.opens("last edit damaged"));
}

#[test]
fn a_power_cut_that_leaves_a_gap_after_the_synced_writes_opens() {
    // The second write was not synced and is lost. The third reached the next WAL before it was acknowledged.
    let mut synced = Image::after(&[Put]);
    let mut image = Image::after(&[Put, Put, Flush, Put]);
    image.manifest().truncate(synced.manifest().len());
    let wal = image.oldest_wal();
    let wal_len = synced.files[&wal].len();
    image.files.get_mut(&wal).unwrap().truncate(wal_len);
    image.puts = synced.puts;
    assert!(!image.clone().rebooted().opens("the lost write was synced"));

    let mark = PathBuf::from(mark::FILE_NAME);
    image
        .files
        .insert(mark.clone(), synced.files[&mark].clone());
    assert!(!image.opens("no power cut"));
    assert!(image.rebooted().opened("power cut").unwrap().dirty_boot);
    assert!(!synced.rebooted().opened("no gap").unwrap().dirty_boot);
}

#[test]
fn losing_the_older_of_two_live_wals_is_refused() {
    let mut image = Image::after(&[Put, Flush, Put]);
    let before = Image::after(&[Put]).manifest().len();
    image.manifest().truncate(before);
    assert!(image.opens("killed during a flush"));
    image.files.remove(&image.oldest_wal());
    assert!(!image.opens("older WAL lost"));
}

mod aside {
    use super::*;

    #[test]
    fn flipped_header_bit_never_loses_writes() {
        // The short form flips every eighth bit, starting one bit later in each record. So it damages every byte of
        // every header, and flips every bit in some header.
        let step = if crate::testing::is_long() { 1 } else { 8 };
        let mut records = 0;
        for history in HISTORIES {
            let mut image = Image::after(history);
            for at in image.record_offsets() {
                records += 1;
                for bit in (records % step..HEADER * 8).step_by(step) {
                    let mut damaged = image.clone();
                    damaged.manifest()[at + bit / 8] ^= 1 << (bit % 8);
                    damaged.opens(&format!("{history:?}, record at {at}, bit {bit}"));
                }
            }
        }
    }
}
