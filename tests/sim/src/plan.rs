//! The parameters that a seed determines: the cluster, the workload and the faults.
//!
//! Each run enables only some kinds of faults, at its own rates, which finds rare combinations sooner (Groce et al.,
//! "Swarm Testing", 2012).

use std::collections::BTreeSet;

use torc_protocol::mutant::Mutant;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{ConflictMode, Quorum, ReadRepair};

use crate::rng::Rng;

mod absence;
mod changes;
mod collections;
mod read_only;
mod regions;
mod registers;
mod scans;
mod siblings;
mod sickness;
mod snapshots;
mod themes;
mod transactions;
mod upgrades;

pub use self::absence::LARGE_SEEDS;
pub use self::changes::CHANGES_SEEDS;
pub(crate) use self::changes::LARGE_LOG;
pub use self::collections::COLLECTION_SEEDS;
pub use self::read_only::READ_ONLY_SEEDS;
pub(crate) use self::regions::PerRegion;
pub use self::regions::{REGION_SEEDS, REGIONS, Region, Regions};
pub use self::registers::{LINEARIZABLE_SEEDS, RECEIPT_SEEDS};
pub use self::scans::{MULTI_STEP_SEEDS, SCAN_SEEDS};
pub use self::siblings::SIBLINGS_SEEDS;
pub use self::sickness::{CELLS, HEALING_SEEDS, Operation, SICK_SEEDS, Sickness};
pub use self::snapshots::SNAPSHOT_SEEDS;
pub use self::transactions::{BUSY_KEY_SEEDS, TRANSACTION_SEEDS};
pub use self::upgrades::{RELEASED_VERSIONS, UPGRADE_SEEDS, Upgrade};

/// The seeds that draw long clock jumps. Every third has a `linearizable` bucket.
pub const CLOCK_SEEDS: std::ops::Range<u64> = 3_000_000_000_000..4_000_000_000_000;

/// The default r and w of a bucket.
const MAJORITIES: (Quorum, Quorum) = (Quorum::Quorum, Quorum::Quorum);

/// Everything that is drawn before a run begins.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed that everything else is derived from. With an upgrade or a sick node, it is that of the underlying world.
    pub seed: u64,
    /// The number of client operations.
    pub ops: u64,
    /// The initial number of nodes: 1..=8, or up to 96 in [`LARGE_SEEDS`].
    pub nodes: usize,
    /// The number of spare nodes, which run only once an operator starts them.
    pub spares: usize,
    /// Whether operators change the ring only as `torc` allows on a healthy cluster: nodes ask to join, leave, and
    /// change weights and replica counts. Clients also have long deadlines, and shards get their node's messages
    /// without delay.
    pub orderly: bool,
    /// How the nodes form a cluster.
    pub formation: Formation,
    /// Whether clients start before the cluster is complete.
    pub early: bool,
    /// The base-2 logarithm of the number of partitions.
    pub bits: u8,
    /// The bucket's conflict mode.
    pub conflict: ConflictMode,
    /// The bucket's n.
    pub n: u8,
    /// The bucket's r.
    pub r: Quorum,
    /// The bucket's w.
    pub w: Quorum,
    /// Whether operations draw their own r and w.
    pub own_quorums: bool,
    /// The bucket's read repair.
    pub repair: ReadRepair,
    /// Whether some writes may use fallback replicas.
    pub sloppy: bool,
    /// Whether commits are fsynced before they count.
    pub fsync: bool,
    /// The number of keys.
    pub keys: u64,
    /// The number of clients. Each has one operation in flight at a time.
    pub clients: u64,
    /// The relative weights of reads, writes, deletes, watches and listings.
    pub mix: [u64; 5],
    /// Whether some values have a time to live.
    pub ttl: bool,
    /// Typical pause of a client between operations, in microseconds.
    pub think: u64,
    /// Allowed clock drift, in microseconds.
    pub drift_max: u64,
    /// The maximum size of a shard's hints per target, in bytes.
    pub hint_bytes_max: u64,
    /// The maximum age of hints, in microseconds.
    pub hint_age_max: u64,
    /// The maximum number of requests in flight on a shard.
    pub ops_max: usize,
    /// The maximum number of acknowledged writes that a shard remembers.
    pub lingering_max: usize,
    /// The fault rates.
    pub faults: Faults,
    /// Whether replicas run anti-entropy.
    pub antientropy: bool,
    /// The average minimum interval between floor raises, in microseconds; 0 disables them.
    pub floor_interval: u64,
    /// The minimum age of a tombstone for collection, in microseconds. It is far lower than on a real node, so that
    /// messages often arrive after it.
    pub floor_margin: u64,
    /// The overtime of clients' updates and programs, in microseconds.
    pub overtime: u64,
    /// A deliberate bug in all nodes.
    pub mutant: Option<Mutant>,
    /// Distinguishes runs of the same plan.
    pub run: u64,
    /// The faults to skip, by their number in the run.
    pub skip: BTreeSet<u64>,
    /// The regions, if there are several.
    pub regions: Option<Regions>,
    /// The upgrade, if the world has one.
    pub upgrade: Option<Upgrade>,
    /// The cell of the table of sick nodes, if the world is one.
    pub cell: Option<(Sickness, Operation)>,
    /// Set during a run, once a majority of the members is destroyed.
    pub majority_lost: bool,
}

/// The names of a plan's settable numbers. Those from `loss` on are fault rates, where 0 disables the fault.
pub const NAMES: [&str; 60] = [
    "nodes",
    "ops",
    "run",
    "keys",
    "clients",
    "think",
    "floor_interval",
    "floor_margin",
    "overtime",
    "reads",
    "writes",
    "deletes",
    "watches",
    "lists",
    "every",
    "loss",
    "duplicates",
    "slow",
    "read_errors",
    "lies",
    "cuts",
    "crashes",
    "pauses",
    "full",
    "jumps",
    "configs",
    "power",
    "wipes",
    "images",
    "refusals",
    "rot",
    "lags",
    "twins",
    "drift_ppm",
    "relics",
    "changes",
    "force",
    "floor_loss",
    "raise_loss",
    "write_loss",
    "halfway",
    "again",
    "slow_gain",
    "slow_marks",
    "slow_configs",
    "slow_copies",
    "full_at_close",
    "stops",
    "addresses",
    "disaster",
    "long_jumps",
    "late_steps",
    "region_cuts",
    "cuts_at_steps",
    "outage",
    "wan_loss",
    "relay_kills",
    "region_losses",
    "absences",
    "holes",
];

/// The error for a name that is not in [`NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoSuchName;

/// How the nodes of a run form a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Formation {
    /// All nodes start with a config on disk that lists all of them.
    Formed,
    /// The first config names one node, the others join it.
    Joined,
    /// One node is bootstrapped with the bucket's default settings, the others join it.
    Bootstrapped,
}

/// The fault rates. 0 disables a kind of fault.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Mean interval of the events below, in microseconds.
    pub every: u64,
    /// Lost messages, permille.
    pub loss: u64,
    /// Duplicated messages, permille.
    pub duplicates: u64,
    /// Messages and disk operations that take very long, permille.
    pub slow: u64,
    /// Failed reads, permille.
    pub read_errors: u64,
    /// Wrong failure detector verdicts, permille per check.
    pub lies: u64,
    /// Weight of cut links, one-way or both ways.
    pub cuts: u64,
    /// Weight of crashes.
    pub crashes: u64,
    /// Weight of pauses.
    pub pauses: u64,
    /// Weight of full disks.
    pub full: u64,
    /// Weight of clock jumps.
    pub jumps: u64,
    /// Weight of new ring versions with the same members.
    pub configs: u64,
    /// Weight of power cuts, in runs without fsync. Unsynced data is lost, and the node returns under the same ID. In
    /// such runs, other crashes lose nothing.
    pub power: u64,
    /// Weight of lost data directories: the node comes back as a new one.
    pub wipes: u64,
    /// Weight of disks that are restored to an older image.
    pub images: u64,
    /// Commits that are refused as if even the reserved disk space were exhausted, permille.
    pub refusals: u64,
    /// Weight of corrupt disks: some keys are unreadable until the node is replaced.
    pub rot: u64,
    /// Weight of slow links, one-way.
    pub lags: u64,
    /// Weight of records with the same version and another value, which only a fault can create.
    pub twins: u64,
    /// The maximum clock drift, in parts per million.
    pub drift_ppm: u64,
    /// Weight of lost files that expose older ones.
    pub relics: u64,
    /// Weight of ring changes by operators.
    pub changes: u64,
    /// Whether operators remove dead nodes by force, and abandon their data: 0 or 1.
    pub force: u64,
    /// Lost messages about floors, permille.
    pub floor_loss: u64,
    /// Additional loss of the last step of a raise, permille.
    pub raise_loss: u64,
    /// Writes that are lost in transit to a replica, permille.
    pub write_loss: u64,
    /// Stored closes and floors that trigger a replacement of members, permille.
    pub halfway: u64,
    /// Lost read requests among those repeated to the same node, permille.
    pub again: u64,
    /// Nodes whose disks are slow when they begin to take over partitions, permille.
    pub slow_gain: u64,
    /// Commits of floors, closes and promises that take very long, permille.
    pub slow_marks: u64,
    /// Slow commits of ring configs, permille. Other nodes already serve under the config meanwhile.
    pub slow_configs: u64,
    /// Commits of copied registers that slow the disk for a while, permille.
    pub slow_copies: u64,
    /// Stored closes and floors after which the disk is full, permille.
    pub full_at_close: u64,
    /// Weight of graceful restarts.
    pub stops: u64,
    /// Weight of restarts at new addresses.
    pub addresses: u64,
    /// Whether a majority is destroyed after the clients have finished: 0 or 1.
    pub disaster: u64,
    /// Whether clocks, even a majority of them, jump by up to years and stay wrong for a long time: 0 or 1.
    pub long_jumps: u64,
    /// Requests of transactions that are late, and arrive again up to seconds later, permille. Twice as many holds are lost.
    pub late_steps: u64,
    /// Weight of regions that are cut off.
    pub region_cuts: u64,
    /// The relative rate at which a region is cut off at a step of a ring change or floor raise; 0 disables it.
    pub cuts_at_steps: u64,
    /// The longest time for which a region is cut off, in microseconds.
    pub outage: u64,
    /// Lost messages between regions, permille.
    pub wan_loss: u64,
    /// Relays that are killed when they are asked to forward, permille.
    pub relay_kills: u64,
    /// Weight of regions that are destroyed.
    pub region_losses: u64,
    /// Weight of another member taking over as the absent one. Unless it is 0, some member is always absent.
    pub absences: u64,
    /// Power cuts that damage a file instead, permille.
    pub holes: u64,
}

impl Plan {
    /// Returns the plan that `seed` draws for a run of `ops` operations.
    #[must_use]
    pub fn draw(seed: u64, ops: u64) -> Self {
        Self::draw_world(seed, ops, true)
    }

    /// Works like [`Self::draw`], but never raises floors, whatever the seed, so that partitions may move.
    #[must_use]
    pub fn draw_without_floors(seed: u64, ops: u64) -> Self {
        Self::draw_world(seed, ops, false)
    }

    fn draw_world(seed: u64, ops: u64, floors: bool) -> Self {
        if HEALING_SEEDS.contains(&seed) {
            return Self::draw_healing(seed, ops);
        }
        if SICK_SEEDS.contains(&seed) {
            return Self::draw_cell(seed, ops);
        }
        if UPGRADE_SEEDS.contains(&seed) {
            let mut plan = Self::draw_world(seed - UPGRADE_SEEDS.start, ops, floors);
            plan.draw_upgrade();
            return plan;
        }
        let mut plan = Self::draw_family(seed, ops, floors);
        if plan.is_large() {
            plan.draw_large();
        } else {
            plan.draw_absences();
        }
        plan
    }

    fn draw_family(seed: u64, ops: u64, floors: bool) -> Self {
        let mut plan = Self::draw_all(seed, ops, floors);
        plan.draw_power();
        // A separate random sequence, so that the seed's other draws are unchanged.
        let mut rng = Rng::new(seed ^ 0x0057_0b5e);
        if rng.chance(300) {
            plan.faults.stops = rng.pick(&[1, 3]);
        }
        if plan.takes_snapshots() {
            plan.draw_snapshots();
            return plan;
        }
        if REGION_SEEDS.contains(&seed) {
            plan.draw_regions();
            return plan;
        }
        if CLOCK_SEEDS.contains(&seed) {
            (plan.faults.long_jumps, plan.ttl) = (1, true);
            plan.faults.jumps = plan.faults.jumps.max(1);
            if seed % 3 == 2 {
                plan.draw_registers();
            }
        }
        if LINEARIZABLE_SEEDS.contains(&seed) {
            plan.draw_registers();
        }
        if SIBLINGS_SEEDS.contains(&seed) {
            plan.draw_siblings();
        }
        if plan.has_transactions() {
            plan.draw_transactions();
            plan.antientropy |= plan.toggles_index() || plan.toggles_read_only();
        } else if plan.scans() {
            plan.draw_scans();
        }
        if READ_ONLY_SEEDS.contains(&seed) {
            plan.draw_read_only();
        }
        if plan.has_collections() {
            plan.draw_collections();
        }
        if plan.archives_receipts() {
            plan.draw_receipts();
        }
        if plan.follows_changes() {
            plan.draw_changes();
        }
        plan
    }

    fn draw_all(seed: u64, ops: u64, floors: bool) -> Self {
        let mut rng = Rng::new(seed);
        let rng = &mut rng;
        let nodes = rng.pick(&[1, 2, 3, 3, 3, 4, 5, 5, 6, 7]);
        let n = rng.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5]);
        let count = |count: u64| Quorum::Count(count as u8);
        // Named quorums keep their meaning when n changes.
        let (r, w) = match rng.below(8) {
            0 => (
                count(rng.between(1, u64::from(n))),
                count(rng.between(1, u64::from(n))),
            ),
            1 => (Quorum::One, Quorum::All),
            2 => (Quorum::All, Quorum::One),
            3 => (count(u64::from(n) / 2 + 1), count(u64::from(n) / 2 + 1)),
            _ => MAJORITIES,
        };
        let formation = rng.pick(&[
            Formation::Formed,
            Formation::Formed,
            Formation::Joined,
            Formation::Joined,
            Formation::Bootstrapped,
        ]);
        // A new cluster's bucket has the documented settings.
        let default = formation == Formation::Bootstrapped;
        let (n, (r, w)) = if default {
            (3, MAJORITIES)
        } else {
            (n, (r, w))
        };
        let fsync = !rng.chance(250);
        let gentle = rng.chance(200);
        let mut plan = Self {
            seed,
            ops,
            nodes,
            spares: 0,
            orderly: false,
            conflict: ConflictMode::Lww,
            formation,
            early: rng.chance(150),
            bits: rng.pick(&[0, 2, 4, 6]),
            n,
            r,
            w,
            own_quorums: rng.chance(300),
            repair: if default {
                ReadRepair::Blocking
            } else {
                rng.pick(&[
                    ReadRepair::Blocking,
                    ReadRepair::Blocking,
                    ReadRepair::Blocking,
                    ReadRepair::Async,
                    ReadRepair::Off,
                ])
            },
            sloppy: rng.chance(250),
            fsync,
            keys: rng.pick(&[1, 2, 3, 5, 20, 100]),
            clients: rng.between(1, 12),
            mix: [
                rng.between(1, 10),
                rng.between(1, 10),
                rng.pick(&[0, 0, 1, 4]),
                rng.pick(&[0, 0, 1]),
                rng.pick(&[0, 1, 2]),
            ],
            ttl: rng.chance(200),
            think: rng.pick(&[0, MS, 5 * MS, 20 * MS, 200 * MS]),
            // Less than the clock bound is ahead would keep a restarted node from writing.
            drift_max: rng.pick(&[15, 60]) * SECOND,
            hint_bytes_max: rng.pick(&[500, 5_000, 1 << 20, 1 << 20, 1 << 20]),
            hint_age_max: rng.pick(&[5 * SECOND, 10_800 * SECOND, 10_800 * SECOND]),
            ops_max: rng.pick(&[3, 1_000, 1_000, 1_000]),
            lingering_max: rng.pick(&[1, 1_000, 1_000]),
            faults: Faults::draw(rng),
            antientropy: rng.chance(500),
            floor_interval: 0,
            floor_margin: 0,
            overtime: 0,
            mutant: None,
            run: 0,
            skip: BTreeSet::new(),
            regions: None,
            upgrade: None,
            cell: None,
            majority_lost: false,
        };
        if gentle {
            plan.faults.keep_all_hints();
        }
        let storms = rng.chance(60);
        if storms {
            plan.storm();
        }
        if floors {
            plan.draw_floors();
        }
        if plan.floor_interval > 0 {
            plan.aim_at_marks(gentle);
            if !storms {
                plan.draw_floors_and_moves(gentle);
            }
            return plan;
        }
        let moves = rng.chance(800);
        if moves && !storms && rng.chance(800) {
            plan.move_ring(rng);
            plan.faults.force = u64::from(!gentle && rng.chance(700));
            plan.leave_gaps();
        }
        if !moves && !storms {
            plan.focus_faults();
        }
        plan
    }

    /// Sets one number by its name in [`NAMES`].
    ///
    /// # Errors
    /// When there is no such name.
    pub fn set(&mut self, name: &str, value: u64) -> Result<(), NoSuchName> {
        let faults = &mut self.faults;
        let field = match name {
            "nodes" => {
                // A layout of regions names its nodes.
                if self.regions.is_none() {
                    self.nodes = (value as usize).max(1);
                }
                return Ok(());
            }
            // With an interval of 0, faults would follow each other forever.
            "every" => {
                faults.every = value.max(1);
                return Ok(());
            }
            "ops" => &mut self.ops,
            "run" => &mut self.run,
            "keys" => &mut self.keys,
            "clients" => &mut self.clients,
            "think" => &mut self.think,
            "floor_interval" => {
                // Floors rise only with anti-entropy.
                self.antientropy |= value > 0;
                &mut self.floor_interval
            }
            "floor_margin" => &mut self.floor_margin,
            "overtime" => &mut self.overtime,
            "reads" => &mut self.mix[0],
            "writes" => &mut self.mix[1],
            "deletes" => &mut self.mix[2],
            "watches" => &mut self.mix[3],
            "lists" => &mut self.mix[4],
            "loss" => &mut faults.loss,
            "duplicates" => &mut faults.duplicates,
            "slow" => &mut faults.slow,
            "read_errors" => &mut faults.read_errors,
            "lies" => &mut faults.lies,
            "cuts" => &mut faults.cuts,
            "crashes" => &mut faults.crashes,
            "pauses" => &mut faults.pauses,
            "full" => &mut faults.full,
            "jumps" => &mut faults.jumps,
            "configs" => &mut faults.configs,
            "power" => &mut faults.power,
            "wipes" => &mut faults.wipes,
            "images" => &mut faults.images,
            "refusals" => &mut faults.refusals,
            "rot" => &mut faults.rot,
            "lags" => &mut faults.lags,
            "twins" => &mut faults.twins,
            "drift_ppm" => &mut faults.drift_ppm,
            "relics" => &mut faults.relics,
            "changes" => &mut faults.changes,
            "force" => &mut faults.force,
            "floor_loss" => &mut faults.floor_loss,
            "raise_loss" => &mut faults.raise_loss,
            "write_loss" => &mut faults.write_loss,
            "halfway" => &mut faults.halfway,
            "again" => &mut faults.again,
            "slow_gain" => &mut faults.slow_gain,
            "slow_marks" => &mut faults.slow_marks,
            "slow_configs" => &mut faults.slow_configs,
            "slow_copies" => &mut faults.slow_copies,
            "full_at_close" => &mut faults.full_at_close,
            "stops" => &mut faults.stops,
            "addresses" => &mut faults.addresses,
            "long_jumps" => &mut faults.long_jumps,
            "late_steps" => &mut faults.late_steps,
            "region_cuts" => &mut faults.region_cuts,
            "cuts_at_steps" => &mut faults.cuts_at_steps,
            "outage" => &mut faults.outage,
            "wan_loss" => &mut faults.wan_loss,
            "relay_kills" => &mut faults.relay_kills,
            "region_losses" => &mut faults.region_losses,
            "absences" => &mut faults.absences,
            "holes" => &mut faults.holes,
            "disaster" => &mut faults.disaster,
            _ => return Err(NoSuchName),
        };
        *field = value;
        Ok(())
    }

    /// Returns whether data that was reported as committed may be lost later.
    #[must_use]
    pub fn forgets(&self) -> bool {
        self.majority_lost || (!self.fsync && self.faults.can_crash() && self.faults.power == 0)
    }
}

impl Faults {
    fn draw(rng: &mut Rng) -> Self {
        let rare = rng.chance(150);
        let mut some = |choices: &[u64]| {
            if rng.chance(400) {
                rng.pick(choices)
            } else {
                0
            }
        };
        Self {
            loss: some(&[1, 10, 50, 200]),
            duplicates: some(&[0, 1, 10, 100]),
            slow: some(&[5, 50, 200]),
            read_errors: some(&[1, 20, 200]),
            lies: some(&[10, 100, 300]),
            cuts: some(&[1, 3]),
            crashes: some(&[1, 3]),
            pauses: some(&[1, 3]),
            full: some(&[1, 2]),
            jumps: some(&[1, 2]),
            configs: some(&[1, 3, 10]),
            power: some(&[1]),
            wipes: some(&[1]),
            images: some(&[1]),
            refusals: some(&[1, 10]),
            rot: some(&[1]),
            lags: some(&[1, 3]),
            twins: u64::from(rare),
            drift_ppm: some(&[50, 500, 20_000]),
            every: rng.pick(&[50 * MS, 300 * MS, SECOND, 4 * SECOND]),
            ..Self::default()
        }
    }

    /// Disables every fault that excuses a missing hint.
    fn keep_all_hints(&mut self) {
        (self.crashes, self.wipes, self.images, self.rot) = (0, 0, 0, 0);
        (self.full, self.refusals, self.power) = (0, 0, 0);
    }

    /// Returns whether nodes can crash.
    pub(crate) fn can_crash(&self) -> bool {
        let faults =
            self.crashes > 0 || self.power > 0 || self.wipes > 0 || self.images > 0 || self.rot > 0;
        faults
            || self.relay_kills + self.region_losses > 0
            || self.force > 0
            || self.absences > 0
            || self.addresses > 0
            || self.disaster > 0
    }

    /// Disables all faults, and keeps only their interval.
    pub(crate) fn calm(&mut self) {
        let every = self.every;
        *self = Self {
            every,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_floor_interval_enables_anti_entropy() {
        let mut plan = Plan {
            antientropy: false,
            ..Plan::draw_without_floors(0, 500)
        };
        assert_eq!(plan.set("floor_interval", SECOND), Ok(()));
        assert!(plan.antientropy);
    }

    #[test]
    fn worlds_raise_floors_and_move_partitions_and_some_do_both() {
        let (mut floors, mut moves, mut both) = (0, 0, 0);
        for seed in 0..1_000 {
            let plan = Plan::draw(seed, 500);
            let raises = plan.floor_interval > 0;
            both += u64::from(raises && plan.faults.changes > 0);
            floors += u64::from(raises);
            moves += u64::from(plan.faults.changes > 0);
            let without = Plan::draw_without_floors(seed, 500);
            assert_eq!(without.floor_interval, 0, "seed {seed}");
        }
        assert!(floors > 300, "{floors} seeds of a thousand raise floors");
        assert!(moves > 300, "{moves} seeds of a thousand move partitions");
        assert!(both > 150, "{both} seeds of a thousand do both");
    }
}
