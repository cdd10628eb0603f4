//! What one seed draws: the cluster, the workload, and which faults there are.
//!
//! Each run has only some of the kinds of faults, at its own rates: rare mixes are found sooner that way
//! (Groce et al., "Swarm Testing", 2012).

use std::collections::BTreeSet;

use torc_protocol::mutant::Mutant;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{ConflictMode, Quorum, ReadRepair};

use crate::rng::Rng;

mod changes;
mod read_only;
mod regions;
mod registers;
mod scans;
mod siblings;
mod themes;
mod transactions;

pub use self::changes::CHANGES_SEEDS;
pub(crate) use self::changes::LARGE_LOG;
pub use self::read_only::READ_ONLY_SEEDS;
pub(crate) use self::regions::PerRegion;
pub use self::regions::{REGION_SEEDS, REGIONS, Region, Regions};
pub use self::registers::{LINEARIZABLE_SEEDS, RECEIPT_SEEDS};
pub use self::scans::{MULTI_STEP_SEEDS, SCAN_SEEDS};
pub use self::siblings::SIBLINGS_SEEDS;
pub use self::transactions::TRANSACTION_SEEDS;

/// The seeds that draw long clock jumps. Every third has a `linearizable` bucket.
pub const CLOCK_SEEDS: std::ops::Range<u64> = 3_000_000_000_000..4_000_000_000_000;

/// r and w of a bucket by default.
const MAJORITIES: (Quorum, Quorum) = (Quorum::Quorum, Quorum::Quorum);

/// Everything that is drawn before a run begins.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Where all else comes from.
    pub seed: u64,
    /// Operations of clients.
    pub ops: u64,
    /// Nodes that make up the cluster at first, 1..=7.
    pub nodes: usize,
    /// Further nodes, which begin when an operator starts them.
    pub spares: usize,
    /// Operators change the ring only as `torc` lets them when nothing is wrong: nodes join by asking, leave, and
    /// get other shares and numbers of replicas. Clients have time, and shards hear at once what their node
    /// hears.
    pub orderly: bool,
    /// How they become a cluster.
    pub formation: Formation,
    /// Clients do not wait until the cluster is complete.
    pub early: bool,
    /// Partitions as a power of two.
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
    /// Whether some writes may use stand-ins.
    pub sloppy: bool,
    /// Whether commits are fsynced before they count.
    pub fsync: bool,
    /// Keys.
    pub keys: u64,
    /// Clients, each with one operation at a time.
    pub clients: u64,
    /// Reads, writes, deletes, watches, lists: relative weights.
    pub mix: [u64; 5],
    /// Whether some values have a time to live.
    pub ttl: bool,
    /// Typical pause of a client between operations, in microseconds.
    pub think: u64,
    /// Allowed clock drift, in microseconds.
    pub drift_max: u64,
    /// Bound of a shard's hints per target, in bytes.
    pub hint_bytes_max: u64,
    /// Greatest age of hints, in microseconds.
    pub hint_age_max: u64,
    /// Requests that a shard works on at a time.
    pub ops_max: usize,
    /// Answered writes that a shard remembers.
    pub lingering_max: usize,
    /// What goes wrong.
    pub faults: Faults,
    /// Whether owners compare their copies.
    pub antientropy: bool,
    /// How often floors are raised at most, on average, in microseconds; 0 for never.
    pub floor_interval: u64,
    /// How old tombstones have to be before they are collected, in microseconds: far less than a node takes,
    /// so that what may never be late is late often.
    pub floor_margin: u64,
    /// A deliberate bug in all nodes.
    pub mutant: Option<Mutant>,
    /// Tells runs of the same plan apart.
    pub run: u64,
    /// Faults that are left out, by their number in the run.
    pub skip: BTreeSet<u64>,
    /// The regions, if there are several.
    pub regions: Option<Regions>,
    /// Set during a run, once a majority of the members is destroyed.
    pub majority_lost: bool,
}

/// Numbers of a plan that can be set by name; those from `loss` on are rates of faults, 0 for none.
pub const NAMES: [&str; 57] = [
    "nodes",
    "ops",
    "run",
    "keys",
    "clients",
    "think",
    "floor_interval",
    "floor_margin",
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
];

/// Nothing in a plan is called so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoSuchName;

/// How the nodes of a run become a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Formation {
    /// The first config, with all of them in it, is on their disks.
    Formed,
    /// The first config names one node, the others join it.
    Joined,
    /// One node is bootstrapped with the bucket's default settings, the others join it.
    Bootstrapped,
}

/// Rates of faults; 0 where a run has none of a kind.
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
    /// Wrong beliefs about who is alive, permille per look.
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
    /// Weight of power cuts, where commits are not fsynced: what was not synced is gone, and the node comes back
    /// under its id. Lives that end otherwise lose nothing there.
    pub power: u64,
    /// Weight of lost data directories: the node comes back as a new one.
    pub wipes: u64,
    /// Weight of disks that are set back to an older image.
    pub images: u64,
    /// Commits that are refused as if even the reserve were gone, permille.
    pub refusals: u64,
    /// Weight of disks that go bad: some keys cannot be read any more, until the node is replaced.
    pub rot: u64,
    /// Weight of slow links, one-way.
    pub lags: u64,
    /// Weight of records with an equal version and another value, which nothing can make but a fault.
    pub twins: u64,
    /// How fast or slow clocks may be, in millionths.
    pub drift_ppm: u64,
    /// Weight of lost files in whose place older ones come to light.
    pub relics: u64,
    /// Weight of operators who change the ring.
    pub changes: u64,
    /// Whether operators give up nodes that have died, and what these have: 0 or 1.
    pub force: u64,
    /// Lost messages about floors, permille.
    pub floor_loss: u64,
    /// The same of the last step of a raise alone, on top of that.
    pub raise_loss: u64,
    /// Writes that are lost on their way to an owner, permille.
    pub write_loss: u64,
    /// Closes and floors on disks at which an operator lets others be members, permille.
    pub halfway: u64,
    /// Lost questions of reads that were put to the same node before, permille.
    pub again: u64,
    /// Nodes whose disks are slow when they begin to take over partitions, permille.
    pub slow_gain: u64,
    /// Commits of floors, closes and promises that take very long, permille.
    pub slow_marks: u64,
    /// Commits of ring configs that take long, permille: others serve under them already.
    pub slow_configs: u64,
    /// Commits of copied registers from which on the disk is slow for a while, permille.
    pub slow_copies: u64,
    /// Closes and floors on disks that are full from then on, permille.
    pub full_at_close: u64,
    /// Weight of nodes that are stopped in order, and started again.
    pub stops: u64,
    /// Weight of restarts at new addresses.
    pub addresses: u64,
    /// Whether a majority is destroyed after the clients have finished: 0 or 1.
    pub disaster: u64,
    /// Whether clocks, a majority too, jump by up to years and stay wrong for long: 0 or 1.
    pub long_jumps: u64,
    /// Requests of transactions that are late, and arrive again up to seconds later, permille.
    pub late_steps: u64,
    /// Weight of regions that are cut off.
    pub region_cuts: u64,
    /// How often a step of a ring change or floor raise is when a region is cut off; 0 for never.
    pub cuts_at_steps: u64,
    /// The longest time for which a region is cut off, in microseconds.
    pub outage: u64,
    /// Lost messages between regions, permille.
    pub wan_loss: u64,
    /// Relays that are killed when they are asked to forward, permille.
    pub relay_kills: u64,
    /// Weight of regions that are destroyed.
    pub region_losses: u64,
}

impl Plan {
    /// What `seed` draws, for a run of `ops` operations.
    #[must_use]
    pub fn draw(seed: u64, ops: u64) -> Self {
        Self::draw_world(seed, ops, true)
    }

    /// The same where no floor is raised, whatever the seed says, so that partitions may move.
    #[must_use]
    pub fn draw_without_floors(seed: u64, ops: u64) -> Self {
        Self::draw_world(seed, ops, false)
    }

    fn draw_world(seed: u64, ops: u64, floors: bool) -> Self {
        let mut plan = Self::draw_all(seed, ops, floors);
        plan.draw_power();
        // A sequence of its own: the rest of a seed stays as it was.
        let mut rng = Rng::new(seed ^ 0x0057_0b5e);
        if rng.chance(300) {
            plan.faults.stops = rng.pick(&[1, 3]);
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
        // Those that are named stay what they are when n changes.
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
            mutant: None,
            run: 0,
            skip: BTreeSet::new(),
            regions: None,
            majority_lost: false,
        };
        if gentle {
            plan.faults.spare_hints();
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
            plan.sharpen();
        }
        plan
    }

    /// Sets one number by its name: those of [`NAMES`].
    ///
    /// # Errors
    /// When there is no such name.
    pub fn set(&mut self, name: &str, value: u64) -> Result<(), NoSuchName> {
        let faults = &mut self.faults;
        let place = match name {
            "nodes" => {
                // A layout of regions names its nodes.
                if self.regions.is_none() {
                    self.nodes = (value as usize).max(1);
                }
                return Ok(());
            }
            // At no distance at all the first fault would be followed by others for ever.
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
                // No floor rises unless owners compare their copies.
                self.antientropy |= value > 0;
                &mut self.floor_interval
            }
            "floor_margin" => &mut self.floor_margin,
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
            "disaster" => &mut faults.disaster,
            _ => return Err(NoSuchName),
        };
        *place = value;
        Ok(())
    }

    /// Whether data that was reported committed may be gone later.
    #[must_use]
    pub fn forgets(&self) -> bool {
        self.majority_lost || (!self.fsync && self.faults.end_lives() && self.faults.power == 0)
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

    /// Without anything that excuses a missing hint.
    fn spare_hints(&mut self) {
        (self.crashes, self.wipes, self.images, self.rot) = (0, 0, 0, 0);
        (self.full, self.refusals, self.power) = (0, 0, 0);
    }

    /// Whether lives of nodes end without a warning.
    pub(crate) fn end_lives(&self) -> bool {
        let faults =
            self.crashes > 0 || self.power > 0 || self.wipes > 0 || self.images > 0 || self.rot > 0;
        faults
            || self.relay_kills + self.region_losses > 0
            || self.force > 0
            || self.addresses > 0
            || self.disaster > 0
    }

    /// The same without anything that goes wrong by itself.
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
    fn floors_that_are_asked_for_can_rise() {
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
