//! Computes the owner tables of the next config.
//!
//! The config stores a table for each region and n in use, unless every member of the region owns every partition or
//! the tables would be too large ([`crate::placement::owner_table::OWNERS_MAX`]). The current owners come from a stored table or
//! else from computed placement, so a config without tables also continues from its existing placement.

use std::collections::{BTreeMap, BTreeSet};

use crate::Feature;
use crate::config::region::{Replicas, members_in};
use crate::config::{Bucket, Config, Member, NodeId};
use crate::placement::assign::assign;
use crate::placement::owner_table::OwnerTable;
use crate::placement::rebalance::{Constraints, CurrentPlacement, rebalance};
use crate::placement::{Site, sites};

/// Pairs of a region and a replica count.
pub(crate) type TableKeys = BTreeSet<(String, u8)>;

impl Config {
    /// Returns the tables that the buckets need in one ring.
    pub(crate) fn table_keys(&self, placement: fn(&Self, &Bucket) -> Replicas) -> TableKeys {
        let mut keys = TableKeys::new();
        for bucket in &self.buckets {
            let replicas = placement(self, bucket);
            keys.extend(replicas.iter().map(|(region, n)| (region.to_owned(), n)));
        }
        keys
    }

    fn table(&self, region: &str, n: u8) -> Option<&OwnerTable> {
        self.tables.iter().find(|table| table.key() == (region, n))
    }
}

/// The tables of a joint configuration's target ring. `before` is the previous config, whose target it may amend.
pub(crate) fn target_tables(
    joint: &Config,
    before: &Config,
    absent: &BTreeSet<NodeId>,
) -> Vec<OwnerTable> {
    let Some(target) = &joint.target else {
        return Vec::new();
    };
    // Maps each target table to the current n whose owners it starts from: its own, if a bucket already uses it,
    // and 0 if its buckets are new to the region.
    let present = joint.table_keys(Config::placement);
    let mut from: BTreeMap<(String, u8), u8> = BTreeMap::new();
    for bucket in &joint.buckets {
        let before = joint.placement(bucket);
        for (region, n) in joint.target_placement(bucket).iter() {
            let key = (region.to_owned(), n);
            let start = if present.contains(&key) {
                n
            } else {
                before.get(region)
            };
            let known = from.entry(key).or_default();
            if *known == 0 {
                *known = start;
            }
        }
    }
    // Stored tables go first so that they stay stored: falling back to computed placement would move most data.
    let mut order: Vec<((String, u8), u8)> = from.into_iter().collect();
    order.sort_by_key(|((region, n), from)| (joint.table(region, *from).is_none(), *n));
    let (mut tables, bits) = (Vec::new(), joint.partition_bits);
    let mut stored_owners = 0;
    let planner = Planner {
        joint,
        before,
        absent,
    };
    let rebalances = joint.extensions.running_change.rebalances;
    for ((region, n), from) in order {
        let (before, after) = (
            members_in(&joint.current, &region),
            members_in(target, &region),
        );
        let stored = joint.table(&region, from);
        let next = if before == after && n == from && !rebalances {
            stored
                .filter(|_| OwnerTable::has_room(n, bits, stored_owners))
                .cloned()
        } else if !needs_table(&after, n, bits, stored_owners) {
            None
        } else if from == 0 {
            Some(fresh_table(joint, &after, n, absent))
        } else {
            Some(planner.next_table(&region, (&before, from), (&after, n)))
        };
        if let Some(table) = next {
            stored_owners += usize::from(n) << bits;
            tables.push(table.in_region(&region));
        }
    }
    tables.sort_by(|a, b| a.key().cmp(&b.key()));
    tables
}

/// The tables of a ring without keys.
pub(crate) fn fresh_tables(config: &Config) -> Vec<OwnerTable> {
    let (mut tables, bits) = (Vec::new(), config.partition_bits);
    let mut stored_owners = 0;
    for (region, n) in config.table_keys(Config::placement) {
        let members = members_in(&config.current, &region);
        if needs_table(&members, n, bits, stored_owners) {
            stored_owners += usize::from(n) << bits;
            tables.push(fresh_table(config, &members, n, &BTreeSet::new()).in_region(&region));
        }
    }
    tables
}

fn needs_table(members: &[Member], n: u8, bits: u8, stored_owners: usize) -> bool {
    members.len() > usize::from(n) && OwnerTable::has_room(n, bits, stored_owners)
}

/// Spreads the owners as evenly as possible, since no data is in place. An absent member gets only what no other can take.
fn fresh_table(
    config: &Config,
    members: &[Member],
    n: u8,
    absent: &BTreeSet<NodeId>,
) -> OwnerTable {
    let (mut up, bits) = (members.to_vec(), config.partition_bits);
    up.retain(|member| !absent.contains(&member.id));
    let (all, up) = (
        sites(members),
        sites(if up.is_empty() { members } else { &up }),
    );
    let each = usize::from(n).min(up.len());
    let present = CurrentPlacement {
        sites: &up,
        rows: &assign(&up, each, bits).owners,
        each,
        is_empty: true,
    };
    let constraints = Constraints {
        pinned: all.iter().map(|site| absent.contains(&site.id)).collect(),
        spreads: config.supports(Feature::SpreadPlacement),
        ..Constraints::default()
    };
    let rows = rebalance(&present, &all, usize::from(n), bits, &constraints);
    OwnerTable::pack(n, &rows, all.len())
}

/// Returns the owners of each partition as positions in `sites`, from `stored` or else computed.
fn rows_of(sites: &[Site], stored: Option<&OwnerTable>, n: u8, bits: u8) -> Vec<u32> {
    stored
        .and_then(|table| table.unpack(sites.len(), bits))
        .unwrap_or_else(|| assign(sites, usize::from(n), bits).owners)
}

/// The inputs that all tables of one target ring share.
struct Planner<'a> {
    joint: &'a Config,
    before: &'a Config,
    absent: &'a BTreeSet<NodeId>,
}

impl Planner<'_> {
    /// Continues from the current owners.
    fn next_table(
        &self,
        region: &str,
        (current, from): (&[Member], u8),
        (target, n): (&[Member], u8),
    ) -> OwnerTable {
        let bits = self.joint.partition_bits;
        let (old, new) = (sites(current), sites(target));
        let rows = rows_of(&old, self.joint.table(region, from), from, bits);
        let present = CurrentPlacement {
            sites: &old,
            rows: &rows,
            each: usize::from(from).min(old.len()),
            is_empty: self.joint.extensions.running_change.rebalances,
        };
        let is_pinned =
            |site: &Site| self.absent.contains(&site.id) && self.joint.is_current(site.id);
        let constraints = Constraints {
            pinned: new.iter().map(is_pinned).collect(),
            frozen: self.lacking_sources(&present),
            earlier: self.earlier_target(region, n),
            spreads: self.joint.supports(Feature::SpreadPlacement),
        };
        let rows = rebalance(&present, &new, usize::from(n), bits, &constraints);
        OwnerTable::pack(n, &rows, new.len())
    }

    /// Returns for each partition whether too few of its replicas are up for a transfer.
    fn lacking_sources(&self, present: &CurrentPlacement<'_>) -> Vec<bool> {
        let lacks = |row: &[u32]| {
            let owners = row.iter().map(|&site| present.sites[site as usize].id);
            let remaining = owners.filter(|node| !self.joint.abandoned.contains(node));
            let up = remaining.clone().filter(|node| !self.absent.contains(node));
            up.count() < remaining.count().min(row.len() / 2 + 1)
        };
        present
            .rows
            .chunks(present.each.max(1))
            .map(lacks)
            .collect()
    }

    /// Returns the owners of each partition in the target ring that is being amended; nothing if there is none.
    fn earlier_target(&self, region: &str, n: u8) -> Vec<Vec<NodeId>> {
        let members = members_in(self.before.target.as_deref().unwrap_or_default(), region);
        if members.is_empty() {
            return Vec::new();
        }
        let mut tables = self.before.target_tables.iter();
        let stored = tables.find(|table| table.key() == (region, n));
        let sites = sites(&members);
        let rows = rows_of(&sites, stored, n, self.joint.partition_bits);
        let ids = |row: &[u32]| row.iter().map(|&site| sites[site as usize].id).collect();
        rows.chunks(usize::from(n).min(sites.len()))
            .map(ids)
            .collect()
    }
}
