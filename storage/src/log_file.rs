//! Reads the framing that RocksDB's MANIFEST and WALs share, and describes the first invalid record.
//!
//! RocksDB stops at an invalid record, or skips it, without telling an interrupted write from later damage. An
//! interrupted write loses whole sectors or the end of the file. It does not invert one bit, and nothing was synced
//! after it. Source: db/log_format.h and `Reader::ReadPhysicalRecord` in db/log_reader.cc, RocksDB 11.8.
//!
//! ```text
//! checksum u32 ‖ length u16 ‖ type u8 ‖ file number u32, in a WAL only ‖ payload      (little endian)
//! ```
//!
//! A record is split into fragments of that format at block boundaries.

use std::io::{self, Read};

use crc_fast::crc32_iscsi as crc32c;

/// Block size in bytes. A block that has no room for another header is padded with zeros.
const BLOCK: usize = 32 << 10;
/// The smallest unit that a disk writes, in bytes.
const SECTOR: usize = 512;
/// The checksum covers a fragment from its type on.
const TYPE_OFFSET: usize = 6;
/// CRC-32C's polynomial, reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// RocksDB rotates a checksum and adds this before storing it (util/crc32c.h).
const MASK_DELTA: u32 = 0xa282_ead8;
/// Number of leading bytes of each record that [`scan`] reports.
pub(crate) const PREFIX_BYTES: usize = 13;

/// The kind of a log file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Format {
    Manifest,
    /// A WAL with this file number. A recycled one also holds fragments with older numbers, which are invalid.
    Wal(u32),
}

/// The start of a record. The rest of it may be missing or invalid.
pub(crate) struct Record<'a> {
    /// The first [`PREFIX_BYTES`] of the payload, or all of a shorter one.
    pub(crate) prefix: &'a [u8],
    /// Whether it lies after the file's first fault.
    pub(crate) follows_fault: bool,
    /// Whether it was found by searching a damaged block, so that it could be part of a user's value.
    pub(crate) is_searched: bool,
}

/// The first position in a file that holds no valid fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) offset: u64,
    /// Whether inverting one bit would make the fragment valid.
    pub(crate) is_bit_flip: bool,
    /// How an interrupted append could have caused the fault, if at all.
    pub(crate) tear: Option<Tear>,
}

/// The traces of an interrupted append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tear {
    /// The file ends within the fragment.
    Short,
    /// Part of the fragment reads as zeros.
    Zeros,
}

/// Calls `visit` for each record whose start is valid, also after a fault. Returns the first fault.
pub(crate) fn scan(
    mut file: impl Read,
    format: Format,
    mut visit: impl FnMut(Record<'_>),
) -> io::Result<Option<Fault>> {
    let mut block = Vec::with_capacity(BLOCK);
    let (mut fault, mut flipped_padding) = (None, None);
    let mut prefix: Option<Vec<u8>> = None;
    // Search only near valid fragments: the rest of a recycled WAL is stale.
    let mut search_end = BLOCK as u64;
    for start in (0..).step_by(BLOCK) {
        block.clear();
        if file.by_ref().take(BLOCK as u64).read_to_end(&mut block)? == 0 {
            break;
        }
        let (mut at, mut is_searched) = (0, false);
        while at < block.len() && at + format.header_len() <= BLOCK {
            let Some((header, fragment)) = format.fragment(&block[at..]) else {
                let offset = start + at as u64;
                fault.get_or_insert_with(|| format.fault(offset, &block[at..], BLOCK - at));
                (prefix, is_searched) = (None, true);
                at = if start < search_end { at + 1 } else { BLOCK };
                continue;
            };
            fault = fault.or(flipped_padding);
            if header.is_first {
                prefix = Some(Vec::new());
            }
            if let Some(bytes) = &mut prefix {
                let payload = fragment[format.header_len()..].iter();
                bytes.extend(payload.take(PREFIX_BYTES - bytes.len()));
            }
            if let Some(prefix) = prefix.take_if(|it| header.is_last || it.len() == PREFIX_BYTES) {
                visit(Record {
                    prefix: &prefix,
                    follows_fault: fault.is_some(),
                    is_searched,
                });
            }
            at += header.len;
            search_end = start + 2 * BLOCK as u64;
        }
        // Padding is written with the next fragment, so it may be stale unless one follows.
        let padding = block.get(at..).unwrap_or_default();
        let set_bits: u32 = padding.iter().map(|byte| byte.count_ones()).sum();
        flipped_padding = (set_bits == 1).then_some(Fault {
            offset: start + at as u64,
            is_bit_flip: true,
            tear: None,
        });
    }
    Ok(fault)
}

#[derive(Clone, Copy)]
struct Header {
    /// Length of the fragment in bytes, with its header.
    len: usize,
    is_first: bool,
    is_last: bool,
}

impl Format {
    fn header_len(self) -> usize {
        match self {
            Self::Manifest => 7,
            Self::Wal(_) => 11,
        }
    }

    /// Returns the length that the header at the start of `bytes` claims, valid or not.
    fn claimed_len(self, bytes: &[u8]) -> usize {
        self.header_len() + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]))
    }

    fn header(self, bytes: &[u8]) -> Option<Header> {
        let (kind, number) = bytes.get(TYPE_OFFSET..self.header_len())?.split_first()?;
        let kind = match self {
            Self::Manifest => *kind,
            Self::Wal(own) if number == own.to_le_bytes() => kind.checked_sub(4)?,
            Self::Wal(_) => return None,
        };
        // Full, first, middle and last.
        (1..=4).contains(&kind).then(|| Header {
            len: self.claimed_len(bytes),
            is_first: kind <= 2,
            is_last: kind == 1 || kind == 4,
        })
    }

    /// Returns the valid fragment at the start of `bytes`.
    fn fragment(self, bytes: &[u8]) -> Option<(Header, &[u8])> {
        let header = self.header(bytes)?;
        let fragment = bytes.get(..header.len)?;
        (syndrome(fragment) == 0).then_some((header, fragment))
    }

    /// Describes the invalid fragment at the start of `bytes`, the rest of a block that has `room` bytes left.
    fn fault(self, offset: u64, bytes: &[u8], room: usize) -> Fault {
        if bytes.len() < self.header_len() {
            return Fault {
                offset,
                is_bit_flip: false,
                tear: Some(Tear::Short),
            };
        }
        let len = self.claimed_len(bytes);
        let fragment = &bytes[..len.min(bytes.len())];
        let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        let flipped = self.flipped_byte(bytes);
        let is_short = self.header(bytes).is_some() && bytes.len() < len && len <= room;
        let has_zeros = if let Some(at) = flipped {
            // The lost part may have had only one bit set.
            is_zero(&fragment[..=at]) || is_zero(&fragment[at..])
        } else {
            fragment[0] == 0
                || fragment.ends_with(&[0, 0])
                || (fragment.ends_with(&[0]) && bytes.get(len).is_none_or(|next| *next == 0))
                || fragment.windows(SECTOR).any(is_zero)
        };
        Fault {
            offset,
            is_bit_flip: flipped.is_some(),
            tear: if is_short && flipped.is_none() {
                Some(Tear::Short)
            } else {
                has_zeros.then_some(Tear::Zeros)
            },
        }
    }

    /// Returns the index of the byte in which inverting one bit would make the fragment valid.
    fn flipped_byte(self, bytes: &[u8]) -> Option<usize> {
        let mut trial = bytes.to_vec();
        for bit in 0..self.header_len() * 8 {
            trial[bit / 8] ^= 1 << (bit % 8);
            if self.fragment(&trial).is_some() {
                return Some(bit / 8);
            }
            trial[bit / 8] = bytes[bit / 8];
        }
        // A CRC is linear: a flipped bit changes it by an amount that depends only on the distance from the end.
        let fragment = bytes.get(..self.header(bytes)?.len)?;
        let (syndrome, mut change) = (syndrome(fragment), 1);
        for bit in (self.header_len() * 8..fragment.len() * 8).rev() {
            change = (change >> 1) ^ ((change & 1) * POLYNOMIAL);
            if change == syndrome {
                return Some(bit / 8);
            }
        }
        None
    }
}

/// Returns the difference between a fragment's stored and actual checksums.
fn syndrome(fragment: &[u8]) -> u32 {
    let stored = u32::from_le_bytes([fragment[0], fragment[1], fragment[2], fragment[3]]);
    stored.wrapping_sub(MASK_DELTA).rotate_left(15) ^ crc32c(&fragment[TYPE_OFFSET..])
}

#[cfg(test)]
#[path = "log_file/tests.rs"] // for the fuzz crate, which includes this file by its path
mod tests;
