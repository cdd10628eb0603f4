//! Decides from heartbeats which members are alive, and with which ones to gossip.
//!
//! While all heartbeats advance, a node starts one exchange in every second round, at any cluster size. A heartbeat then
//! needs a logarithmic number of rounds to reach all, so the timeout grows likewise. Members whose heartbeats are overdue
//! are contacted directly, a few in each round: more would add to the load that may have delayed them.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;
use torc_ring::NodeId;

/// Rounds from one exchange to the next while nothing is urgent.
const CALM_ROUNDS: u32 = 2;
/// Rounds that the timeout grows by whenever a cluster of more than [`SMALL_CLUSTER`] members doubles.
const ROUNDS_PER_DOUBLING: u32 = 2;
const SMALL_CLUSTER: usize = 4;
/// Round trips that are added to the timeout of a member in another region: a lost heartbeat takes about three.
const SILENT_ROUND_TRIPS: u32 = 4;
/// Maximum overdue members that a round contacts.
const OVERDUE_MAX: usize = 2;

/// Returns the rounds that are added to the timeout of a node with this many peers.
pub(crate) fn spreading_rounds(peers: usize) -> u32 {
    let size = (peers + 1).div_ceil(SMALL_CLUSTER);
    ROUNDS_PER_DOUBLING * size.next_power_of_two().ilog2()
}

/// A generation, and its heartbeat.
type Beat = (u64, u64);

#[derive(Debug)]
struct Member {
    id: NodeId,
    beat: Option<Beat>,
    advanced_at: Instant,
    /// The first heartbeat does not count: it may be stale gossip about a dead node.
    has_advanced: bool,
}

/// The result of one round. A new member may be neither live nor dead.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) live: Vec<NodeId>,
    pub(super) dead: Vec<NodeId>,
    /// The members to start an exchange with.
    pub(super) partners: Vec<NodeId>,
}

#[derive(Debug)]
pub(super) struct Detector {
    interval: Duration,
    /// The timeout in a small cluster.
    patience: Duration,
    /// The other members, sorted.
    members: Vec<Member>,
    last_round: Instant,
    rounds_skipped: u32,
    /// The live members that the next round contacts at least.
    fanout: usize,
}

impl Detector {
    pub(super) fn new(interval: Duration, patience: Duration, now: Instant) -> Self {
        Self {
            interval,
            patience,
            members: Vec::new(),
            last_round: now,
            rounds_skipped: 0,
            fanout: 0,
        }
    }

    /// Sets the other members, in ascending order.
    pub(super) fn set_members(&mut self, members: impl Iterator<Item = NodeId>, now: Instant) {
        let mut known: BTreeMap<_, _> = self.members.drain(..).map(|it| (it.id, it)).collect();
        self.members.extend(members.map(|id| {
            known.remove(&id).unwrap_or(Member {
                id,
                beat: None,
                advanced_at: now,
                has_advanced: false,
            })
        }));
    }

    /// Records the newest known heartbeats, which are in ascending order of their nodes.
    pub(super) fn observe(&mut self, beats: impl Iterator<Item = (NodeId, Beat)>, now: Instant) {
        let mut members = self.members.iter_mut().peekable();
        for (node, beat) in beats {
            while let Some(member) = members.next_if(|it| it.id <= node) {
                if member.id == node && Some(beat) > member.beat {
                    member.has_advanced = member.beat.replace(beat).is_some();
                    member.advanced_at = now;
                }
            }
        }
    }

    /// Lets the next round contact at least this many live members, because there is news.
    pub(super) fn hurry(&mut self, fanout: usize) {
        self.fanout = self.fanout.max(fanout);
    }

    /// Runs a round. `remote` has the round trips to the members in other regions.
    pub(super) fn round(
        &mut self,
        now: Instant,
        remote: &BTreeMap<NodeId, Duration>,
        is_connected: impl Fn(&NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Round {
        let gap = now - std::mem::replace(&mut self.last_round, now);
        let pause = gap.saturating_sub(self.interval);
        let spreading = self.interval * spreading_rounds(self.members.len());
        let mut round = Round::default();
        let (mut recent, mut overdue, mut silent) = (Vec::new(), Vec::new(), Vec::new());
        for member in &mut self.members {
            // If this process was paused, the others' silence during the pause says nothing about them.
            if pause > self.interval {
                member.advanced_at = (member.advanced_at + pause).min(now);
            }
            let round_trip = remote.get(&member.id).copied().unwrap_or_default();
            let patience = self.patience + round_trip * SILENT_ROUND_TRIPS;
            let silence = (now - member.advanced_at).saturating_sub(spreading);
            if silence > patience {
                member.has_advanced = false;
                round.dead.push(member.id);
            }
            round.live.extend(member.has_advanced.then_some(member.id));
            match (member.has_advanced, silence > patience / 2) {
                (true, false) => recent.push(member.id),
                (true, true) => overdue.push(member.id),
                (false, _) => silent.push(member.id),
            }
        }
        self.rounds_skipped += 1;
        if !overdue.is_empty() || self.rounds_skipped >= CALM_ROUNDS {
            self.rounds_skipped = 0;
            self.hurry(1);
        }
        let (partners, fanout) = (&mut round.partners, std::mem::take(&mut self.fanout));
        partners.extend(recent.choose_multiple(rng, fanout));
        // Just after a cut, every random choice may be on the other side.
        if fanout > 0 && partners.iter().all(|it| remote.contains_key(it)) {
            recent.retain(|it| !remote.contains_key(it));
            partners.extend(recent.choose(rng));
        }
        for (mut nodes, count) in [(overdue, OVERDUE_MAX), (silent, 1)] {
            nodes.retain(&is_connected);
            partners.extend(nodes.choose_multiple(rng, count));
        }
        round
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    /// The detectors of a cluster in virtual time. One exchange in twenty is lost.
    struct Cluster {
        detectors: Vec<Detector>,
        /// The heartbeats that each node knows.
        beats: Vec<Vec<u64>>,
        /// The nodes from this one on are dead.
        running: usize,
        exchanges: usize,
        now: Instant,
        rng: StdRng,
    }

    impl Cluster {
        fn new(size: usize) -> Self {
            let seed = std::env::var("TORC_SEED").map_or(1, |it| it.parse().unwrap());
            println!("TORC_SEED={seed}");
            let now = Instant::now();
            let detector = |own: u64| {
                let mut detector = Detector::new(INTERVAL, 10 * INTERVAL, now);
                detector.set_members((0..size as u64).filter(|it| *it != own).map(NodeId), now);
                detector.rounds_skipped = own as u32 % CALM_ROUNDS;
                detector
            };
            Self {
                detectors: (0..size as u64).map(detector).collect(),
                beats: vec![vec![0; size]; size],
                running: size,
                exchanges: 0,
                now,
                rng: StdRng::seed_from_u64(seed),
            }
        }

        /// Runs a round on each node, and returns whether all of them know all dead nodes.
        fn round(&mut self) -> bool {
            self.now += INTERVAL;
            let mut is_known = true;
            for node in 0..self.running {
                let (detector, beats) = (&mut self.detectors[node], &self.beats[node]);
                detector.observe(
                    (0..).map(NodeId).zip(beats.iter().map(|it| (0, *it))),
                    self.now,
                );
                let round = detector.round(self.now, &BTreeMap::new(), |_| true, &mut self.rng);
                let mistaken = round.dead.first().filter(|it| it.0 < self.running as u64);
                assert_eq!(mistaken, None, "node {node} takes a live one for dead");
                is_known &= round.dead.len() == beats.len() - self.running;
                self.exchanges += round.partners.len();
                for partner in round.partners.iter().map(|it| it.0 as usize) {
                    if partner < self.running && !self.rng.random_ratio(1, 20) {
                        let [own, other] = self.beats.get_disjoint_mut([node, partner]).unwrap();
                        other[partner] += 1;
                        for (own, other) in own.iter_mut().zip(other) {
                            *own = (*own).max(*other);
                            *other = *own;
                        }
                        own[node] += 1;
                    }
                }
            }
            is_known
        }

        fn run(&mut self, rounds: usize) {
            for _ in 0..rounds {
                assert!(self.round());
            }
        }
    }

    /// Checks an idle cluster, the death of one node, and then that of a zone.
    fn check(size: usize, timeout_rounds: usize) {
        // The timeout begins when the last heartbeat has spread, which is slower while a zone is silent.
        let detection_rounds_max = timeout_rounds * 5 / 2;
        let mut cluster = Cluster::new(size);
        cluster.run(20);
        cluster.exchanges = 0;
        cluster.run(100);
        let per_second = cluster.exchanges as f64 / size as f64 / 10.0;
        assert!(per_second < 6.5, "{per_second} exchanges among {size}");
        for running in [size - 1, size * 2 / 3] {
            cluster.running = running;
            let rounds = (1..=detection_rounds_max).find(|_| cluster.round());
            println!(
                "{running} of {size}: {per_second} exchanges a second, known after {rounds:?}"
            );
            assert!(rounds.is_some());
            cluster.run(20);
        }
    }

    #[test]
    fn only_dead_members_are_marked_down_at_a_constant_rate_of_exchanges() {
        for (size, timeout_rounds) in [(3, 10), (12, 14), (60, 18)] {
            check(size, timeout_rounds);
        }
    }

    #[test]
    fn a_pause_of_this_node_is_not_silence() {
        let mut cluster = Cluster::new(12);
        cluster.run(20);
        cluster.now += 600 * INTERVAL;
        cluster.run(20);
    }

    mod long {
        #[test]
        fn only_dead_members_of_a_thousand_are_marked_down() {
            super::check(1_000, 26);
        }
    }
}
