//! The owners of all partitions, stored in the config.
//!
//! A stored table can be edited minimally for a membership change; one computed from the members alone cannot
//! (`docs/internals/ring-balance.md`). A table is validated before use: each partition has the right number of owners,
//! all distinct members.
//!
//! Encoding: for each partition in order, `min(n, members)` indexes into the region's members (ordered by id), in
//! order of preference. Each takes as many bits as the highest index needs, most significant bit first. The
//! last byte is padded with zeros.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::config::REPLICAS_MAX;
use crate::config::region::default_region;

/// Maximum entries in all tables of one ring: n × partitions, summed over the values of n. At 1,000 members
/// that is 120 KiB. A table that does not fit is not stored, and its owners are computed; with that many
/// partitions, computed placement moves just as little data.
pub const OWNERS_MAX: usize = 3 << 15;

/// The owners of all partitions in one region, for one n.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerTable {
    n: u8,
    packed: Vec<u8>,
    #[serde(skip, default = "default_region")]
    pub(crate) region: String,
}

impl fmt::Debug for OwnerTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.packed.len();
        write!(f, "OwnerTable {{ n: {}, {bytes} bytes }}", self.n)
    }
}

impl OwnerTable {
    /// Wraps received bytes. They are not checked until [`crate::Config::validate`].
    #[must_use]
    pub fn from_bytes(n: u8, packed: Vec<u8>) -> Self {
        let region = default_region();
        Self { n, packed, region }
    }

    /// Returns the same table for the members of `region`.
    #[must_use]
    pub fn in_region(self, region: &str) -> Self {
        let region = region.to_owned();
        Self { region, ..self }
    }

    /// Returns the region whose members the table refers to.
    #[must_use]
    pub fn region(&self) -> &str {
        &self.region
    }

    /// Returns the region and n, by which tables are ordered.
    pub(crate) fn key(&self) -> (&str, u8) {
        (&self.region, self.n)
    }

    /// Returns the bytes, in the encoding that the module documentation describes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.packed
    }

    /// Returns the table's replication factor, 1..=16.
    #[must_use]
    pub fn n(&self) -> u8 {
        self.n
    }

    /// Whether a table for this n fits next to tables with `named` entries in total.
    pub(crate) fn has_room(n: u8, partition_bits: u8, named: usize) -> bool {
        named + (usize::from(n) << partition_bits) <= OWNERS_MAX
    }

    /// `rows` holds the owners of each partition as positions below `members`.
    pub(crate) fn pack(n: u8, rows: &[u32], members: usize) -> Self {
        let width = width(members);
        let mut packed = Vec::with_capacity((rows.len() * width as usize).div_ceil(8));
        let (mut pending, mut filled) = (0_u32, 0);
        for &owner in rows {
            pending = pending << width | owner;
            filled += width;
            while filled >= 8 {
                filled -= 8;
                packed.push((pending >> filled) as u8);
                pending &= (1 << filled) - 1;
            }
        }
        if filled > 0 {
            packed.push((pending << (8 - filled)) as u8);
        }
        Self::from_bytes(n, packed)
    }

    /// Returns the owners of each partition as indexes below `members`, or `None` if the table is invalid for
    /// these numbers of members and partitions.
    pub(crate) fn unpack(&self, members: usize, partition_bits: u8) -> Option<Vec<u32>> {
        let each = usize::from(self.n).min(members);
        if each == 0 || self.n > REPLICAS_MAX {
            return None;
        }
        let count = each << partition_bits;
        let width = width(members);
        if self.packed.len() != (count * width as usize).div_ceil(8) {
            return None;
        }
        let mut rows = Vec::with_capacity(count);
        let (mut pending, mut filled) = (0_u32, 0);
        for &byte in &self.packed {
            pending = pending << 8 | u32::from(byte);
            filled += 8;
            while filled >= width && rows.len() < count {
                filled -= width;
                rows.push(pending >> filled);
                pending &= (1 << filled) - 1;
            }
        }
        let is_row = |row: &[u32]| {
            (0_usize..)
                .zip(row)
                .all(|(at, &owner)| (owner as usize) < members && !row[..at].contains(&owner))
        };
        (pending == 0 && rows.chunks(each).all(is_row)).then_some(rows)
    }
}

/// Bits per index into a list of `members`, 1..=10 for a valid config.
fn width(members: usize) -> u32 {
    let last = members.saturating_sub(1) as u32;
    (u32::BITS - last.leading_zeros()).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_survives_packing_at_every_width() {
        for members in [1_usize, 2, 3, 4, 5, 127, 128, 129, 999, 1000] {
            for n in [1_u8, 2, 3, 16] {
                let each = usize::from(n).min(members);
                let rows: Vec<u32> = (0..32_usize)
                    .flat_map(|p| (0..each).map(move |at| ((p * 7 + at) % members) as u32))
                    .collect();
                let table = OwnerTable::pack(n, &rows, members);
                assert_eq!(table.unpack(members, 5), Some(rows), "{members} members");
                assert_eq!(table.unpack(members, 4), None, "too long");
                assert_eq!(table.unpack(members, 6), None, "too short");
            }
        }
    }

    #[test]
    fn the_bytes_of_a_table_are_pinned() {
        // Four partitions, two owners each of five: three bits for each position.
        let table = OwnerTable::pack(2, &[0, 1, 4, 2, 3, 0, 1, 4], 5);
        assert_eq!(table.as_bytes(), [0b0000_0110, 0b0010_0110, 0b0000_1100]);
        let table = OwnerTable::pack(1, &[1, 0, 1], 2);
        assert_eq!(table.as_bytes(), [0b1010_0000]);
    }

    #[test]
    fn malformed_tables_are_rejected() {
        let good = OwnerTable::pack(2, &[0, 1, 2, 0], 3);
        assert!(good.unpack(3, 1).is_some());
        let twice = OwnerTable::pack(2, &[0, 1, 2, 2], 3);
        assert_eq!(twice.unpack(3, 1), None, "duplicate owner");
        let stranger = OwnerTable::pack(2, &[0, 1, 3, 0], 3);
        assert_eq!(stranger.unpack(3, 1), None, "index 3 is out of range");
        let mut filled = OwnerTable::pack(1, &[0, 1], 2);
        filled.packed[0] |= 1;
        assert_eq!(filled.unpack(2, 1), None, "nonzero padding");
        assert_eq!(OwnerTable::from_bytes(0, Vec::new()).unpack(3, 1), None);
        assert_eq!(OwnerTable::from_bytes(17, vec![0; 64]).unpack(3, 1), None);
        assert_eq!(good.unpack(0, 1), None);
    }
}
