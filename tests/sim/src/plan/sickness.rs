//! Worlds with sick nodes. In one range of seeds, nodes lose ranges of records to damaged files. The other is a table that
//! crosses one lasting fault with one operation.

use std::ops::Range;

use torc_protocol::time::{MS, SECOND};
use torc_ring::{Quorum, ReadRepair};

use super::{
    CHANGES_SEEDS, COLLECTION_SEEDS, Faults, Formation, LINEARIZABLE_SEEDS, MAJORITIES, Plan,
    REGION_SEEDS, SCAN_SEEDS, SIBLINGS_SEEDS, SNAPSHOT_SEEDS, TRANSACTION_SEEDS,
};
use crate::rng::Rng;

/// The seeds that draw damaged files, in worlds of the other ranges.
pub const HEALING_SEEDS: Range<u64> = 80_000_000_000_000..81_000_000_000_000;
/// The seeds of the table. Any [`CELLS`] consecutive ones draw each cell once.
pub const SICK_SEEDS: Range<u64> = 90_000_000_000_000..91_000_000_000_000;
/// The number of cells in the table.
pub const CELLS: u64 = (Sickness::ALL.len() * Operation::ALL.len()) as u64;

const HEALING_FAMILIES: [u64; 11] = [
    0,
    0,
    0,
    0,
    LINEARIZABLE_SEEDS.start,
    SIBLINGS_SEEDS.start,
    SCAN_SEEDS.start,
    TRANSACTION_SEEDS.start,
    CHANGES_SEEDS.start,
    REGION_SEEDS.start,
    COLLECTION_SEEDS.start,
];

/// A row of the table: what is wrong with one of five nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)] // the names say it
pub enum Sickness {
    Dead,
    Paused,
    HungFsync,
    HungReads,
    ReadErrors,
    DamagedBlock,
    CutOff,
    CutLink,
}

impl Sickness {
    /// All rows.
    pub const ALL: [Self; 8] = [
        Self::Dead,
        Self::Paused,
        Self::HungFsync,
        Self::HungReads,
        Self::ReadErrors,
        Self::DamagedBlock,
        Self::CutOff,
        Self::CutLink,
    ];
}

/// A column of the table: what must work meanwhile, through the other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)] // the names say it
pub enum Operation {
    Lww,
    Siblings,
    Linearizable,
    Transaction,
    BlockingPop,
    Join,
    Leave,
    Replacement,
    Revocation,
    Backup,
}

impl Operation {
    /// All columns.
    pub const ALL: [Self; 10] = [
        Self::Lww,
        Self::Siblings,
        Self::Linearizable,
        Self::Transaction,
        Self::BlockingPop,
        Self::Join,
        Self::Leave,
        Self::Replacement,
        Self::Revocation,
        Self::Backup,
    ];
}

impl Plan {
    /// Draws the world of a seed in [`HEALING_SEEDS`]. As with power cuts, nodes lose data and notice it.
    pub(super) fn draw_healing(seed: u64, ops: u64) -> Self {
        let offset = seed - HEALING_SEEDS.start;
        let family = HEALING_FAMILIES[offset as usize % HEALING_FAMILIES.len()];
        // Odd seeds have the latest cluster version.
        let mut plan = Self::draw(family + 2 * offset + 1, ops);
        let mut rng = Rng::new(seed ^ 0x0004_01e5);
        if plan.regions.is_none() && plan.formation != Formation::Bootstrapped && plan.n < 3 {
            (plan.n, (plan.r, plan.w)) = (3, MAJORITIES);
        }
        if plan.regions.is_none() {
            plan.nodes = plan.nodes.max(3);
        }
        // Orderly worlds with regions expect that no node is ever down.
        plan.orderly &= plan.regions.is_none();
        plan.fsync = false;
        let faults = &mut plan.faults;
        (faults.wipes, faults.images, faults.rot, faults.disaster) = (0, 0, 0, 0);
        (
            faults.twins,
            faults.relics,
            faults.force,
            faults.region_losses,
        ) = (0, 0, 0, 0);
        (faults.power, faults.holes) = (rng.pick(&[3, 10]), rng.pick(&[700, 1_000]));
        plan
    }

    /// Draws the world of a seed in [`SICK_SEEDS`]. It has no other fault.
    pub(super) fn draw_cell(seed: u64, ops: u64) -> Self {
        let offset = seed - SICK_SEEDS.start;
        let rows = Sickness::ALL.len() as u64;
        let operation = Operation::ALL[(offset % CELLS / rows) as usize];
        let family = match operation {
            Operation::Siblings => SIBLINGS_SEEDS.start,
            Operation::Linearizable | Operation::BlockingPop => LINEARIZABLE_SEEDS.start,
            Operation::Transaction => TRANSACTION_SEEDS.start,
            Operation::Backup => SNAPSHOT_SEEDS.start,
            _ => 0,
        };
        // The rows of a column share their world. These seeds have the latest cluster version, and no regions.
        let mut plan = Self::draw(family + offset / rows * 16 + 1, ops);
        if operation == Operation::Backup {
            // Its reads must not use up the clients' operations.
            plan.ops *= 4;
        }
        plan.cell = Some((Sickness::ALL[(offset % rows) as usize], operation));
        plan.faults = Faults {
            every: SECOND,
            force: 1,
            ..Faults::default()
        };
        (plan.nodes, plan.spares, plan.formation) = (5, 1, Formation::Formed);
        (plan.n, plan.r, plan.w, plan.bits) = (3, Quorum::Quorum, Quorum::Quorum, 4);
        (plan.orderly, plan.fsync, plan.antientropy) = (true, true, true);
        (plan.early, plan.own_quorums, plan.sloppy) = (false, false, false);
        (plan.repair, plan.ops_max, plan.keys) = (ReadRepair::Blocking, 1_000, plan.keys.max(20));
        plan.floor_margin = plan.floor_margin.max(5 * SECOND);
        // The clients keep running through the fault.
        plan.think = (60 * SECOND * plan.clients / ops.max(1)).max(MS);
        plan
    }
}
