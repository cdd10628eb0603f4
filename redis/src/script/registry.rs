//! The sources of a bucket's scripts, so that `EVALSHA` works on every node.
//!
//! They are in a hidden hash. Two hidden lists have their names, oldest first: one for `SCRIPT LOAD` and one for `EVAL`, so
//! that generated scripts do not displace loaded ones.

use bytes::Bytes;
use torc_protocol::register::Expiry;
use torc_protocol::types::hidden::PREFIX;

use crate::commands::list::End;
use crate::{Db, Error, Kind};

/// Maximum number of scripts in each list.
const SCRIPTS_MAX: u64 = 512;

fn key(name: &str) -> Bytes {
    [PREFIX, b"scripts", name.as_bytes()].concat().into()
}

/// Returns the keys that the functions of this module use. [`find`] and [`exists`] need only the first.
pub fn keys() -> [Bytes; 3] {
    ["", ".evaluated", ".loaded"].map(key)
}

/// Returns the source of a script.
///
/// # Errors
/// If the stored data is damaged.
pub fn find(db: &mut Db<'_>, sha: &str) -> Result<Option<Bytes>, Error> {
    Ok(db.open(&key(""), Kind::Hash)?.member(sha.as_bytes()))
}

/// Stores a script unless it is known, and drops the oldest beyond the limit.
///
/// # Errors
/// If the stored data is damaged.
pub fn add(db: &mut Db<'_>, sha: &str, source: &[u8], is_loaded: bool) -> Result<(), Error> {
    if find(db, sha)?.is_some() {
        return Ok(());
    }
    let [sources, evaluated, loaded] = keys();
    let names = if is_loaded { loaded } else { evaluated };
    let mut list = db.open(&names, Kind::List)?;
    list.push(End::Right, sha.to_owned().into());
    let dropped = list.pop(End::Left, list.len().saturating_sub(SCRIPTS_MAX));
    drop(list);
    let mut hash = db.open(&sources, Kind::Hash)?;
    hash.set_member(sha.as_bytes(), source);
    for sha in dropped {
        hash.remove_member(&sha);
    }
    drop(hash);
    for key in [sources, names] {
        db.set_expiry(&key, Expiry::At(0));
    }
    Ok(())
}

/// Returns whether there is any script.
pub fn exists(db: &Db<'_>) -> bool {
    db.get(&key("")).is_some()
}

/// Removes all scripts.
pub fn clear(db: &mut Db<'_>) {
    for key in keys() {
        db.delete(&key);
    }
}
