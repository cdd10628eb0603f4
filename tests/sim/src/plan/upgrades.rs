//! Worlds that start at the cluster version of a release, and finalize the upgrade while clients run and faults occur.

use std::ops::Range;

use torc_ring::{ClusterVersion, ConflictMode, Feature};

use super::{Formation, Plan};
use crate::rng::Rng;

/// Each of these seeds draws the world of its offset in the range, with an upgrade.
pub const UPGRADE_SEEDS: Range<u64> = 100_000_000_000_000..200_000_000_000_000;

/// The cluster versions of 0.1.0 to 0.5.0.
pub const RELEASED_VERSIONS: [ClusterVersion; 5] = [
    ClusterVersion(1),
    ClusterVersion(8),
    ClusterVersion(16),
    ClusterVersion(30),
    ClusterVersion(35),
];

/// The upgrade of one world.
#[derive(Clone, Copy, Debug)]
pub struct Upgrade {
    /// The version of the first config.
    pub from: ClusterVersion,
    /// Operators try to finalize once clients have issued this many permille of their operations.
    pub after_permille: u64,
}

impl Plan {
    /// Chooses one of the releases that has the features for which the world exists.
    pub(super) fn draw_upgrade(&mut self) {
        let needs = [
            (self.faults.addresses > 0, Feature::MembershipRepair),
            (self.faults.long_jumps > 0, Feature::ClockOffset),
            (self.conflict != ConflictMode::Lww, Feature::Siblings),
            (self.scans(), Feature::OrderedKeys),
            (self.toggles_read_only(), Feature::ReadOnly),
            (self.has_transactions(), Feature::Transactions),
            (self.follows_changes(), Feature::ChangeStream),
            (self.regions.is_some(), Feature::Regions),
            (self.is_contended(), Feature::BusyKeys),
            (self.takes_snapshots(), Feature::Snapshots),
            (self.has_collections(), Feature::Collections),
        ];
        let mut versions = RELEASED_VERSIONS.to_vec();
        for (is_needed, feature) in needs {
            versions.retain(|&version| !is_needed || version >= feature.version());
        }
        let mut rng = Rng::new(self.seed ^ 0x0f17_a11e);
        self.upgrade = Some(Upgrade {
            from: rng.pick(&versions),
            after_permille: rng.between(100, 700),
        });
        // A node bootstraps at the newest version.
        if self.formation == Formation::Bootstrapped {
            self.formation = Formation::Joined;
        }
    }
}
