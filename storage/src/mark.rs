//! The mark: a file outside RocksDB that records the last written and the last synced sequence number.
//!
//! To RocksDB, a WAL that lost its tail or is corrupt in the middle looks like one whose last write was torn by
//! a crash: it opens and continues from there. The mark tells the two apart. It holds two sequence numbers,
//! `written` (in the page cache) and `synced` (on disk), and the machine's boot id:
//!
//! - Same boot: the page cache survived, so everything up to `written` must be present.
//! - Different boot: only everything up to `synced` must be present.
//!
//! The mark adds no fsync to a commit. After each group it is overwritten in place (64 bytes, in the page cache), which
//! survives a killed process, and it is synced every [`crate::maintenance::TICK`]. So any loss is detected after a
//! kill, and after a power cut any loss of data synced more than one tick earlier. Within that window only the WALs
//! themselves show a loss (`wal.rs`). Peers detect a rollback of the whole disk (protocol section 4).
//!
//! The mark also names RocksDB's MANIFEST. A program that opens the database for writing, such as `ldb repair`, begins a
//! new one, and may have dropped any file. Repair would not notice that, since it trusts journals and cursors.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::error::StorageError;

pub(crate) const FILE_NAME: &str = "MARK";

const MAGIC: [u8; 8] = *b"torcmark";
const FORM: u8 = 1;
const SLOT_LEN: usize = 64;
/// Distance between the two slots, which are written alternately. One torn sector cannot damage both.
const SLOT_DISTANCE: u64 = 4096;
const CLEAN: u8 = 1;
const SUSPECT: u8 = 2;
/// The bits of a MANIFEST's number that the mark keeps.
pub(crate) const MANIFEST_MASK: u64 = (1 << 40) - 1;

/// The contents of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct State {
    /// Rises with each write of the mark.
    pub(crate) counter: u64,
    /// Last sequence number written to the operating system.
    pub(crate) written: u64,
    /// Last sequence number synced to disk.
    pub(crate) synced: u64,
    /// The machine's boot id.
    pub(crate) boot: [u8; 16],
    /// Whether every group is fsynced before it is acknowledged.
    pub(crate) always_synced: bool,
    /// Whether the store was closed cleanly.
    pub(crate) clean: bool,
    /// Whether an earlier power cut or another program may have lost acknowledged records, and that is still unresolved.
    pub(crate) suspect: bool,
    /// The number of the MANIFEST that this node has left; 0 if that is unknown.
    pub(crate) manifest: u64,
}

impl State {
    /// The sequence number that recovery must reach, given the current boot id.
    pub(crate) fn expected(&self, boot: [u8; 16]) -> u64 {
        if self.lost_power(boot) {
            self.synced
        } else {
            self.written
        }
    }

    /// Whether the machine has rebooted without a clean close.
    pub(crate) fn lost_power(&self, boot: [u8; 16]) -> bool {
        !self.clean && self.boot != boot
    }

    /// Whether a power cut may have lost acknowledged records.
    pub(crate) fn is_dirty(&self, boot: [u8; 16]) -> bool {
        self.suspect || (self.lost_power(boot) && !self.always_synced)
    }

    fn encode(&self) -> [u8; SLOT_LEN] {
        let mut out = [0; SLOT_LEN];
        out[..8].copy_from_slice(&MAGIC);
        out[8] = FORM;
        out[9] = u8::from(self.always_synced);
        out[10] = if self.clean { CLEAN } else { 0 } | if self.suspect { SUSPECT } else { 0 };
        out[11..16].copy_from_slice(&self.manifest.to_be_bytes()[3..]);
        out[16..24].copy_from_slice(&self.counter.to_be_bytes());
        out[24..32].copy_from_slice(&self.written.to_be_bytes());
        out[32..40].copy_from_slice(&self.synced.to_be_bytes());
        out[40..56].copy_from_slice(&self.boot);
        let sum = xxh3_64(&out[..56]);
        out[56..].copy_from_slice(&sum.to_be_bytes());
        out
    }

    fn decode(slot: &[u8; SLOT_LEN]) -> Option<Self> {
        let number = |at: usize| slot[at..at + 8].try_into().map(u64::from_be_bytes).ok();
        if slot[..8] != MAGIC || slot[8] != FORM || number(56)? != xxh3_64(&slot[..56]) {
            return None;
        }
        Some(Self {
            counter: number(16)?,
            written: number(24)?,
            synced: number(32)?,
            boot: slot[40..56].try_into().ok()?,
            always_synced: slot[9] != 0,
            clean: slot[10] & CLEAN != 0,
            suspect: slot[10] & SUSPECT != 0,
            manifest: number(8)? & MANIFEST_MASK,
        })
    }
}

/// The open mark file.
pub(crate) struct Mark {
    file: Arc<File>,
    path: PathBuf,
    inner: Mutex<Inner>,
}

struct Inner {
    state: State,
    /// The highest `synced` value known to be durable in the mark file.
    on_disk: u64,
}

/// An update to the mark.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    /// Everything up to this sequence number is written to the operating system.
    Written(u64),
    /// Everything up to this sequence number is on disk.
    Synced(u64),
}

impl Mark {
    /// Reads the last run's mark; `None` if there is no mark file.
    pub(crate) fn read(directory: &Path) -> Result<Option<State>, StorageError> {
        let path = directory.join(FILE_NAME);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StorageError::io("open", path)(error)),
        };
        let slot = |number: u64| {
            let mut bytes = [0; SLOT_LEN];
            file.read_exact_at(&mut bytes, number * SLOT_DISTANCE)
                .ok()?;
            State::decode(&bytes)
        };
        match slot(0)
            .into_iter()
            .chain(slot(1))
            .max_by_key(|state| state.counter)
        {
            Some(state) => Ok(Some(state)),
            None => Err(StorageError::Damaged { path }),
        }
    }

    /// Writes `state` to both slots and syncs them. Called at startup, and when a directory is created.
    pub(crate) fn begin(directory: &Path, mut state: State) -> Result<Self, StorageError> {
        let path = directory.join(FILE_NAME);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(StorageError::io("create", &path))?;
        for _ in 0..2 {
            state.counter += 1;
            write_slot(&file, &state).map_err(StorageError::io("write", &path))?;
            file.sync_all().map_err(StorageError::io("sync", &path))?;
        }
        let inner = Mutex::new(Inner {
            state,
            on_disk: state.synced,
        });
        Ok(Self {
            file: Arc::new(file),
            path,
            inner,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn state(&self) -> State {
        self.inner.lock().state
    }

    /// Records progress, without an fsync. The sequence numbers never decrease.
    pub(crate) fn advance(&self, progress: Progress) -> std::io::Result<()> {
        let mut inner = self.inner.lock();
        let (written, synced) = match progress {
            Progress::Written(sequence) => (sequence, 0),
            Progress::Synced(sequence) => (sequence, sequence),
        };
        let mut state = inner.state;
        state.written = state.written.max(written);
        state.synced = state.synced.max(synced);
        if state == inner.state {
            return Ok(());
        }
        self.put(&mut inner, state)
    }

    /// Syncs the mark file if `synced` has changed since the last sync.
    pub(crate) fn sync(&self) -> std::io::Result<()> {
        let synced = {
            let inner = self.inner.lock();
            if inner.state.synced == inner.on_disk {
                return Ok(());
            }
            inner.state.synced
        };
        // Sync outside the lock, so that commits continue.
        self.file.sync_data()?;
        let mut inner = self.inner.lock();
        inner.on_disk = inner.on_disk.max(synced);
        Ok(())
    }

    /// Rewrites the mark unchanged and syncs it: a write that reaches the disk without syncing the WAL.
    pub(crate) fn probe(&self) -> std::io::Result<()> {
        let mut inner = self.inner.lock();
        let state = inner.state;
        self.put(&mut inner, state)?;
        drop(inner);
        self.file.sync_data()
    }

    /// Durably records the number of the MANIFEST, if it has changed.
    pub(crate) fn name_manifest(&self, manifest: u64) -> std::io::Result<()> {
        let mut inner = self.inner.lock();
        if inner.state.manifest == manifest {
            return Ok(());
        }
        let state = State {
            manifest,
            ..inner.state
        };
        self.put(&mut inner, state)?;
        drop(inner);
        self.file.sync_data()
    }

    /// Records a clean close. This is the last write, after everything is synced.
    pub(crate) fn finish(&self) -> std::io::Result<()> {
        let mut inner = self.inner.lock();
        let mut state = inner.state;
        state.synced = state.written;
        state.clean = true;
        self.put(&mut inner, state)?;
        self.file.sync_all()
    }

    /// Durably clears the `suspect` flag.
    pub(crate) fn settle(&self) -> std::io::Result<()> {
        let mut inner = self.inner.lock();
        let state = State {
            suspect: false,
            ..inner.state
        };
        self.put(&mut inner, state)?;
        self.file.sync_all()
    }

    fn put(&self, inner: &mut Inner, mut state: State) -> std::io::Result<()> {
        state.counter += 1;
        write_slot(&self.file, &state)?;
        inner.state = state;
        Ok(())
    }
}

fn write_slot(file: &File, state: &State) -> std::io::Result<()> {
    file.write_all_at(&state.encode(), (state.counter % 2) * SLOT_DISTANCE)
}

/// Returns the machine's boot id. If the kernel provides none, each call returns a different value, so that a
/// power cut is assumed rather than missed.
pub(crate) fn boot_id() -> [u8; 16] {
    let path = "/proc/sys/kernel/random/boot_id";
    match std::fs::read(path) {
        Ok(text) if text.len() >= 32 => xxh3_128(text.trim_ascii()).to_be_bytes(),
        other => {
            tracing::warn!(path, error = ?other.err(), "cannot read the machine's boot id; treating every restart as a power failure");
            let now = std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .unwrap_or_default();
            now.as_nanos().to_be_bytes()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> State {
        State {
            counter: 0,
            written: 10,
            synced: 7,
            boot: [1; 16],
            always_synced: false,
            clean: false,
            suspect: false,
            manifest: MANIFEST_MASK,
        }
    }

    #[test]
    fn mark_persists_and_never_decreases() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Mark::read(dir.path()).unwrap(), None);
        let mark = Mark::begin(dir.path(), sample()).unwrap();
        mark.advance(Progress::Written(12)).unwrap();
        mark.advance(Progress::Synced(11)).unwrap();
        mark.advance(Progress::Written(3)).unwrap();
        mark.sync().unwrap();
        let read = Mark::read(dir.path()).unwrap().unwrap();
        assert_eq!((read.written, read.synced, read.clean), (12, 11, false));
        mark.finish().unwrap();
        let read = Mark::read(dir.path()).unwrap().unwrap();
        assert_eq!((read.written, read.synced, read.clean), (12, 12, true));
        assert_eq!(read.manifest, MANIFEST_MASK);
    }

    #[test]
    fn mark_tolerates_one_torn_slot_but_not_two() {
        let dir = tempfile::tempdir().unwrap();
        let mark = Mark::begin(dir.path(), sample()).unwrap();
        mark.advance(Progress::Written(12)).unwrap();
        let newest = mark.state().counter % 2;
        mark.file
            .write_all_at(&[0xff; 8], newest * SLOT_DISTANCE + 20)
            .unwrap();
        assert_eq!(Mark::read(dir.path()).unwrap().unwrap().written, 10);
        mark.file
            .write_all_at(&[0xff; 8], (1 - newest) * SLOT_DISTANCE + 20)
            .unwrap();
        assert!(matches!(
            Mark::read(dir.path()),
            Err(StorageError::Damaged { .. })
        ));
    }

    #[test]
    fn expected_sequence_depends_on_boot_id() {
        let state = sample();
        assert_eq!(
            (state.expected([1; 16]), state.is_dirty([1; 16])),
            (10, false)
        );
        assert_eq!(
            (state.expected([2; 16]), state.is_dirty([2; 16])),
            (7, true)
        );
        let synced = State {
            always_synced: true,
            ..state
        };
        assert!(!synced.is_dirty([2; 16]));
        let clean = State {
            clean: true,
            ..state
        };
        assert_eq!(
            (clean.expected([2; 16]), clean.is_dirty([2; 16])),
            (10, false)
        );
        assert!(
            State {
                suspect: true,
                ..clean
            }
            .is_dirty([1; 16])
        );
    }
}
