//! Iterates over the keys with a prefix, in any bucket, and resumes from cursors that are numbers.
//!
//! A number cannot hold a key, so a cursor holds the high bits of the token of the first key that was not returned. In
//! token order that is a position. In byte order, any node finds the key by its token, and the node that issued the
//! cursor also remembers it. If neither works, the iteration starts again: it may repeat keys, but never skips one.
//! A page that runs out of time ends at the position reached, which need not be a key.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::client::{ClientError, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::message::Cursor;
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::wire::Blob;
use torc_ring::auth::Role;
use torc_ring::{BucketId, Token};

use super::scan::{EtagKind, LIMIT_MAX, ScanQuery};
use super::{Access, BulkError, KeyError, Keys, OpenBucket, Request, TokenScan};

/// Two more bits name the order. Cursors stay below 2^53, because JavaScript clients parse them as doubles.
const TOKEN_BITS: u32 = 51;
const BYTE_ORDER: u64 = 1;
const TOKEN_ORDER: u64 = 2;
const CURSORS_MAX: usize = 1_024;
/// Keys per step of a complete iteration.
const STEP_KEYS: usize = 1_000;

/// The keys of the cursors in byte order that this node issued last.
#[derive(Debug, Default)]
pub(super) struct RecentCursors(Mutex<VecDeque<(BucketId, u64, Bytes)>>);

/// An authorized iteration. It ends with an error when its token is revoked.
pub(crate) struct Walk<'a> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    prefix: Bytes,
    step_keys: usize,
    began: Instant,
    position: Position,
}

enum Position {
    Start,
    ByKey(Bytes),
    ByToken(Box<TokenScan>),
    End,
}

impl Keys {
    /// Starts an iteration over the keys with this prefix. A token's scope narrows a shorter prefix.
    pub(crate) fn walk<'a>(
        &'a self,
        request: Request<'a>,
        bucket: &'a OpenBucket,
        prefix: &[u8],
    ) -> Result<Walk<'a>, KeyError> {
        let token = request
            .caller
            .token()
            .filter(|_| request.caller.is_scoped());
        let scope = token.and_then(|it| it.prefix.as_deref().map(str::as_bytes));
        let prefix = scope.filter(|it| it.starts_with(prefix)).unwrap_or(prefix);
        bucket.authorize(request.caller, Access::Read, prefix)?;
        let is_possible = prefix.len() <= KEY_LEN_MAX;
        Ok(Walk {
            keys: self,
            request,
            bucket,
            prefix: Bytes::copy_from_slice(prefix),
            step_keys: STEP_KEYS,
            began: Instant::now(),
            position: if is_possible {
                Position::Start
            } else {
                Position::End
            },
        })
    }

    /// Deletes all keys of a bucket, one by one. Only for admins.
    pub(crate) async fn clear(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
    ) -> Result<(), BulkError> {
        request
            .caller
            .require(Role::Admin)
            .map_err(KeyError::from)?;
        let mut walk = self.walk(request, bucket, b"")?;
        let mut has_written = false;
        let cleared = async {
            while let Some(keys) = walk.next().await? {
                self.delete_each(request, bucket, &keys).await?;
                has_written |= !keys.is_empty();
            }
            Ok::<_, BulkError>(())
        };
        let cleared = cleared.await;
        cleared.map_err(|error| error.after_writes(has_written))
    }
}

impl Walk<'_> {
    /// Returns the next keys, possibly none; `None` at the end. Fails after `deadline_max`.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, BulkError> {
        let time_max = self.keys.settings().deadline_max;
        if self.began.elapsed() > time_max && !matches!(self.position, Position::End) {
            return Err(BulkError::TimedOut(time_max));
        }
        self.step().await
    }

    async fn step(&mut self) -> Result<Option<Vec<Bytes>>, BulkError> {
        let caller = self.request.caller.refreshed(self.keys);
        self.bucket.authorize(&caller, Access::Read, &self.prefix)?;
        let mut range = KeyRange::prefixed(self.prefix.clone());
        match &mut self.position {
            Position::End => return Ok(None),
            Position::ByToken(scan) => {
                let listed = scan.next(self.request.timeout).await?;
                return Ok(listed.map(|listed| listed.into_iter().map(|it| it.key).collect()));
            }
            Position::ByKey(key) => range.advance(key),
            Position::Start => {}
        }
        let op = ScanOp {
            range,
            limit: self.step_keys,
            bytes: None,
            values: false,
            r: None,
        };
        let etag = EtagKind::Version;
        let query = ScanQuery { op, etag };
        match self.keys.scan(self.request, self.bucket, &query).await {
            Ok(page) => {
                self.position = page.next.map_or(Position::End, Position::ByKey);
                Ok(Some(page.items.iter().map(|it| it.key().clone()).collect()))
            }
            Err(
                KeyError::NotOrdered(_)
                | KeyError::Failed {
                    error: ClientError::Indexing { .. },
                    ..
                },
            ) if matches!(self.position, Position::Start) => {
                self.position = Position::ByToken(Box::new(self.list_from(0)?));
                Ok(Some(Vec::new()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns about `count` keys from `cursor` on, and the next cursor. 0 is the start and the end.
    /// Where few keys match, a page ends early, even without keys, so an iteration can pass any number of others.
    pub(crate) async fn page(
        mut self,
        cursor: u64,
        count: usize,
    ) -> Result<(Vec<Bytes>, u64), BulkError> {
        let count = count.clamp(1, LIMIT_MAX - 1);
        self.step_keys = count + 1;
        if matches!(self.position, Position::Start) {
            self.position = self.position_of(cursor).await?;
        }
        let mut found = Vec::new();
        while let Some(keys) = self.step().await? {
            found.extend(keys);
            // A cursor that repeats the given one would never advance.
            let is_next = |at: &usize| self.cursor_of(&found[*at]) != cursor;
            if let Some(at) = (count..found.len()).find(is_next) {
                let next = self.cursor_of(&found[at]);
                self.remember(next, &found[at]);
                found.truncate(at);
                return Ok((found, next));
            }
            let Some(next) = self.overdue_cursor().filter(|next| *next != cursor) else {
                continue;
            };
            match &self.position {
                Position::ByKey(key) => self.remember(next, key),
                // The next page lists the keys from that token on.
                _ => found.retain(|key| self.cursor_of(key) < next),
            }
            return Ok((found, next));
        }
        Ok((found, 0))
    }

    /// Returns the cursor of the position reached, if the page has used up its time. In byte order it has longer,
    /// because only this node can resume from a position that is not a live key.
    fn overdue_cursor(&self) -> Option<u64> {
        let (settings, elapsed) = (self.keys.settings(), self.began.elapsed());
        match &self.position {
            Position::ByToken(scan) if elapsed >= settings.deadline => {
                scan.reached().map(|at| cursor_at(TOKEN_ORDER, at.token))
            }
            Position::ByKey(key) if elapsed >= settings.deadline_max => Some(self.cursor_of(key)),
            _ => None,
        }
    }

    fn remember(&self, cursor: u64, key: &[u8]) {
        let mut recent = self.keys.0.cursors.0.lock();
        recent.truncate(CURSORS_MAX - 1);
        recent.push_front((self.bucket.id(), cursor, Bytes::copy_from_slice(key)));
    }

    fn cursor_of(&self, key: &[u8]) -> u64 {
        let order = match self.position {
            Position::ByToken(_) => TOKEN_ORDER,
            _ => BYTE_ORDER,
        };
        cursor_at(order, self.bucket.token(key))
    }

    async fn position_of(&mut self, cursor: u64) -> Result<Position, KeyError> {
        match cursor >> TOKEN_BITS {
            TOKEN_ORDER => Ok(Position::ByToken(Box::new(self.list_from(cursor)?))),
            BYTE_ORDER if self.bucket.is_ordered() => {
                let key = self.key_of(cursor).await?;
                Ok(key.map_or(Position::Start, Position::ByKey))
            }
            _ => Ok(Position::Start),
        }
    }

    fn remembered_key_of(&self, cursor: u64) -> Option<Bytes> {
        let is_match = |(bucket, known, key): &&(BucketId, u64, Bytes)| {
            (*bucket, *known) == (self.bucket.id(), cursor) && key.starts_with(&self.prefix)
        };
        let recent = self.keys.0.cursors.0.lock();
        recent.iter().find(is_match).map(|(.., key)| key.clone())
    }

    async fn key_of(&mut self, cursor: u64) -> Result<Option<Bytes>, KeyError> {
        if let Some(key) = self.remembered_key_of(cursor) {
            return Ok(Some(key));
        }
        let listed = self.list_at(cursor, 8)?.next(self.request.timeout).await?;
        let keys = listed.into_iter().flatten().map(|listed| listed.key);
        Ok(keys.filter(|key| self.cursor_of(key) == cursor).min())
    }

    fn list_from(&self, cursor: u64) -> Result<TokenScan, KeyError> {
        self.list_at(cursor, self.step_keys)
    }

    fn list_at(&self, cursor: u64, limit: usize) -> Result<TokenScan, KeyError> {
        let after = Cursor {
            token: Token(cursor << (64 - TOKEN_BITS)),
            key: Blob(Bytes::new()),
        };
        let (bucket, prefix) = (self.bucket.clone(), self.prefix.clone());
        self.keys
            .list(self.request, bucket, prefix, None, Some(after), limit)
    }
}

fn cursor_at(order: u64, token: Token) -> u64 {
    (order << TOKEN_BITS) | (token.0 >> (64 - TOKEN_BITS))
}
