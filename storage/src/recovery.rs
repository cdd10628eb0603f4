//! Opens the database of an earlier run.
//!
//! Invariants:
//! - Nothing changes before the audit has passed, so a refused directory stays as it was.
//! - A start that is interrupted at any step leaves the next one to demand the same writes.

use rocksdb::{Cache, DB};

use crate::error::StorageError;
use crate::manifest::{self, TornTail};
use crate::mark::{self, Mark};
use crate::options::Options;
use crate::place::DataDir;
use crate::{audit, open};

/// What [`prepare`] leaves to do.
pub(crate) struct Prepared {
    /// The mark, if it must follow the MANIFEST while the database is opened.
    mark: Option<Mark>,
    has_unflushed: bool,
}

/// Repairs the database, and updates `prior`, the last run's mark, with what its audit has found.
pub(crate) fn prepare(
    place: &DataDir,
    report: audit::Report,
    prior: &mut mark::State,
    boot: [u8; 16],
) -> Result<Prepared, StorageError> {
    let left = prior.manifest;
    if left != 0 && manifest::number(place).is_some_and(|it| it != left) {
        let path = place.path().display();
        tracing::warn!(%path, "another program may have changed the database, so this node no longer trusts it");
        prior.suspect = true;
    }
    if prior.lost_power(boot) {
        // Opening deletes the WALs, and with them the evidence that the mark lacks. What survived a reboot is on disk.
        prior.synced = report.found;
        prior.written = prior.written.max(report.found);
        // A gap cannot always be told from lost data.
        prior.suspect |= report.has_gap;
    }
    let needs_mark = left != 0 || prior.lost_power(boot);
    let mark = needs_mark
        .then(|| Mark::begin(place.path(), *prior))
        .transpose()?;
    if let Some(tail) = report.torn_tail.filter(TornTail::needs_repair) {
        tail.repair()?;
    }
    if let Some(mark) = &mark {
        *prior = mark.state();
    }
    let has_unflushed = report.has_unflushed;
    Ok(Prepared {
        mark,
        has_unflushed,
    })
}

/// Audits, repairs and opens the database.
pub(crate) fn recover(
    place: &DataDir,
    options: &Options,
    rocks: &rocksdb::Options,
    cache: &Cache,
    prior: &mut mark::State,
    boot: [u8; 16],
) -> Result<DB, StorageError> {
    let Prepared {
        mark,
        has_unflushed,
    } = prepare(
        place,
        audit::check(place, options, *prior, boot)?,
        prior,
        boot,
    )?;
    let unused_files = |place: &DataDir| audit::unused_files(place, options, *prior, boot);
    let open = || open::database(place, options, rocks, cache, unused_files);
    let open_flushed = || {
        let db = open()?;
        if !has_unflushed {
            return Ok(db);
        }
        // Opening flushes each column family with its own edit, outside an atomic group. If the MANIFEST later lost
        // some of these edits, the others would still cover all sequence numbers. Opening again moves them into the
        // snapshot at the start of a new MANIFEST, which RocksDB accepts only as a whole.
        drop(db);
        open()
    };
    let Some(mark) = mark else {
        return open_flushed();
    };
    let opened = manifest::name_during(place, &mark, open_flushed);
    *prior = mark.state();
    opened
}
