//! Worlds with several regions. They have their own seeds, and the faults of any other world besides their own.

use std::ops::Range;

use torc_protocol::time::{MS, SECOND};
use torc_ring::{ConflictMode, Quorum, ReadRepair};

use super::{Formation, MAJORITIES, Plan};
use crate::rng::Rng;

/// The seeds that draw regions. Of every eleven, six have an `lww`, two a `siblings` and three a `linearizable`
/// bucket.
pub const REGION_SEEDS: Range<u64> = 40_000_000_000_000..41_000_000_000_000;

/// The names of the regions.
pub const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// A region, by its index in [`REGIONS`].
pub type Region = usize;

/// A number for each region.
pub(crate) type PerRegion = [u8; REGIONS.len()];

/// The placement of nodes and replicas, and the links between regions.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools)] // independent choices of a seed
pub struct Regions {
    /// The region of each node, spares included.
    pub of_node: Vec<Region>,
    /// The bucket's initial replica counts.
    pub replicas: PerRegion,
    /// By region: the round trip between the two others, in microseconds.
    pub round_trips: [u64; REGIONS.len()],
    /// The bandwidth from one region to another, in bytes per second.
    pub bandwidth: u64,
    /// Whether clients scan and use multi-step operations.
    pub has_scans: bool,
    /// Whether consumers follow the change stream.
    pub has_consumers: bool,
    /// Whether clients run transactions.
    pub has_transactions: bool,
    /// Whether the run ends with a count of the bytes between regions, and with the outage of one.
    pub rehearses: bool,
}

/// Members and replicas in each region.
type Layout = (PerRegion, PerRegion);

const LAYOUTS: [Layout; 10] = [
    ([3, 3, 0], [3, 3, 0]),
    ([3, 3, 0], [3, 3, 0]),
    ([3, 3, 1], [3, 3, 0]),
    ([3, 3, 1], [3, 3, 0]),
    ([3, 3, 1], [3, 3, 1]),
    ([3, 3, 3], [3, 3, 3]),
    ([4, 3, 1], [3, 3, 0]),
    ([3, 3, 2], [2, 2, 2]),
    ([3, 2, 0], [3, 0, 0]),
    ([3, 0, 0], [3, 0, 0]),
];

const REGISTER_LAYOUTS: [Layout; 6] = [
    ([2, 2, 1], [2, 2, 1]),
    ([2, 2, 1], [2, 2, 1]),
    ([2, 2, 1], [2, 2, 1]),
    ([3, 3, 1], [2, 2, 1]),
    ([3, 3, 0], [3, 3, 0]),
    ([3, 3, 1], [0, 3, 0]),
];

fn nodes_in(counts: PerRegion) -> impl Iterator<Item = Region> {
    (0..REGIONS.len()).flat_map(move |region| std::iter::repeat_n(region, counts[region].into()))
}

impl Plan {
    pub(super) fn draw_regions(&mut self) {
        let rng = &mut Rng::new(self.seed ^ 0x4e91_0175);
        let kind = self.seed % 11;
        let (members, replicas) = rng.pick(if kind < 8 {
            &LAYOUTS[..]
        } else {
            &REGISTER_LAYOUTS[..]
        });
        let spares = members.map(|count| match count {
            0 => rng.pick(&[1, 3]),
            _ => rng.pick(&[0, 0, 1, 2]),
        });
        // The checks of scans and consumers do not know the keys of the chain.
        let has_own_keys = !self.takes_snapshots();
        self.regions = Some(Regions {
            of_node: nodes_in(members).chain(nodes_in(spares)).collect(),
            replicas,
            round_trips: REGIONS.map(|_| rng.pick(&[20, 40, 80, 150, 300]) * MS),
            bandwidth: rng.pick(&[250_000, 1_250_000, 12_500_000]),
            has_scans: (matches!(kind, 3 | 10) || (kind == 7 && rng.chance(300))) && has_own_keys,
            // The consumer checks do not support accounts.
            has_consumers: (kind == 4 || (kind > 6 && self.seed % 8 > 2 && rng.chance(250)))
                && has_own_keys,
            has_transactions: matches!(kind, 8 | 9),
            rehearses: rng.chance(300),
        });
        match kind {
            0..6 => {}
            6 | 7 => self.draw_siblings(),
            8 | 9 => self.draw_transactions(),
            _ => self.draw_registers(),
        }
        (self.nodes, self.n) = (nodes_in(members).count(), replicas.iter().sum());
        (self.formation, self.bits) = (Formation::Formed, rng.pick(&[0, 0, 2]));
        (self.r, self.w) = match rng.below(8) {
            _ if self.conflict == ConflictMode::Linearizable => MAJORITIES,
            0 => (Quorum::EACH, Quorum::LOCAL),
            1 => (Quorum::LOCAL, Quorum::EACH),
            2 => MAJORITIES,
            _ => (Quorum::LOCAL, Quorum::LOCAL),
        };
        self.own_quorums = rng.chance(700);
        self.antientropy |= self.needs_background_work() || rng.chance(500);
        (self.clients, self.keys) = (self.clients.max(4), self.keys.min(20));
        self.draw_region_faults(rng);
        // The margin must outlast a write. One from a region without replicas takes two round trips, and a raise
        // within the other region takes none.
        let round_trips = self.regions.iter().flat_map(|it| it.round_trips);
        self.floor_margin = self.floor_margin.max(2 * round_trips.max().unwrap_or(0));
        let has_spares = self.faults.changes > 0;
        self.spares = if has_spares {
            nodes_in(spares).count()
        } else {
            0
        };
    }

    /// Without anti-entropy, the simulator withholds the signal that a config is applied.
    fn needs_background_work(&self) -> bool {
        self.follows_changes() || self.toggles_index() || self.toggles_read_only()
    }

    fn draw_region_faults(&mut self, rng: &mut Rng) {
        let theme = rng.below(10);
        match theme {
            0..3 => self.keep_faults_between_regions(rng),
            3..6 => self.let_regions_diverge(rng),
            _ => {
                self.faults.relay_kills = rng.pick(&[0, 0, 10, 50]);
                self.sloppy |= self.conflict != ConflictMode::Linearizable && rng.chance(300);
            }
        }
        let faults = &mut self.faults;
        faults.region_cuts = rng.pick(&[0, 3, 3, 10]);
        faults.cuts_at_steps = rng.pick(&[0, 1, 5]);
        faults.outage = rng.pick(&[2, 5, 15, 30]) * SECOND;
        faults.wan_loss = rng.pick(&[0, 0, 10, 50]);
        faults.every = faults.every.clamp(500 * MS, 2 * SECOND);
        if self.nodes == 3 || rng.chance(400) {
            faults.changes = faults.changes.max(3);
        }
        if !self.orderly && faults.changes > 0 && faults.power == 0 && rng.chance(400) {
            faults.region_losses = 1;
        }
        let span = rng.pick(&[10, 15, 30]) * SECOND;
        self.think = span * self.clients / self.ops.max(1);
        if self.seed % 5_000 == 4_999 {
            self.cut_for_hours();
        }
    }

    /// Confines faults to the links between regions, so that every `local` request must succeed.
    fn keep_faults_between_regions(&mut self, rng: &mut Rng) {
        self.faults.calm();
        self.faults.configs = rng.pick(&[0, 1]);
        (self.orderly, self.early, self.ops_max) = (true, false, 1_000);
        self.floor_margin = self.floor_margin.max(3 * SECOND);
    }

    /// Makes replicas miss writes that only a transfer or a recovery repairs.
    fn let_regions_diverge(&mut self, rng: &mut Rng) {
        self.faults.calm();
        (self.hint_bytes_max, self.sloppy) = (100, false);
        (self.floor_interval, self.repair) = (0, ReadRepair::Off);
        self.antientropy = self.needs_background_work();
        if self.conflict == ConflictMode::Lww {
            (self.keys, self.mix) = (40, [2, 6, 1, 0, 0]);
        }
        (self.faults.write_loss, self.faults.cuts) = (rng.pick(&[300, 500]), 1);
        if rng.chance(400) {
            (self.fsync, self.faults.power) = (false, 3);
        } else {
            self.faults.changes = 10;
        }
    }

    /// Makes requests and faults so rare that a run outlasts an outage of up to four hours.
    fn cut_for_hours(&mut self) {
        let outage = 14_400 * SECOND;
        (self.faults.outage, self.faults.every) = (outage, outage / 100);
        (self.faults.region_cuts, self.faults.cuts_at_steps) = (30, 0);
        self.think = outage * self.clients / self.ops.max(1);
    }

    /// Returns the region of a node; 0 in a world without regions.
    pub(crate) fn region_of(&self, node: usize) -> Region {
        self.regions.as_ref().map_or(0, |it| it.of_node[node])
    }

    /// Returns the round trip between the regions of two nodes, in microseconds; 0 within a region.
    pub(crate) fn round_trip(&self, a: usize, b: usize) -> u64 {
        let (a, b) = (self.region_of(a), self.region_of(b));
        let regions = self.regions.as_ref().filter(|_| a != b);
        regions.map_or(0, |it| it.round_trips[REGIONS.len() - a - b])
    }

    /// Returns how much longer clients wait because of the round trips, in microseconds.
    pub(crate) fn wan_allowance(&self) -> u64 {
        let round_trips = self.regions.iter().flat_map(|it| it.round_trips);
        10 * round_trips.max().unwrap_or(0)
    }
}
