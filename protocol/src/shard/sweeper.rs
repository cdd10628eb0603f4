//! Finds the intents and commit records that their coordinators have left in this replica's registers.
//!
//! It reads each marked register every two seconds, and has the coordinator settle whatever it has seen there
//! before. Settling is safe at any time, so the interval only trades cleanup time against aborts of slow attempts.
//! A retry gets as long as its transaction has already taken, so that a slow one is not aborted again and again.
//! A key's first replica goes first, so the others usually find nothing left to do.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::conflict::register::State;
use crate::io::shard::Event;
use crate::io::store::{Batch, CommitId, Found, Query, ReadId, StoreError, Sync};
use crate::io::transaction::{IntentStatus, StuckIntent};
use crate::shard::effects::{Leftover, Notice, Owner};
use crate::shard::local::LocalCx;
use crate::shard::local::unsettled::Place;
use crate::shard::topology::Topology;
use crate::types::time::{Mono, SECOND};
use crate::types::version::Version;
use crate::wire::message::RecordKey;

/// The time between two checks of a register, in microseconds.
const INTERVAL: u64 = 2 * SECOND;
/// How much later than a key's first replica the others settle it, in microseconds.
const STAGGER: u64 = SECOND;
/// Maximum time for which the intent of a retry is left alone, in microseconds.
const GRACE_MAX: u64 = 5 * SECOND;
/// An intent or commit record is reported as stuck this many microseconds after its grace period.
const STUCK_AFTER: u64 = 5 * SECOND;
/// Maximum number of reads in flight, and so of registers checked in one round of housekeeping.
const READS_MAX: usize = 256;
/// No read starts while registers of this many bytes are being read.
const READ_BYTES_MAX: usize = 16 << 20;
/// No read starts while this many keys are being read or recovered.
const KEYS_MAX: usize = 2 * READS_MAX;
/// Maximum number of commit records settled in one check of a register.
const COMMIT_RECORDS_MAX: usize = 256;

/// An intent or commit record that the last check found.
#[derive(Debug)]
struct Sighting {
    key: Bytes,
    primary: Bytes,
    since: Mono,
    /// It is not settled until this many microseconds after `since`.
    grace: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    /// The place of each read, and the marker's last commit if none was in flight when the read began.
    #[allow(
        clippy::option_option,
        reason = "a marker from a previous run has no commit"
    )]
    reads: BTreeMap<ReadId, (Place, Option<Option<CommitId>>)>,
    /// By the id of the attempt.
    seen: BTreeMap<Place, BTreeMap<Version, Sighting>>,
    report_at: Mono,
    /// The last report was not empty.
    has_reported: bool,
    /// The node is shutting down.
    pub(crate) is_stopped: bool,
}

impl Sweeper {
    pub(crate) fn is_active(&self, topo: &Topology) -> bool {
        !self.is_stopped && topo.serving && !topo.closing
    }

    /// `recovering` is the number of keys that the coordinator has yet to settle for earlier checks.
    pub(crate) fn housekeeping(&mut self, cx: &mut LocalCx<'_>, recovering: usize) {
        let now = cx.now.mono;
        let markers = &cx.unsettled.markers;
        self.seen.retain(|place, _| markers.contains_key(place));
        if now >= self.report_at && (self.has_reported || !markers.is_empty()) {
            (self.report_at, self.has_reported) = (now.plus(SECOND), !markers.is_empty());
            cx.fx.event(Event::Intents(self.status(markers.len(), now)));
        }
        if !self.is_active(cx.topo) {
            return;
        }
        let due = markers.iter().filter(|(_, marker)| marker.check_at <= now);
        let mut due: Vec<_> = due
            .map(|(&place, it)| (it.check_at, place, it.commit))
            .collect();
        due.sort_unstable();
        let reads_max = READS_MAX.min(KEYS_MAX.saturating_sub(recovering));
        due.truncate(reads_max.saturating_sub(self.reads.len()));
        let bytes_of = |place| markers.get(place).map_or(0, |marker| marker.bytes);
        let mut bytes: usize = self.reads.values().map(|(place, _)| bytes_of(place)).sum();
        for (_, place, commit) in due {
            if bytes >= READ_BYTES_MAX {
                break;
            }
            let query = Query::Page {
                bucket: place.0,
                first: place.1,
                last: place.1,
                after: None,
                bytes: usize::MAX,
            };
            let is_stable = commit.is_none_or(|id| !cx.unsettled.is_in_flight(id));
            let id = cx.fx.read(Owner::Sweeper, query);
            self.reads.insert(id, (place, is_stable.then_some(commit)));
            if let Some(marker) = cx.unsettled.markers.get_mut(&place) {
                marker.check_at = now.plus(INTERVAL);
                bytes += marker.bytes;
            }
        }
    }

    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let (Some((place, commit)), Ok(Found::Records { entries, .. })) =
            (self.reads.remove(&id), result)
        else {
            return;
        };
        if self.is_stopped || cx.topo.closing {
            return;
        }
        if let Some(marker) = cx.unsettled.markers.get_mut(&place) {
            marker.bytes = entries.iter().map(|(_, record)| record.len()).sum();
        }
        let mut before = self.seen.remove(&place).unwrap_or_default();
        let is_first_check = before.is_empty();
        // A change to read-only waits for the intents.
        let is_urgent = cx.topo.is_read_only(place.0);
        let delay = if is_urgent {
            0
        } else {
            stagger(cx.topo, place)
        };
        let mut found = BTreeMap::new();
        for (key, record) in entries.iter().filter(|(_, record)| record.is_unsettled()) {
            let key = key.detached();
            for leftover in State::decode(record).iter().flat_map(leftovers) {
                let (version, sighting) = sight(&key, &leftover, cx.now.mono);
                let earlier = before.remove(&version);
                let is_due =
                    |it: &Sighting| is_urgent || cx.now.mono.since(it.since) >= it.grace + delay;
                if earlier.as_ref().is_some_and(is_due) {
                    cx.fx.notify(Notice::Leftover(key.clone(), leftover));
                }
                found.insert(version, earlier.unwrap_or(sighting));
            }
        }
        if !found.is_empty() {
            self.seen.insert(place, found);
            // Replicas that store a register together would also check it together. Restarted ones would not.
            if let Some(marker) = cx.unsettled.markers.get_mut(&place)
                && is_first_check
                && marker.commit.is_some()
            {
                marker.check_at = marker.check_at.plus(delay);
            }
        } else if commit.is_some() && cx.unsettled.markers.get(&place).map(|it| it.commit) == commit
        {
            let id = cx.fx.new_commit(Owner::Sweeper);
            let (writes, sync) = (vec![cx.unsettled.remove(id, place)], Sync::Lazy);
            cx.fx.submit(id, Batch { writes, sync });
        }
    }

    fn status(&self, markers: usize, now: Mono) -> IntentStatus {
        let oldest = self.seen.iter().filter_map(|(place, sightings)| {
            let is_stuck = |it: &&Sighting| now.since(it.since) >= it.grace + STUCK_AFTER;
            let stuck = sightings.values().filter(is_stuck);
            Some((place.0, stuck.min_by_key(|it| it.since)?))
        });
        let mut stuck: Vec<_> = oldest.collect();
        stuck.sort_by_key(|(_, sighting)| sighting.since);
        let listed = stuck.iter().take(IntentStatus::LISTED_MAX);
        let listed = listed.map(|&(bucket, sighting)| StuckIntent {
            bucket,
            key: sighting.key.clone(),
            primary: sighting.primary.clone(),
            age_us: now.since(sighting.since),
        });
        IntentStatus {
            unsettled: markers as u64,
            stuck: stuck.len() as u64,
            oldest: listed.collect(),
        }
    }
}

/// Returns how long this replica leaves a register to the first one, in microseconds.
fn stagger(topo: &Topology, (bucket, token): Place) -> u64 {
    let owners = topo.steady_owners((bucket, token.partition(topo.partition_bits())));
    match owners {
        Some([first, ..]) if *first != topo.node() => STAGGER,
        _ => 0,
    }
}

fn leftovers(state: &State) -> impl Iterator<Item = Leftover> {
    let commits = state.commit_records().take(COMMIT_RECORDS_MAX);
    let intent = state.holder().cloned().map(Leftover::Intent);
    intent
        .into_iter()
        .chain(commits.map(Leftover::CommitRecord))
}

fn sight(key: &RecordKey, leftover: &Leftover, since: Mono) -> (Version, Sighting) {
    let key = key.key.clone();
    let (id, primary, grace) = match leftover {
        Leftover::Intent(holder) => {
            // The priority is the time of the first attempt.
            let began = holder.id.version.hlc.micros();
            let grace = began
                .saturating_sub(holder.priority.micros())
                .min(GRACE_MAX);
            (holder.id, holder.primary.clone().into(), grace)
        }
        Leftover::CommitRecord(id) => (*id, key.clone(), 0),
    };
    (
        id.version,
        Sighting {
            key,
            primary,
            since,
            grace,
        },
    )
}
