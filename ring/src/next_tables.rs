//! Computes the owner tables of the next config.
//!
//! The config stores a table for each region and n in use, unless every member of the region owns every partition or
//! the tables would be too large ([`crate::owner_table::OWNERS_MAX`]). The current owners come from a stored table or
//! else from computed placement, so a config without tables also continues from its existing placement.

use std::collections::{BTreeMap, BTreeSet};

use crate::assign::assign;
use crate::config::{Bucket, Config, Member};
use crate::owner_table::OwnerTable;
use crate::placement::sites;
use crate::rebalance::{CurrentPlacement, rebalance};
use crate::region::{Replicas, members_in};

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

/// The tables of a joint configuration's target ring.
pub(crate) fn target_tables(joint: &Config) -> Vec<OwnerTable> {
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
    for ((region, n), from) in order {
        let (before, after) = (
            members_in(&joint.current, &region),
            members_in(target, &region),
        );
        let stored = joint.table(&region, from);
        let next = if before == after && n == from {
            stored
                .filter(|_| OwnerTable::has_room(n, bits, stored_owners))
                .cloned()
        } else if !needs_table(&after, n, bits, stored_owners) {
            None
        } else if from == 0 {
            Some(fresh_table(&after, n, bits))
        } else {
            Some(next_table((&before, from), stored, (&after, n), bits))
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
            tables.push(fresh_table(&members, n, bits).in_region(&region));
        }
    }
    tables
}

fn needs_table(members: &[Member], n: u8, bits: u8, stored_owners: usize) -> bool {
    members.len() > usize::from(n) && OwnerTable::has_room(n, bits, stored_owners)
}

/// Spreads the owners as evenly as possible, since no data is in place.
fn fresh_table(members: &[Member], n: u8, bits: u8) -> OwnerTable {
    let (sites, each) = (sites(members), usize::from(n));
    let present = CurrentPlacement {
        sites: &sites,
        rows: &assign(&sites, each, bits).owners,
        each,
        is_empty: true,
    };
    OwnerTable::pack(n, &rebalance(&present, &sites, each, bits), sites.len())
}

/// Continues from the current owners, which are in `stored` or else computed.
fn next_table(
    (current, from): (&[Member], u8),
    stored: Option<&OwnerTable>,
    (target, n): (&[Member], u8),
    bits: u8,
) -> OwnerTable {
    let (before, after) = (sites(current), sites(target));
    let rows = stored
        .and_then(|table| table.unpack(before.len(), bits))
        .unwrap_or_else(|| assign(&before, usize::from(from), bits).owners);
    let present = CurrentPlacement {
        sites: &before,
        rows: &rows,
        each: usize::from(from).min(before.len()),
        is_empty: false,
    };
    let rows = rebalance(&present, &after, usize::from(n), bits);
    OwnerTable::pack(n, &rows, after.len())
}
