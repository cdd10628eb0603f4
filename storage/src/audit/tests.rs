//! Damage to the MANIFEST is either harmless, or refused with every file left as it was.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use torc_protocol::message::RecordKey;
use torc_protocol::store::{Found, Query, Write};
use torc_ring::Token;

use crate::manifest::HEADER;
use crate::mark::{self, Mark};
use crate::schema::RECORDS;
use crate::testing::{Writer, key, record};
use crate::{Opened, Options, StorageError, Store};

#[derive(Clone, Copy, Debug)]
enum Step {
    Put,
    Flush,
    Compact,
    Restart,
}
use Step::{Compact, Flush, Put, Restart};

const HISTORIES: [&[Step]; 4] = [
    &[Put],
    &[Put, Flush, Put, Flush, Put, Compact, Put, Flush, Put],
    &[Put, Flush, Put, Flush, Put, Flush, Put],
    &[Put, Restart, Put, Restart, Put],
];

/// File contents by path relative to the data directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The data directory of a killed process.
#[derive(Clone)]
struct Image {
    files: Files,
    puts: u64,
}

fn temporary() -> tempfile::TempDir {
    let in_memory = tempfile::tempdir_in("/dev/shm");
    in_memory.or_else(|_| tempfile::tempdir()).unwrap()
}

fn open(path: &Path) -> Result<(Store, Opened), StorageError> {
    let mut options = Options::new(path);
    (options.reserve, options.record_cache) = (0, 0);
    (options.write_buffer, options.block_cache) = (1 << 20, 1 << 20);
    Store::open(options)
}

fn numbered(number: u64) -> RecordKey {
    let token = Token(number);
    RecordKey { token, ..key() }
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
        let root = temporary();
        let (mut files, mut puts) = (Files::new(), 0);
        for run in history.split(|step| matches!(step, Restart)) {
            let (store, _) = open(root.path()).unwrap();
            let mut writer = Writer::new(&store);
            let (db, records) = (&store.inner().db, store.inner().family(RECORDS));
            for step in run {
                match step {
                    Put => {
                        puts += 1;
                        // The shared key makes SST files overlap, so that a compaction rewrites them.
                        let writes = [0, puts].map(|n| Write::merge(numbered(n), record(puts)));
                        writer.commit(writes.into()).unwrap();
                    }
                    Flush => db.flush_cf(records).unwrap(),
                    Compact => db.compact_range_cf(records, None::<&[u8]>, None::<&[u8]>),
                    Restart => unreachable!("runs are split there"),
                }
            }
            files = read_files(root.path());
        }
        Self { files, puts }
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

    fn oldest_wal(&self) -> PathBuf {
        let is_wal = |path: &&PathBuf| path.extension().is_some_and(|end| end == "log");
        self.files.keys().find(is_wal).unwrap().clone()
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
        let root = temporary();
        fs::create_dir(root.path().join("db")).unwrap();
        for (path, bytes) in &self.files {
            fs::write(root.path().join(path), bytes).unwrap();
        }
        let (store, opened) = match open(root.path()) {
            Ok(both) => both,
            Err(error) => {
                let untouched = read_files(root.path()) == self.files;
                assert!(untouched, "{case}: files changed before: {error}");
                return None;
            }
        };
        for number in 1..=self.puts {
            let found = store.query(&Query::Record(numbered(number)));
            assert_eq!(found, Ok(Found::Record(Some(record(number)))), "{case}");
        }
        Some(opened)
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
