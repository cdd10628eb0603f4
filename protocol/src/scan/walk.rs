//! Iterates over the keys with a prefix, in any bucket, and resumes from cursors that are numbers.
//!
//! A number cannot hold a key, so a cursor holds the high bits of the token of the first key that was not returned. In
//! token order that is a position. In byte order, any node finds the key by its token, and the node that issued the
//! cursor also remembers it. If neither works, the iteration starts again: it may repeat keys, but never skips one.
//! A page that runs out of time ends at the position reached, which need not be a key.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use torc_ring::{BucketId, Token};

use super::page::{LIMIT_MAX, Page};
use super::tokens::{TokenListing, cursor_before};
use crate::io::client::{ClientError, ListedKey, ScanOp};
use crate::io::shard::View;
use crate::types::key_range::KeyRange;
use crate::types::record::KEY_LEN_MAX;
use crate::types::time::Mono;
use crate::wire::message::Cursor;

/// Two more bits name the order. Cursors stay below 2^53, because JavaScript clients parse them as doubles.
const TOKEN_BITS: u32 = 51;
const BYTE_ORDER: u64 = 1;
const TOKEN_ORDER: u64 = 2;
const CURSORS_MAX: usize = 1_024;
/// Keys per step of a complete iteration.
const STEP_KEYS: usize = 1_000;
/// Keys to list when looking for the key of a cursor.
const RESOLVE_KEYS: usize = 8;

/// The keys of the cursors that a node issued last.
#[derive(Debug, Default)]
pub struct RecentCursors(VecDeque<(BucketId, u64, Bytes)>);

impl RecentCursors {
    /// Records the key at which `cursor` continues.
    pub fn insert(&mut self, bucket: BucketId, cursor: u64, key: &[u8]) {
        self.0.truncate(CURSORS_MAX - 1);
        self.0
            .push_front((bucket, cursor, Bytes::copy_from_slice(key)));
    }

    fn key_of(&self, bucket: BucketId, cursor: u64, prefix: &[u8]) -> Option<Bytes> {
        let is_match = |(of, known, key): &&(BucketId, u64, Bytes)| {
            (*of, *known) == (bucket, cursor) && key.starts_with(prefix)
        };
        self.0.iter().find(is_match).map(|(.., key)| key.clone())
    }
}

/// The time limits of a [`Walk`], counted from its start.
#[derive(Clone, Copy, Debug)]
pub struct WalkTimeouts {
    /// Ends a page in token order.
    pub token_page: Duration,
    /// Fails a complete iteration, and ends a page in byte order. Such a page has longer, because only the node that
    /// served it can resume from a position that is not a live key.
    pub max: Duration,
}

/// The source of the next keys of a [`Walk`].
#[derive(Debug, PartialEq, Eq)]
pub enum WalkStep {
    /// Assemble this page, and pass it to [`Walk::on_page`], or its failure to [`Walk::recovers_from`].
    Scan(ScanOp),
    /// Start a [`TokenListing`] of the walk's prefix, and continue as for [`Self::ContinueListing`].
    StartListing {
        /// The position to start from.
        after: Cursor,
        /// The listing's limit.
        limit: usize,
    },
    /// Run one step of the listing, and pass its keys to [`Walk::on_listed`].
    ContinueListing,
}

#[derive(Debug)]
enum Position {
    /// At the start of an ordered bucket.
    Start,
    /// In byte order, at the unknown key of this cursor.
    Unresolved(u64),
    ByKey(Bytes),
    ByToken {
        reached: Token,
        is_listing: bool,
    },
    End,
}

impl Position {
    fn by_token(cursor: u64) -> Self {
        Self::ByToken {
            reached: token_of(cursor),
            is_listing: false,
        }
    }
}

/// An iteration: in byte order if the bucket has a complete index, and in token order otherwise.
#[derive(Debug)]
pub struct Walk {
    view: Arc<View>,
    bucket: BucketId,
    prefix: Bytes,
    timeouts: WalkTimeouts,
    started: Mono,
    step_keys: usize,
    position: Position,
}

impl Walk {
    /// Starts an iteration over the keys with this prefix.
    pub fn new(
        view: Arc<View>,
        bucket: BucketId,
        prefix: Bytes,
        timeouts: WalkTimeouts,
        now: Mono,
    ) -> Self {
        let position = if prefix.len() > KEY_LEN_MAX {
            Position::End
        } else if view.config.is_ordered(bucket) {
            Position::Start
        } else {
            Position::by_token(0)
        };
        Self {
            view,
            bucket,
            prefix,
            timeouts,
            started: now,
            step_keys: STEP_KEYS,
            position,
        }
    }

    /// Returns the prefix of the keys.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// Returns the number of keys that each step asks for.
    pub fn step_keys(&self) -> usize {
        self.step_keys
    }

    /// Returns the position reached, for [`Self::resume`]; `None` at the start and at the end.
    pub fn position(&self) -> Option<Bytes> {
        let (order, position) = match &self.position {
            Position::ByKey(key) => (BYTE_ORDER, &key[..]),
            Position::ByToken { reached, .. } => (TOKEN_ORDER, &reached.0.to_be_bytes()[..]),
            Position::Start | Position::Unresolved(_) | Position::End => return None,
        };
        Some([&[order as u8], position].concat().into())
    }

    /// Moves a new iteration to the [position](Self::position) of an earlier one with the same prefix. It may repeat
    /// keys, and stays at the start if the position needs an index that the bucket no longer has.
    pub fn resume(&mut self, position: &[u8]) {
        let Some((&order, rest)) = position.split_first() else {
            return;
        };
        self.position = match (u64::from(order), &self.position, rest.try_into()) {
            (BYTE_ORDER, Position::Start, _) => Position::ByKey(Bytes::copy_from_slice(rest)),
            (TOKEN_ORDER, Position::Start | Position::ByToken { .. }, Ok(token)) => {
                Position::ByToken {
                    reached: Token(u64::from_be_bytes(token)),
                    is_listing: false,
                }
            }
            _ => return,
        };
    }

    /// Returns whether a complete iteration must fail for lack of time.
    pub fn has_timed_out(&self, now: Mono) -> bool {
        self.elapsed(now) > self.timeouts.max && !matches!(self.position, Position::End)
    }

    /// Returns the next step; `None` at the end.
    pub fn step(&self) -> Option<WalkStep> {
        let start_listing = |token, limit| {
            let after = cursor_before(token);
            Some(WalkStep::StartListing { after, limit })
        };
        let mut range = KeyRange::prefixed(self.prefix.clone());
        match &self.position {
            Position::Start => {}
            Position::ByKey(key) => range.advance(key),
            Position::Unresolved(cursor) => return start_listing(token_of(*cursor), RESOLVE_KEYS),
            Position::ByToken {
                reached,
                is_listing: false,
            } => return start_listing(*reached, self.step_keys),
            Position::ByToken { .. } => return Some(WalkStep::ContinueListing),
            Position::End => return None,
        }
        Some(WalkStep::Scan(ScanOp {
            range,
            limit: self.step_keys,
            bytes: None,
            values: false,
            r: None,
        }))
    }

    /// Takes the result of [`WalkStep::Scan`], and returns the next keys.
    pub fn on_page(&mut self, page: &Page) -> Vec<Bytes> {
        self.position = page.next.clone().map_or(Position::End, Position::ByKey);
        page.items.iter().map(|item| item.key().clone()).collect()
    }

    /// Takes the failure of [`WalkStep::Scan`]. Returns whether the iteration continues, in token order.
    pub fn recovers_from(&mut self, error: ClientError) -> bool {
        let recovers = matches!(error, ClientError::Indexing { .. })
            && matches!(self.position, Position::Start);
        if recovers {
            self.position = Position::by_token(0);
        }
        recovers
    }

    /// Takes the keys of a step of `listing`, or `None` after its last. Returns the next keys, possibly none; `None`
    /// at the end.
    pub fn on_listed(
        &mut self,
        listing: &TokenListing,
        listed: Option<Vec<ListedKey>>,
    ) -> Option<Vec<Bytes>> {
        let keys = listed.map(|listed| listed.into_iter().map(|it| it.key));
        if let Position::Unresolved(cursor) = self.position {
            let keys = keys.into_iter().flatten();
            let key = keys.filter(|key| self.cursor_of(key) == cursor).min();
            self.position = key.map_or(Position::Start, Position::ByKey);
            return Some(Vec::new());
        }
        self.position = Position::ByToken {
            reached: listing.reached().map_or(Token(0), |at| at.token),
            is_listing: true,
        };
        keys.map(Iterator::collect)
    }

    /// Moves a new iteration to `cursor`, for a page of about `count` keys. The cursor 0 is the start.
    pub fn start_page(&mut self, cursor: u64, count: usize, recent: &RecentCursors) -> WalkPage {
        let count = count.clamp(1, LIMIT_MAX - 1);
        self.step_keys = count + 1;
        match (cursor >> TOKEN_BITS, &self.position) {
            (TOKEN_ORDER, Position::Start | Position::ByToken { .. }) => {
                self.position = Position::by_token(cursor);
            }
            (BYTE_ORDER, Position::Start) => {
                let key = recent.key_of(self.bucket, cursor, &self.prefix);
                self.position = key.map_or(Position::Unresolved(cursor), Position::ByKey);
            }
            _ => {}
        }
        WalkPage {
            cursor,
            count,
            keys: Vec::new(),
        }
    }

    /// Returns the cursor of the position reached, if a page has used up its time.
    fn overdue_cursor(&self, now: Mono) -> Option<u64> {
        let elapsed = self.elapsed(now);
        match &self.position {
            Position::ByToken { reached, .. } if elapsed >= self.timeouts.token_page => {
                Some(cursor_at(TOKEN_ORDER, *reached))
            }
            Position::ByKey(key) if elapsed >= self.timeouts.max => Some(self.cursor_of(key)),
            _ => None,
        }
    }

    fn elapsed(&self, now: Mono) -> Duration {
        Duration::from_micros(now.since(self.started))
    }

    fn cursor_of(&self, key: &[u8]) -> u64 {
        let order = match self.position {
            Position::ByToken { .. } => TOKEN_ORDER,
            _ => BYTE_ORDER,
        };
        cursor_at(order, self.view.ring.token(self.bucket, key))
    }
}

/// Collects the steps of a [`Walk`] into one page.
///
/// Where few keys match, a page ends early, even without keys, so an iteration can pass any number of other keys.
#[derive(Debug)]
pub struct WalkPage {
    cursor: u64,
    count: usize,
    keys: Vec<Bytes>,
}

impl WalkPage {
    /// Returns whether the page could end here with a new cursor. If so, a step that runs out of time may be dropped,
    /// and reported as having found no keys.
    pub fn has_advanced(&self, walk: &Walk) -> bool {
        let cursor = walk.overdue_cursor(Mono(u64::MAX));
        cursor.is_some_and(|it| it != self.cursor)
    }

    /// Takes the next keys of `walk`, or `None` at its end. Returns the page and the next cursor, which is 0 at the
    /// end, or `None` if another step follows. `remember` must pass its arguments to [`RecentCursors::insert`].
    pub fn on_step(
        &mut self,
        walk: &Walk,
        keys: Option<Vec<Bytes>>,
        remember: impl FnOnce(BucketId, u64, &[u8]),
        now: Mono,
    ) -> Option<(Vec<Bytes>, u64)> {
        let Some(keys) = keys else {
            return Some((std::mem::take(&mut self.keys), 0));
        };
        self.keys.extend(keys);
        // A cursor that repeats the given one would never advance.
        let is_next = |at: &usize| walk.cursor_of(&self.keys[*at]) != self.cursor;
        if let Some(at) = (self.count..self.keys.len()).find(is_next) {
            let next = walk.cursor_of(&self.keys[at]);
            remember(walk.bucket, next, &self.keys[at]);
            self.keys.truncate(at);
            return Some((std::mem::take(&mut self.keys), next));
        }
        let next = walk.overdue_cursor(now).filter(|it| *it != self.cursor)?;
        match &walk.position {
            Position::ByKey(key) => remember(walk.bucket, next, key),
            // The next page lists the keys from that token on.
            _ => self.keys.retain(|key| walk.cursor_of(key) < next),
        }
        Some((std::mem::take(&mut self.keys), next))
    }
}

fn cursor_at(order: u64, token: Token) -> u64 {
    (order << TOKEN_BITS) | (token.0 >> (64 - TOKEN_BITS))
}

/// Returns the lowest token that has this cursor.
fn token_of(cursor: u64) -> Token {
    Token(cursor << (64 - TOKEN_BITS))
}
