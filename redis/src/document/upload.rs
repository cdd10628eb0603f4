//! Stores a collection of any size in parts, or edits a stored one.

use bytes::Bytes;
use torc_protocol::register::Expiry;
use torc_protocol::version::Digest;
use xxhash_rust::xxh3::xxh3_128;

use super::{Document, Edit};
use crate::collection::upload_prefix;
use crate::{Db, Error};

/// An upload is dropped after this many milliseconds without a part.
const UPLOAD_TTL_MS: u64 = 600_000;

/// One request of an upload, which builds a collection under a hidden key and then moves it to its own.
#[derive(Debug)]
pub struct Part {
    /// The key of the collection.
    pub key: Bytes,
    /// Chosen by the client, and the same in all parts.
    pub upload: String,
    /// The number of items in the earlier parts.
    pub offset: u64,
    /// The items.
    pub document: Document,
    /// Set in the last part.
    pub commit: Option<Commit>,
    /// With these, the items replace some of the stored collection's. The part must be the only one.
    pub edits: Option<Vec<Edit>>,
}

/// The end of an upload.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    /// That of the collection.
    pub expiry: Expiry,
    /// Whether an existing key stays as it is.
    pub if_absent: bool,
    /// The digest that the key's value must have.
    pub if_match: Option<Digest>,
}

impl Commit {
    fn allows(&self, db: &mut Db<'_>, key: &Bytes) -> bool {
        let exists = db.get(key).is_some();
        let matches = |digest| exists && !db.draft().has_changed(key, Some(digest), true);
        !(self.if_absent && exists) && self.if_match.is_none_or(matches)
    }
}

/// The result of a valid [`Part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uploaded {
    /// It has taken effect.
    Stored,
    /// The upload lacks earlier parts, for example because it has expired or ended.
    Lost,
    /// The condition of the [`Commit`] does not hold, and the upload is dropped.
    KeyExists,
}

impl Part {
    /// Returns the hidden key. Only a client that may write [`Self::key`] can reach it.
    pub fn staging_key(&self) -> Bytes {
        let hashes = [&self.key, self.upload.as_bytes()].map(|it| xxh3_128(it).to_be_bytes());
        [&upload_prefix(), hashes.as_flattened()].concat().into()
    }

    /// Adds the items, unless they were added already.
    ///
    /// # Errors
    /// If the document is invalid. The caller must undo the changes.
    pub fn apply(&self, db: &mut Db<'_>) -> Result<Uploaded, Error> {
        if let Some(edits) = &self.edits {
            return self.edit(db, edits);
        }
        let (staging, document) = (self.staging_key(), &self.document);
        match db
            .open(&staging, document.kind)
            .map(|open| open.item_count())?
        {
            len if len == self.offset => document.add_items(db, &staging)?,
            len if len.checked_sub(self.offset) == Some(document.items.len() as u64) => {}
            _ => return Ok(Uploaded::Lost),
        }
        let Some(commit) = self.commit else {
            db.set_expiry(&staging, Expiry::After(UPLOAD_TTL_MS));
            return Ok(Uploaded::Stored);
        };
        document.finish(db, &staging)?;
        if !commit.allows(db, &self.key) {
            db.delete(&staging);
            return Ok(Uploaded::KeyExists);
        }
        db.rename(&staging, &self.key);
        db.set_expiry(&self.key, commit.expiry);
        Ok(Uploaded::Stored)
    }

    fn edit(&self, db: &mut Db<'_>, edits: &[Edit]) -> Result<Uploaded, Error> {
        let commit = self
            .commit
            .filter(|it| it.if_match.is_some() && self.offset == 0);
        let commit = commit.ok_or(Error::fixed(
            "ERR `edits` needs `commit`, `if_match` and the `offset` 0",
        ))?;
        if !commit.allows(db, &self.key) {
            return Ok(Uploaded::KeyExists);
        }
        self.document.apply_edits(db, &self.key, edits)?;
        self.document.finish(db, &self.key)?;
        db.set_expiry(&self.key, commit.expiry);
        Ok(Uploaded::Stored)
    }
}
