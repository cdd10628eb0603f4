//! Applies clients' writes to sibling sets, giving each its dot.
//!
//! A context entry covers all earlier dots of its node and epoch, so each dot must be minted on a state
//! that has seen those. Therefore the writes of a key are served in batches, one at a time, and a set
//! is committed before it is sent anywhere. The epoch changes whenever the stored state may lack an
//! earlier dot: with the ring version, and with each start, because a disk can be rolled back unnoticed.
//!
//! A coordinator cannot replace a minter that falls silent. So a stopping node refuses probes, and stays until it has
//! served the writes that follow the probes that it has accepted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use torc_ring::{NodeId, RingVersion};

use super::{Requester, admit_write, did, mutants, refusal_of, refuse, stale};
use crate::conflict::sibling_set::{after_write, set_of};
use crate::io::shard::Event;
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::{LocalCx, trees};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::siblings::{Causal, Dot, Siblings};
use crate::types::time::{Mono, SECOND};
use crate::types::version::Digest;
use crate::wire::message::{
    OpId, RecordKey, Refusal, ReplyKind, Request, SiblingWrite, WritePurpose,
};
use crate::wire::register::RegisterReply;

/// Memory of a queued request besides its record, in bytes.
const REQUEST_BYTES: usize = 8 << 10;
/// The number of recent requests remembered to detect duplicates.
const RECENT_MAX: usize = 4_096;
/// A write is expected for this many microseconds after its probe. The transport drops messages that wait longer.
const WRITE_AFTER_PROBE_MAX: u64 = SECOND;
const OP: &str = "write";

/// The sibling writes in progress in a shard.
#[derive(Debug, Default)]
pub(crate) struct Minter {
    /// The next batch of each key that has a load or a commit in flight.
    queues: BTreeMap<RecordKey, Vec<(Requester, SiblingWrite)>>,
    queued_bytes: usize,
    loads: BTreeMap<ReadId, Load>,
    commits: BTreeMap<CommitId, Batch>,
    recent: BTreeSet<(NodeId, OpId)>,
    recent_order: VecDeque<(NodeId, OpId)>,
    is_stopping: bool,
    /// Until then, writes may follow the probes that were accepted.
    expects_until: Mono,
}

#[derive(Debug)]
struct Load {
    key: RecordKey,
    ring: RingVersion,
    floor: Hlc,
}

#[derive(Debug)]
struct Batch {
    load: Load,
    record: Record,
    writers: Vec<Requester>,
}

impl Minter {
    /// Remembers a request, and returns whether it arrived before.
    pub(super) fn is_duplicate(&mut self, node: NodeId, op: OpId) -> bool {
        if !self.recent.insert((node, op)) {
            return true;
        }
        self.recent_order.push_back((node, op));
        if self.recent_order.len() > RECENT_MAX
            && let Some(oldest) = self.recent_order.pop_front()
        {
            self.recent.remove(&oldest);
        }
        false
    }

    /// Tells a coordinator whether to send its write here. `crossing` is the extra time to allow for another region, in
    /// microseconds.
    pub(crate) fn on_probe(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: NodeId,
        probe: &Request,
        crossing: u64,
    ) {
        let reply = if self.is_stopping || !cx.topo.serving {
            ReplyKind::Refused(Refusal::Overloaded)
        } else {
            if !cx.topo.has(Mutant::StopIgnoresProbes) {
                let until = cx.now.mono.plus(WRITE_AFTER_PROBE_MAX + crossing);
                self.expects_until = self.expects_until.max(until);
            }
            if probe.ring == cx.topo.ring_version() {
                ReplyKind::Register(RegisterReply::InProgress(false))
            } else {
                // The write follows all the same: one of the two nodes is about to catch up.
                ReplyKind::Refused(stale(cx))
            }
        };
        cx.fx.respond(from, probe.op, probe.ring, reply);
    }

    /// Begins graceful shutdown. Writes are still served, for coordinators that have no other replica left.
    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns whether no write is in progress or expected.
    pub(crate) fn is_idle(&self, now: Mono) -> bool {
        self.queues.is_empty() && now >= self.expects_until
    }

    pub(super) fn on_request(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        key: RecordKey,
        write: SiblingWrite,
    ) {
        if !cx.topo.has_siblings(key.bucket) {
            return refuse(cx, &from, OP, Refusal::NotOwner);
        }
        if !cx
            .topo
            .settings
            .admits_queued(self.queued_bytes, write.record.len())
        {
            return refuse(cx, &from, OP, Refusal::Overloaded);
        }
        self.queued_bytes += REQUEST_BYTES + write.record.len();
        if !self.queues.contains_key(&key) {
            self.load(cx, key.clone());
        }
        self.queues.entry(key).or_default().push((from, write));
    }

    fn load(&mut self, cx: &mut LocalCx<'_>, key: RecordKey) {
        let id = cx.fx.read(Owner::Minter, Query::Record(key.clone()));
        let (ring, floor) = (
            cx.topo.ring_version(),
            cx.floors.floor(cx.topo.tree_of(&key)),
        );
        self.loads.insert(id, Load { key, ring, floor });
    }

    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some(load) = self.loads.remove(&id) else {
            return;
        };
        let tree = cx.topo.tree_of(&load.key);
        if load.ring != cx.topo.ring_version() || load.floor != cx.floors.floor(tree) {
            return self.load(cx, load.key);
        }
        let queue = self.queues.remove(&load.key).unwrap_or_default();
        self.queued_bytes -= queue
            .iter()
            .map(|(_, write)| REQUEST_BYTES + write.record.len())
            .sum::<usize>();
        let Ok(Found::Record(stored)) = result else {
            for (from, _) in queue {
                // Not `Storage`, which means that the write may have been stored.
                refuse(cx, &from, OP, Refusal::Overloaded);
            }
            return;
        };
        let mut set = set_of(stored.as_ref());
        set.retain(|_, sibling| sibling.expiry.is_none_or(|at| at > cx.topo.physical.0));
        let (mut writers, mut fsync) = (Vec::new(), false);
        for (from, write) in queue {
            match apply(cx, &load, &set, &from, &write) {
                Ok(after) => {
                    set = after;
                    fsync |= write.fsync;
                    writers.push(from);
                }
                Err(refusal) => refuse(cx, &from, OP, refusal),
            }
        }
        if !writers.is_empty() {
            self.commit(
                cx,
                load,
                &set,
                writers,
                if fsync { Sync::Fsync } else { Sync::Policy },
            );
        }
    }

    fn commit(
        &mut self,
        cx: &mut LocalCx<'_>,
        load: Load,
        set: &Siblings,
        writers: Vec<Requester>,
        sync: Sync,
    ) {
        let Ok(record) = set.to_record() else {
            for from in writers {
                refuse(cx, &from, OP, Refusal::TooManySiblings);
            }
            return;
        };
        let key = load.key.clone();
        cx.fx.event(Event::SiblingsWritten {
            bucket: key.bucket,
            count: set.count(),
        });
        cx.floors.touch(cx.topo.tree_of(&key), &key, &record);
        let id = cx.commit(
            Owner::Minter,
            vec![Write::merge(key.clone(), record.clone())],
            sync,
        );
        self.queues.insert(key, Vec::new());
        self.commits.insert(
            id,
            Batch {
                load,
                record,
                writers,
            },
        );
    }

    /// Sends the replies of a batch. Returns the key and its new digest, for watches.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: CommitId,
        result: Result<(), StoreError>,
    ) -> Option<(RecordKey, Digest)> {
        let Batch {
            load: Load { key, floor, .. },
            record,
            writers,
        } = self.commits.remove(&id)?;
        trees::wrote(cx, &key);
        for from in writers {
            match result {
                Ok(()) => did(
                    cx,
                    &from,
                    floor,
                    OP,
                    ReplyKind::Full {
                        record: Some(record.clone()),
                    },
                ),
                Err(error) => refuse(cx, &from, OP, refusal_of(error)),
            }
        }
        if self.queues.get(&key).is_some_and(Vec::is_empty) {
            self.queues.remove(&key);
        } else {
            self.load(cx, key.clone());
        }
        result.is_ok().then(|| (key, record.digest()))
    }

    pub(super) fn has_commits_below(&self, ring: RingVersion) -> bool {
        self.commits.values().any(|batch| batch.load.ring < ring)
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.commits.is_empty()
    }
}

/// Returns the set after one write.
fn apply(
    cx: &LocalCx<'_>,
    load: &Load,
    set: &Siblings,
    from: &Requester,
    write: &SiblingWrite,
) -> Result<Siblings, Refusal> {
    if from.ring != load.ring {
        return Err(stale(cx));
    }
    if cx.now.mono >= from.deadline {
        return Err(Refusal::Expired);
    }
    // The write's timestamp is then above the close, and so above every collected dot.
    admit_write(
        cx,
        cx.topo.tree_of(&load.key),
        write.record.version(),
        WritePurpose::Client,
        Hlc(0),
    )?;
    let mut seen: Causal = write.seen.iter().copied().collect();
    let next = set
        .context()
        .version()
        .max(seen.version())
        .map_or(0, |newest| newest.hlc.0.saturating_add(1));
    let mut dot = Dot {
        node: cx.topo.node(),
        // Random, because a counter on disk would be rolled back too.
        epoch: cx.topo.settings.seed.wrapping_add(load.ring.0),
        hlc: write.record.version().hlc.max(Hlc(next)),
    };
    mutants::before_sibling_write(cx, set, &mut seen, &mut dot);
    after_write(set, &seen, dot, &write.record, write.limit).ok_or(Refusal::TooManySiblings)
}
