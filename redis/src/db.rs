//! The state on which commands run: a draft, the collections that are open in it, and the limits of one run.

mod open;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::io::program::{Draft, DraftError, Entry, KeyUse, Need};
use torc_protocol::register::Expiry;
use torc_protocol::rng::Rng;
use torc_protocol::transaction::InvalidTransaction;

pub(crate) use self::open::Open;
use crate::collection::{Collection, Kind, anchor_key};
use crate::{Error, PageSizes, Protocol};

/// The services of the node that runs a command. None of them waits.
pub trait Host: Sync {
    /// Checks the caller's permission for a key that a command finds only while it runs.
    ///
    /// # Errors
    /// If the key is invalid or not allowed.
    fn authorize(&self, key: &[u8], writes: bool) -> Result<(), Error>;
    /// Checks that the caller may publish to a channel, and returns the number of its subscribers if that is known.
    ///
    /// # Errors
    /// If the channel is not allowed.
    fn subscribers(&self, channel: &Bytes) -> Result<Option<u64>, Error>;
    /// Returns the keys that matched a pattern before the run, if they were listed.
    fn listed_keys(&self, pattern: &[u8]) -> Option<&[Bytes]>;
    /// Returns the page with this key, if the version with this hash is cached.
    fn cached_page(&self, key: &Bytes, hash: u64) -> Option<Bytes>;
    /// Offers a page to the cache. It need not have been committed.
    fn cache_page(&self, key: Bytes, hash: u64, page: &Bytes);
    /// Checks that streams may have consumer groups.
    ///
    /// # Errors
    /// If the cluster's version lacks their format.
    fn require_groups(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// The limits of one run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum length of a field, member, element or stream entry, in bytes.
    pub element_bytes: usize,
    /// Maximum memory for the pages and the entries that it reads, in bytes.
    pub data_bytes: usize,
    /// Maximum time for all its scripts.
    pub script_time: Duration,
    /// Maximum memory of a script, in bytes.
    pub script_bytes: usize,
}

/// The circumstances of one run.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The node.
    pub host: &'a dyn Host,
    /// The limits.
    pub limits: Limits,
    /// The sizes of new pages.
    pub sizes: PageSizes,
    /// The protocol for which replies are shaped.
    pub protocol: Protocol,
    /// The number of the selected database.
    pub database: usize,
    /// Whether its program has declared a write.
    pub may_write: bool,
    /// Random bits, which must differ in every run. They name new pages.
    pub random: u128,
    /// The seed of random choices. It must be the same in all runs of a request, or each could need another key or page.
    pub seed: u64,
}

/// The reason that a run has no effect.
#[derive(Clone, Debug)]
pub enum Stop {
    /// A value is too large.
    Draft(DraftError),
    /// It exceeds [`Limits::data_bytes`].
    TooMuchData,
    /// It exceeds one of its [`ProgramLimits`](torc_protocol::io::program::ProgramLimits).
    TooLarge(InvalidTransaction),
    /// It exceeds [`Limits::script_time`].
    ScriptTime,
    /// It exceeds [`Limits::script_bytes`].
    ScriptMemory,
    /// A page of the collection with this key has changed since its head was read, or is lost.
    Stale(Bytes),
    /// It writes this key, although [`Context::may_write`] is false.
    NeedsWrite(Bytes),
    /// It needs the number of subscribers of these channels.
    NeedsSubscribers(Vec<Bytes>),
    /// It needs the keys that match this pattern.
    NeedsListing(Bytes),
    /// It has lacked a key or a page, and so its result does not matter.
    Incomplete,
    /// It is not allowed, or exceeds another limit.
    Refused(Error),
}

/// A blocking command that has found nothing.
#[derive(Clone, Debug)]
pub struct Blocked {
    /// The keys to wait for.
    pub keys: Vec<Bytes>,
    /// The type that one of them must get.
    pub kind: Kind,
    /// `None` to wait forever.
    pub timeout: Option<Duration>,
    /// The arguments with which to repeat the command.
    pub args: Vec<Bytes>,
}

/// The results of a run besides its writes and its reply.
#[derive(Debug, Default)]
pub struct Effects {
    /// The channels and messages to publish after the commit.
    pub published: Vec<(Bytes, Bytes)>,
    /// Set by the last blocking command that has found nothing.
    pub blocked: Option<Blocked>,
    /// The bytes that were added to collections, less those that were removed.
    pub growth: i64,
    /// The memory that counts against [`Limits::data_bytes`].
    pub data_bytes: usize,
}

/// The keys of one database during one run.
pub struct Db<'a> {
    draft: &'a mut Draft,
    pub(crate) context: Context<'a>,
    /// The decoded collections. The draft has their types and expiries, but may have outdated heads.
    open: BTreeMap<Bytes, Collection>,
    /// The number of ranges that it has read from each collection with pages, since one last lacked a page.
    ranges_read: BTreeMap<Bytes, u64>,
    pub(crate) effects: Effects,
    pub(crate) random: Rng,
    /// The number of generations that it has begun.
    generations: u128,
    pub(crate) script_time: Duration,
    /// The reply of `TIME`, in milliseconds since 1970. A [`Clock`](crate::Clock) may set it back.
    pub(crate) time_ms: u64,
    pub(crate) has_read_time: bool,
    /// Whether it has removed a key, or an item of a collection.
    has_removed: bool,
    stop: Option<Stop>,
    unknown_channels: Vec<Bytes>,
    /// The keys that it may have created, for `KEYS` in a script.
    pub(crate) written: BTreeSet<Bytes>,
}

impl<'a> Db<'a> {
    /// Runs `function`, and writes the collections that it has changed to the draft.
    ///
    /// # Errors
    /// The caller must then undo the draft's changes.
    pub fn run<T>(
        draft: &'a mut Draft,
        context: Context<'a>,
        function: impl FnOnce(&mut Self) -> T,
    ) -> Result<(T, Effects), Stop> {
        let mut db = Self {
            time_ms: draft.now_ms(),
            has_read_time: false,
            draft,
            context,
            open: BTreeMap::new(),
            ranges_read: BTreeMap::new(),
            effects: Effects::default(),
            random: Rng::new(context.seed),
            generations: 0,
            script_time: Duration::ZERO,
            has_removed: false,
            stop: None,
            unknown_channels: Vec::new(),
            written: BTreeSet::new(),
        };
        let output = function(&mut db);
        while db.stop.is_none()
            && let Some((key, collection)) = db.open.pop_first()
        {
            db.write_back(&key, collection);
        }
        if db.has_removed && db.effects.growth <= 0 && !db.draft.has_grown(open::NUMBER_BYTES) {
            db.draft.declare_shrinking();
        }
        match db.stop {
            Some(stop) => Err(stop),
            None if db.unknown_channels.is_empty() => Ok((output, db.effects)),
            None => Err(Stop::NeedsSubscribers(db.unknown_channels)),
        }
    }

    /// Returns the draft, in which the heads of changed collections are outdated.
    pub fn draft(&mut self) -> &mut Draft {
        self.draft
    }

    /// Returns the time that its scripts have taken so far.
    pub fn script_time(&self) -> Duration {
        self.script_time
    }

    /// Returns whether the run will have no effect, so that further commands are useless.
    pub fn has_stopped(&self) -> bool {
        self.stop.is_some()
    }

    /// Makes the run fail, unless it has already.
    pub fn stop(&mut self, stop: Stop) {
        self.stop.get_or_insert(stop);
    }

    /// Counts memory against the limit, and returns whether the run goes on.
    pub(crate) fn charge(&mut self, bytes: usize) -> bool {
        self.effects.data_bytes = self.effects.data_bytes.saturating_add(bytes);
        if self.effects.data_bytes > self.context.limits.data_bytes {
            self.stop(Stop::TooMuchData);
        }
        !self.has_stopped()
    }

    /// Authorizes a key that the program may not have declared, and asks for it to be read.
    pub(crate) fn declare(&mut self, key: &Bytes, key_use: KeyUse) {
        match self.context.host.authorize(key, key_use.writes) {
            // Scripts pass it for a key that they do not need.
            Err(_) if key.is_empty() && !key_use.writes => {}
            Err(error) => self.stop(Stop::Refused(error)),
            Ok(()) if key_use.writes && !self.context.may_write => {
                self.stop(Stop::NeedsWrite(key.clone()));
            }
            Ok(()) => {
                self.written.extend(key_use.writes.then(|| key.clone()));
                self.draft.require(key, key_use);
            }
        }
    }

    /// Reads a key that a command has computed.
    pub(crate) fn declare_read(&mut self, key: &Bytes) {
        let (need, writes) = (Need::Value, false);
        self.declare(key, KeyUse { need, writes });
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.draft.now_ms()
    }

    pub(crate) fn read_time_ms(&mut self) -> u64 {
        self.has_read_time = true;
        // A key that is read later may have expired since this time.
        self.draft.require_rerun();
        self.time_ms
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.draft.get(key)
    }

    /// Returns the value of a string.
    pub(crate) fn string(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.get(key) {
            Some(entry) if entry.is_head() => Err(Error::WRONG_TYPE),
            entry => Ok(entry.map(|entry| entry.value.clone())),
        }
    }

    /// Replaces a key of any type by a string.
    pub(crate) fn put(&mut self, key: &Bytes, value: Bytes, expiry: Expiry) {
        self.open.remove(key);
        if let Err(error) = self.draft.put(key, value, expiry) {
            self.stop(Stop::Draft(error));
        }
    }

    /// Changes a string, and keeps its expiry and content type. A new key gets `content_type`.
    pub(crate) fn update(&mut self, key: &Bytes, value: Bytes, content_type: &'static str) {
        if let Err(error) = self.draft.update(key, value, content_type) {
            self.stop(Stop::Draft(error));
        }
    }

    pub(crate) fn set_expiry(&mut self, key: &Bytes, expiry: Expiry) {
        self.draft.set_expiry(key, expiry);
        if self.get(key).is_none() {
            self.open.remove(key);
        }
    }

    /// Deletes a key, and returns whether it existed. The pages of a collection are freed later.
    pub(crate) fn delete(&mut self, key: &Bytes) -> bool {
        self.open.remove(key);
        let existed = self.draft.delete(key).is_some();
        self.has_removed |= existed;
        existed
    }

    /// Moves a key whose value was read.
    pub(crate) fn rename(&mut self, from: &Bytes, to: &Bytes) {
        self.open.remove(to);
        if let Some(collection) = self.open.remove(from) {
            self.write_back(from, collection);
        }
        self.draft.rename(from, to);
        if let Some(generation) = self.get(to).and_then(Entry::generation) {
            self.draft
                .put_page(&anchor_key(generation), Some(to.clone()));
        }
    }

    /// Copies a key whose value was read. A collection gets its own pages.
    pub(crate) fn copy(&mut self, from: &Bytes, to: &Bytes) -> Result<(), Error> {
        let Some(kind) = self.get(from).and_then(Kind::of) else {
            self.open.remove(to);
            self.draft.copy(from, to);
            return Ok(());
        };
        let mut source = self.open(from, kind)?;
        let (counters, entries) = (source.counters(), source.range(0..u64::MAX));
        drop(source);
        self.draft.copy(from, to);
        self.open.insert(to.clone(), Collection::new(kind));
        let mut target = self.open(to, kind)?;
        target.set_counters(counters);
        for (key, value) in entries {
            target.insert(key, value);
        }
        Ok(())
    }

    /// Queues a message for after the commit, and returns the number of its subscribers.
    pub(crate) fn publish(&mut self, channel: &Bytes, message: &Bytes) -> u64 {
        self.charge(channel.len() + message.len() + 2 * size_of::<Bytes>());
        self.check_element(channel.len().max(message.len()));
        self.effects
            .published
            .push((channel.clone(), message.clone()));
        match self.context.host.subscribers(channel) {
            Ok(Some(count)) => return count,
            Ok(None) => self.unknown_channels.push(channel.clone()),
            Err(error) => self.stop(Stop::Refused(error)),
        }
        0
    }

    /// Stops the run if an element of this length exceeds the limit, and returns whether it goes on.
    pub(crate) fn check_element(&mut self, len: usize) -> bool {
        let limit = self.context.limits.element_bytes;
        if len > limit {
            self.stop(Stop::Draft(DraftError::ValueTooLarge(limit)));
        }
        !self.has_stopped()
    }
}

/// A host that allows everything, and has no cache.
struct Detached;

impl Context<'_> {
    /// A context without a node and without limits, in which collections get no pages.
    pub const DETACHED: Self = Self {
        host: &Detached,
        limits: Limits {
            element_bytes: usize::MAX,
            data_bytes: usize::MAX,
            script_time: Duration::ZERO,
            script_bytes: 0,
        },
        sizes: PageSizes::UNLIMITED,
        protocol: Protocol::Resp2,
        database: 0,
        may_write: true,
        random: 0,
        seed: 0,
    };
}

impl Host for Detached {
    fn authorize(&self, _: &[u8], _: bool) -> Result<(), Error> {
        Ok(())
    }

    fn subscribers(&self, _: &Bytes) -> Result<Option<u64>, Error> {
        Ok(Some(0))
    }

    fn listed_keys(&self, _: &[u8]) -> Option<&[Bytes]> {
        Some(&[])
    }

    fn cached_page(&self, _: &Bytes, _: u64) -> Option<Bytes> {
        None
    }

    fn cache_page(&self, _: Bytes, _: u64, _: &Bytes) {}
}
