//! What keeps the owners of a partition equal: sessions with other owners, the schedule that begins them,
//! and the coverage that a ring change demands.
//!
//! Invariants: what a session receives is fsynced before it counts, and what a transfer receives before the
//! whole of it counts; sessions are of one ring version and
//! begin only when this node has durably applied it and drained older ones; every record goes through the
//! same merge as any other write.
//! Source: Dynamo (2007), section 4.7.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{BucketId, NodeId, PartitionId, RingVersion};

use crate::io::shard::{Event, Output, View};
use crate::io::store::{CommitId, Found, ReadId, StateKey, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::core::{Core, Timer};
use crate::shard::gc::{Over, Wanted};
use crate::shard::repair::antientropy::Schedule;
use crate::shard::repair::transfer::{Coverage, Young};
use crate::shard::replica::Replica;
use crate::shard::trees::{self, Refresher};
use crate::types::hlc::Hlc;
use crate::types::time::Mono;
use crate::types::version::Digest;
use crate::wire::message::{OpId, RecordKey};
use crate::wire::sync::{SyncAnswer, SyncAsk, SyncBody, SyncMessage, SyncRefusal};

mod antientropy;
mod budgets;
mod bulk;
mod diff;
mod receive;
mod serve;
mod session;
mod transfer;

use self::budgets::Budgets;
use self::receive::is_key;
pub(crate) use self::serve::is_merged;
use self::serve::{Question, Waiter};
pub(crate) use self::session::Purpose;
use self::session::Session;
pub(crate) use self::session::{FULL, Flow, HIGHER_FLOOR};

/// Sessions of anti-entropy at a time.
const COMPARES_MAX: usize = 4;
/// Sessions of a ring change at a time.
const COVERS_MAX: usize = 8;
/// Sessions for floors at a time.
const FLOORS_MAX: usize = 4;
/// Bytes of trees in one commit when the node stops.
const SAVE_BYTES: usize = 1 << 20;

/// The shard's side of anti-entropy and transfer.
#[derive(Debug)]
pub(crate) struct Repair {
    shared: Shared,
    sessions: BTreeMap<OpId, Session>,
    waiters: Vec<Waiter>,
    schedule: Schedule,
    coverage: Option<Coverage>,
    young: Young,
    /// Ring version for which schedule and coverage were made.
    ring: RingVersion,
    pumping: Option<Mono>,
    saving: Saving,
    /// Sessions for floors that may be held only later.
    nothing: BTreeSet<trees::TreeId>,
}

/// Writing the trees down for the next start.
#[derive(Debug, Default)]
enum Saving {
    #[default]
    No,
    /// As soon as no write is on its way.
    Wanted,
    Writing(BTreeSet<CommitId>),
    Done,
}

/// What sessions have in common.
#[derive(Debug)]
pub(crate) struct Shared {
    refresher: Refresher,
    reads: BTreeMap<ReadId, Reader>,
    commits: BTreeMap<CommitId, Storing>,
    budgets: Budgets,
}

/// Who waits for the disk.
#[derive(Debug)]
enum Reader {
    /// A session, for a page of this side's digests.
    Ours(OpId),
    /// A session, for records that it wants to push.
    Push(OpId),
    /// Another node.
    Answer(Asker),
}

/// Another node that asked something.
#[derive(Clone, Debug)]
struct Asker {
    node: NodeId,
    session: OpId,
    number: u32,
    ring: RingVersion,
    partition: PartitionId,
    /// The bucket that was asked about, if it was one.
    bucket: Option<BucketId>,
    deadline: Mono,
    /// Bytes that the answer was reckoned to cost.
    reckoned: u64,
    /// This side's floor when the disk was asked.
    floor: Hlc,
}

/// Records on their way to disk.
#[derive(Debug)]
struct Storing {
    ring: RingVersion,
    from: NodeId,
    keys: Vec<(RecordKey, Digest)>,
    bytes: u64,
    transfer: bool,
    then: Then,
}

/// What follows when records are stored.
#[derive(Debug)]
enum Then {
    Answer(Asker),
    Session(OpId),
    /// The same, for one that takes all records of a copy: none comes twice.
    Filling(OpId),
}

/// What a session works with.
pub(crate) struct Cx<'a> {
    core: &'a mut Core,
    shared: &'a mut Shared,
    /// Copies that are still being brought over.
    covering: &'a BTreeSet<trees::TreeId>,
}

/// The context, without borrowing the sessions.
macro_rules! cx {
    ($self:ident, $core:ident) => {
        &mut Cx {
            core: $core,
            shared: &mut $self.shared,
            covering: $self
                .coverage
                .as_ref()
                .map_or(&$self.nothing, Coverage::open),
        }
    };
}

impl Repair {
    pub(crate) fn new(core: &Core) -> Self {
        let settings = &core.settings;
        Self {
            shared: Shared {
                refresher: Refresher::default(),
                reads: BTreeMap::new(),
                commits: BTreeMap::new(),
                budgets: Budgets::new(settings.repair_rate, settings.transfer_rate),
            },
            sessions: BTreeMap::new(),
            waiters: Vec::new(),
            schedule: Schedule::new(core),
            coverage: None,
            young: Young::default(),
            ring: RingVersion(0),
            pumping: None,
            saving: Saving::No,
            nothing: BTreeSet::new(),
        }
    }

    // ---- what happens

    pub(crate) fn on_message(&mut self, core: &mut Core, (from, message): (NodeId, SyncMessage)) {
        let SyncMessage {
            session,
            number,
            ring,
            partition,
            floor,
            body,
        } = message;
        if usize::from(partition.0) & (usize::from(core.settings.count) - 1)
            != usize::from(core.settings.index)
        {
            return;
        }
        match body {
            SyncBody::Ask { remaining_us, ask } => {
                if ring > core.ring_version() {
                    let version = torc_ring::ConfigVersion(ring.0);
                    core.out.push_back(Output::NewerConfig(from, version));
                }
                match ask {
                    SyncAsk::Verified { age_us } if ring == core.ring_version() => {
                        self.schedule.verified(core, (partition, from), age_us);
                    }
                    SyncAsk::Doubt { node } => self.schedule.doubt(core.now, (partition, node)),
                    _ => {}
                }
                let question = Question {
                    from,
                    session,
                    number,
                    ring,
                    partition,
                    remaining_us,
                    floor,
                    ask,
                };
                if let Some(bucket) = question.ask.bucket()
                    && ring == core.ring_version()
                    && core.owns_both((bucket, partition), from)
                {
                    core.floors.hear((bucket, partition), from, floor);
                }
                serve::on_question(cx!(self, core), &mut self.waiters, question);
            }
            SyncBody::Answer(answer) => {
                if let SyncAnswer::Refused(SyncRefusal::RingVersion { config }) = &answer
                    && core
                        .view
                        .as_ref()
                        .is_none_or(|view| view.config.version < *config)
                {
                    core.out.push_back(Output::NewerConfig(from, *config));
                }
                if answer == SyncAnswer::Noted {
                    self.schedule.noted(session, from);
                }
                if self
                    .sessions
                    .get(&session)
                    .is_some_and(|session| session.peer == from)
                {
                    self.drive(core, session, |session, cx| {
                        session.on_answer(cx, (number, floor), answer)
                    });
                }
            }
        }
        self.go_on(core);
    }

    /// The disk answered; hands the result back when it was no question of ours.
    pub(crate) fn on_read(
        &mut self,
        core: &mut Core,
        (id, result): (ReadId, Result<Found, StoreError>),
    ) -> Option<Result<Found, StoreError>> {
        if let Some(reader) = self.shared.reads.remove(&id) {
            let push = matches!(reader, Reader::Push(_));
            match reader {
                Reader::Answer(asker) => serve::on_read(cx!(self, core), &asker, result),
                Reader::Ours(session) | Reader::Push(session) => {
                    self.drive(core, session, |session, cx| {
                        session.on_read(cx, push, result)
                    });
                }
            }
            self.go_on(core);
            return None;
        }
        let Some(bytes) = self.shared.refresher.on_read(core, id, &result) else {
            return Some(result);
        };
        let budget = self.shared.budgets.reading(core);
        budget.take(bytes, core.now.mono);
        self.go_on(core);
        None
    }

    /// A commit ended; answers whether it was one of ours.
    pub(crate) fn on_committed(
        &mut self,
        core: &mut Core,
        replica: &mut Replica,
        (id, result): (CommitId, Result<(), StoreError>),
    ) -> bool {
        if let Saving::Writing(commits) = &mut self.saving
            && commits.remove(&id)
        {
            if commits.is_empty() {
                self.saving = Saving::Done;
            }
            return true;
        }
        if let Some(coverage) = &mut self.coverage
            && coverage.on_committed(core, id, result.is_ok())
        {
            return true;
        }
        let Some(storing) = self.shared.commits.remove(&id) else {
            return false;
        };
        for (key, digest) in &storing.keys {
            if matches!(storing.then, Then::Filling(_)) && result.is_ok() {
                trees::filled(core, key, digest);
            } else {
                trees::wrote(core, key);
            }
            replica.fire(core, key, Some(*digest));
        }
        if result.is_ok() {
            if let Some(coverage) = &mut self.coverage
                && storing.transfer
            {
                coverage.bytes += storing.bytes;
            }
            core.event(Event::Synced {
                from: storing.from,
                keys: storing.keys.len() as u64,
                bytes: storing.bytes,
                transfer: storing.transfer,
            });
        }
        if result == Err(StoreError::Full) {
            for (key, digest) in &storing.keys {
                core.note_full(core.tree_of(key), digest.version.hlc);
            }
        }
        let holds = storing.ring == core.ring_version();
        match storing.then {
            Then::Answer(asker) if holds => {
                let answer = match result {
                    Ok(()) => SyncAnswer::Stored,
                    Err(_) => SyncAnswer::Refused(SyncRefusal::Failed),
                };
                asker.answer(core, answer);
            }
            Then::Session(session) | Then::Filling(session) if holds => {
                self.drive(core, session, |session, cx| session.on_stored(cx, result));
            }
            Then::Answer(_) | Then::Session(_) | Then::Filling(_) => {}
        }
        self.go_on(core);
        true
    }

    /// The timer of an exchange rang; answers whether it was one of ours.
    pub(crate) fn on_timer(&mut self, core: &mut Core, id: OpId) -> bool {
        if !self.sessions.contains_key(&id) {
            return false;
        }
        self.drive(core, id, Session::on_timer);
        self.go_on(core);
        true
    }

    /// Trees that waited for their budget may be read on.
    pub(crate) fn on_pump(&mut self, core: &mut Core) {
        self.pumping = None;
        self.go_on(core);
    }

    /// Another config holds than `before`. Sessions of an older ring version are over.
    pub(crate) fn on_config(&mut self, core: &mut Core, before: Option<&Arc<View>>) {
        let ring = core.ring_version();
        let stale: Vec<OpId> = self
            .sessions
            .iter()
            .filter(|(_, session)| session.ring < ring)
            .map(|(&id, _)| id)
            .collect();
        for id in stale {
            self.drive(core, id, |_, _| Flow::Failed("ring_version"));
        }
        self.waiters.retain(|waiter| waiter.ring() == ring);
        if ring > self.ring {
            self.coverage = None;
        } else if let Some(coverage) = &mut self.coverage {
            coverage.forget_buckets(core);
        }
        let Some(view) = core.view.clone() else {
            return;
        };
        core.tree_key
            .get_or_insert_with(|| crate::types::merkle::TreeKey::new(&view.config.secret));
        let node = core.node();
        core.trees
            .retain(|(bucket, partition)| view.keeps(node, bucket, partition));
        self.shared.refresher.drop_others(&core.trees);
        self.young.on_config(core, &view, before);
        self.schedule.rebuild(core);
        if before.is_none() {
            self.schedule.doubt_at_start(core);
        }
        self.go_on(core);
    }

    /// Peers came back, or went.
    pub(crate) fn on_liveness(&mut self, core: &mut Core, before: &BTreeSet<NodeId>) {
        let back = before.iter().filter(|node| !core.dead.contains(node));
        for &node in back {
            self.schedule.doubt_node(core.now, node);
        }
    }

    /// Somebody wants everything compared soon.
    pub(crate) fn on_wish(&mut self, core: &mut Core) {
        self.schedule.doubt_all(core.now);
        self.go_on(core);
    }

    pub(crate) fn housekeeping(&mut self, core: &mut Core) {
        self.schedule.housekeeping(core);
        if let Some(coverage) = &mut self.coverage {
            coverage.report(core);
        }
        self.schedule.scrub(core, &mut self.shared.refresher);
        self.go_on(core);
    }

    /// Nothing comes any more: the trees are written down when no write is on its way.
    pub(crate) fn save(&mut self, core: &mut Core) {
        core.closing = true;
        if matches!(self.saving, Saving::No) {
            self.saving = Saving::Wanted;
        }
    }

    /// Whether nothing of it is on its way to disk.
    pub(crate) fn has_writes(&self) -> bool {
        !self.shared.commits.is_empty()
    }

    pub(crate) fn has_commits_below(&self, ring: RingVersion) -> bool {
        self.shared
            .commits
            .values()
            .any(|storing| storing.ring < ring)
    }

    /// Whether the trees that were to be written down are not yet.
    pub(crate) fn is_saving(&self) -> bool {
        matches!(self.saving, Saving::Wanted | Saving::Writing(_))
    }

    // ---- what follows

    /// What has come to be possible: called whenever something happened. `others_write` says that records or floors
    /// are on their way to disk of which this does not know.
    pub(crate) fn settle(&mut self, core: &mut Core, replica: &mut Replica, others_write: bool) {
        if core.is_settled() && self.ring < core.ring_version() {
            self.ring = core.ring_version();
            self.coverage = Coverage::new(core);
            self.go_on(core);
        }
        if !core.floors.wanted.is_empty() {
            self.go_on(core);
        }
        // The closes that it waited for may be known by now.
        if let Some(coverage) = &mut self.coverage {
            coverage.announce(core);
        }
        let writes = others_write || replica.has_writes() || self.has_writes();
        let rests = !writes || core.has(Mutant::TreesSavedEarly);
        if matches!(self.saving, Saving::Wanted) && rests {
            self.write_trees(core);
        }
    }

    fn write_trees(&mut self, core: &mut Core) {
        let mut commits = BTreeSet::new();
        let mut writes = Vec::new();
        let mut bytes = 0;
        let trees: Vec<_> = core.trees.encode().collect();
        for ((bucket, partition), value) in trees {
            bytes += value.len() + 64;
            let key = StateKey::Tree(bucket, partition);
            writes.push(Write::StatePut { key, value });
            if bytes >= SAVE_BYTES {
                let batch = std::mem::take(&mut writes);
                commits.insert(core.commit_all(batch, Sync::Policy));
                bytes = 0;
            }
        }
        if !writes.is_empty() {
            commits.insert(core.commit_all(writes, Sync::Fsync));
        }
        self.saving = if commits.is_empty() {
            Saving::Done
        } else {
            Saving::Writing(commits)
        };
    }

    /// Lets a session take a step; when it is over, keeps the books.
    fn drive(
        &mut self,
        core: &mut Core,
        id: OpId,
        step: impl FnOnce(&mut Session, &mut Cx<'_>) -> Flow,
    ) {
        let Some(mut session) = self.sessions.remove(&id) else {
            return;
        };
        let flow = step(&mut session, cx!(self, core));
        if flow == Flow::Going {
            self.sessions.insert(id, session);
            return;
        }
        session.disarm(cx!(self, core));
        self.shared
            .reads
            .retain(|_, reader| reader.session() != Some(id));
        let pair = (session.partition, session.peer);
        let ok = flow == Flow::Over;
        if let Some(bucket) = session.fills().filter(|_| !ok) {
            core.trees.stop_counting((bucket, session.partition));
        }
        if session.purpose == Purpose::Cover {
            for &bucket in &session.buckets {
                core.floors.covering.remove(&(bucket, session.partition));
            }
        }
        match session.purpose {
            Purpose::Compare => self
                .schedule
                .ended(core, pair, ok.then_some(session.started)),
            Purpose::Floor(why) => {
                if let Some(&bucket) = session.buckets.first() {
                    let wanted = Wanted {
                        why,
                        tree: (bucket, session.partition),
                        peer: session.peer,
                    };
                    let found = ok.then_some(session.doom);
                    core.floors.over.push_back(Over { wanted, found });
                }
            }
            Purpose::Cover => {
                if let Some(coverage) = &mut self.coverage
                    && session.ring == self.ring
                {
                    coverage.ended(core, pair, &session.buckets, flow);
                }
            }
        }
        if let Flow::Failed(reason) = flow {
            core.event(Event::SyncFailed {
                peer: session.peer,
                partition: session.partition,
                reason,
            });
        }
    }

    /// Begins what may begin, reads trees on, and tells who waited for them.
    fn go_on(&mut self, core: &mut Core) {
        self.shared.budgets.keep_pace(core);
        loop {
            self.begin_sessions(core);
            let budget = self.shared.budgets.reading(core);
            let wait = self.shared.refresher.pump(core, budget);
            if let Some(wait) = wait
                && self.pumping.is_none()
            {
                let at = core.now.mono.plus(wait);
                self.pumping = Some(at);
                core.timers.insert((at, Timer::Trees));
            }
            let ended = self.shared.refresher.take_ended();
            if ended.is_empty() {
                return;
            }
            for ended in ended {
                self.schedule.on_tree(core, &ended);
                serve::on_tree(cx!(self, core), &mut self.waiters, &ended);
                let waiting: Vec<OpId> = self
                    .sessions
                    .iter()
                    .filter(|(_, session)| session.partition == ended.id.1)
                    .map(|(&id, _)| id)
                    .collect();
                for id in waiting {
                    self.drive(core, id, |session, cx| session.on_tree(cx, &ended));
                }
            }
        }
    }

    fn begin_sessions(&mut self, core: &mut Core) {
        if !core.may_tend() || self.ring != core.ring_version() {
            return;
        }
        loop {
            let running = |purpose: Purpose| {
                self.sessions
                    .values()
                    .filter(move |session| session.purpose == purpose)
            };
            let cover = match &self.coverage {
                Some(coverage) if running(Purpose::Cover).count() < COVERS_MAX => {
                    let busy: BTreeSet<PartitionId> = running(Purpose::Cover)
                        .map(|session| session.partition)
                        .collect();
                    coverage.next(core, &busy)
                }
                _ => None,
            };
            if let Some((pair, buckets)) = cover {
                self.begin(core, (Purpose::Cover, pair), buckets);
                continue;
            }
            let floors = self
                .sessions
                .values()
                .filter(|session| matches!(session.purpose, Purpose::Floor(_)));
            if floors.count() < FLOORS_MAX
                && let Some(Wanted { why, tree, peer }) = core.floors.wanted.pop_front()
            {
                let pair = (tree.1, peer);
                self.begin(core, (Purpose::Floor(why), pair), vec![tree.0]);
                continue;
            }
            if running(Purpose::Compare).count() >= COMPARES_MAX {
                return;
            }
            let Some((pair, buckets)) = self.schedule.next(core) else {
                return;
            };
            self.begin(core, (Purpose::Compare, pair), buckets);
        }
    }

    fn begin(
        &mut self,
        core: &mut Core,
        (purpose, (partition, peer)): (Purpose, (PartitionId, NodeId)),
        buckets: Vec<BucketId>,
    ) {
        let what = (purpose, peer, partition);
        // Whoever comes first brings the records; what a rebuild has brought need not come again.
        let mut young = self.young.take(partition, &buckets);
        if purpose == Purpose::Cover {
            let trees = buckets.iter().map(|&bucket| (bucket, partition));
            core.floors.covering.extend(trees);
        } else {
            young.clear();
        }
        let session = Session::new(cx!(self, core), what, buckets, &young);
        let id = session.id;
        self.sessions.insert(id, session);
        self.drive(core, id, Session::begin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::node_two;

    #[test]
    fn what_is_on_its_way_to_disk_is_known_by_its_ring_version() {
        let core = node_two(3);
        let mut repair = Repair::new(&core);
        assert!(!repair.has_writes() && !repair.has_commits_below(RingVersion(9)));
        let storing = Storing {
            ring: RingVersion(3),
            from: NodeId(1),
            keys: Vec::new(),
            bytes: 0,
            transfer: false,
            then: Then::Session(OpId::new(0, 1)),
        };
        repair.shared.commits.insert(CommitId(1), storing);
        assert!(repair.has_writes());
        let below = [2, 3, 4].map(|ring| repair.has_commits_below(RingVersion(ring)));
        assert_eq!(below, [false, false, true]);
        assert!(!repair.is_saving());
        repair.saving = Saving::Wanted;
        assert!(repair.is_saving());
    }
}
