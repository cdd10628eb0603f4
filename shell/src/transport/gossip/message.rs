//! The encodings of gossip messages.
//!
//! The full encoding is chitchat's, which all releases use. Its digest takes 57 bytes per member, mostly to name it.
//! The compact one has a hash of all names, and three LEB128 integers per member, so the receiver must know the same
//! generations of the same members. It needs [`torc_ring::Feature::LargeClusters`]. Deltas stay as chitchat encodes them.
//! This file is also compiled into a fuzz target.

use std::net::SocketAddr;

use chitchat::{ChitchatId, Deserializable, Serializable};
use torc_ring::NodeId;
use xxhash_rust::xxh3::xxh3_64;

/// chitchat's magic number and protocol version.
const FULL_PREFIX: [u8; 3] = [0x53, 0xb0, 0];
const COMPACT_PREFIX: [u8; 1] = [1];
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
pub(super) const EMPTY_DELTA: &[u8] = &[0];

/// What a node knows of one generation of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) node: NodeId,
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
    pub(super) heartbeat: u64,
    /// The version of its status; 0 for none.
    pub(super) version: u64,
    /// The high bits of its durable clock bound; 0 if unknown. Only the compact encoding has it.
    pub(super) bound: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Full,
    Compact,
}

/// The three steps of an exchange. A delta has the status that the other side's digest lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message<'a> {
    Syn { digest: Vec<Entry> },
    SynAck { digest: Vec<Entry>, delta: &'a [u8] },
    Ack { delta: &'a [u8] },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    Malformed,
    OtherCluster,
    /// A compact digest lists other members or generations than the receiver's.
    OtherMembers,
}

impl Entry {
    pub(super) fn id(&self) -> ChitchatId {
        ChitchatId::new(self.node.to_string(), self.generation, self.address)
    }
}

impl<'a> Message<'a> {
    pub(super) fn encode(&self, encoding: Encoding, cluster: &str) -> Vec<u8> {
        let (kind, digest, delta) = match self {
            Self::Syn { digest } => (SYN, Some(digest), &[][..]),
            Self::SynAck { digest, delta } => (SYN_ACK, Some(digest), *delta),
            Self::Ack { delta } => (ACK, None, *delta),
        };
        let mut out = match encoding {
            Encoding::Full => FULL_PREFIX.to_vec(),
            Encoding::Compact => COMPACT_PREFIX.to_vec(),
        };
        out.push(kind);
        match (digest, encoding) {
            (Some(digest), Encoding::Full) => put_full(digest, &mut out),
            (Some(digest), Encoding::Compact) => put_compact(digest, &mut out),
            (None, _) => {}
        }
        if (kind, encoding) == (SYN, Encoding::Full) {
            cluster.serialize(&mut out);
        }
        out.extend_from_slice(delta);
        out
    }

    /// Decodes a message for a node of `cluster` whose digest is `own`.
    pub(super) fn decode(
        bytes: &'a [u8],
        cluster: &str,
        own: &[Entry],
    ) -> Result<(Self, Encoding), DecodeError> {
        let (encoding, rest) = match bytes.strip_prefix(&FULL_PREFIX) {
            Some(rest) => (Encoding::Full, Some(rest)),
            None => (Encoding::Compact, bytes.strip_prefix(&COMPACT_PREFIX)),
        };
        let input = &mut rest.ok_or(DecodeError::Malformed)?;
        let kind: u8 = take(input)?;
        let digest = match (kind, encoding) {
            (SYN | SYN_ACK, Encoding::Full) => take_full(input)?,
            (SYN | SYN_ACK, Encoding::Compact) => take_compact(input, own)?,
            (ACK, _) => return Ok((Self::Ack { delta: input }, encoding)),
            _ => return Err(DecodeError::Malformed),
        };
        if kind == SYN_ACK {
            let delta = *input;
            return Ok((Self::SynAck { digest, delta }, encoding));
        }
        if encoding == Encoding::Full && take::<String>(input)? != cluster {
            return Err(DecodeError::OtherCluster);
        }
        Ok((Self::Syn { digest }, encoding))
    }
}

fn take<T: Deserializable>(input: &mut &[u8]) -> Result<T, DecodeError> {
    T::deserialize(input).map_err(|_| DecodeError::Malformed)
}

fn put_full(digest: &[Entry], out: &mut Vec<u8>) {
    let count = u16::try_from(digest.len()).unwrap_or(u16::MAX);
    count.serialize(out);
    for entry in &digest[..count.into()] {
        entry.id().serialize(out);
        // The second number is the version of the last collected deletion. Nodes delete no keys.
        for number in [entry.heartbeat, 0, entry.version] {
            number.serialize(out);
        }
    }
}

fn take_full(input: &mut &[u8]) -> Result<Vec<Entry>, DecodeError> {
    let count: u16 = take(input)?;
    let entries = (0..count).map(|_| {
        let id: ChitchatId = take(input)?;
        let [heartbeat, _, version]: [u64; 3] = [take(input)?, take(input)?, take(input)?];
        Ok(Entry {
            node: id.node_id.parse().map_err(|_| DecodeError::Malformed)?,
            generation: id.generation_id,
            address: id.gossip_advertise_addr,
            heartbeat,
            version,
            bound: 0,
        })
    });
    entries.collect()
}

fn members_hash(digest: &[Entry]) -> u64 {
    let mut names = Vec::with_capacity(16 * digest.len());
    for entry in digest {
        names.extend_from_slice(&entry.node.0.to_le_bytes());
        names.extend_from_slice(&entry.generation.to_le_bytes());
    }
    xxh3_64(&names)
}

fn put_compact(digest: &[Entry], out: &mut Vec<u8>) {
    members_hash(digest).serialize(out);
    // Bounds are close to each other, so each is written as its XOR with the previous one.
    let mut previous = 0;
    let numbers = |it: &Entry| {
        [
            it.heartbeat,
            it.version,
            it.bound ^ std::mem::replace(&mut previous, it.bound),
        ]
    };
    for mut number in digest.iter().flat_map(numbers) {
        while number >= 0x80 {
            out.push(number as u8 | 0x80);
            number >>= 7;
        }
        out.push(number as u8);
    }
}

fn take_compact(input: &mut &[u8], own: &[Entry]) -> Result<Vec<Entry>, DecodeError> {
    if take::<u64>(input)? != members_hash(own) {
        return Err(DecodeError::OtherMembers);
    }
    let mut bound = 0;
    let entries = own.iter().map(|entry| {
        let (heartbeat, version) = (take_leb128(input)?, take_leb128(input)?);
        bound ^= take_leb128(input)?;
        Ok(Entry {
            heartbeat,
            version,
            bound,
            ..*entry
        })
    });
    entries.collect()
}

fn take_leb128(input: &mut &[u8]) -> Result<u64, DecodeError> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte: u8 = take(input)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(DecodeError::Malformed)
}

#[cfg(test)]
mod tests {
    use chitchat::ChitchatMessage;

    use super::*;

    /// Returns the digest of members that have run for a day.
    fn digest(members: u64) -> Vec<Entry> {
        let entry = |id| Entry {
            node: NodeId(id),
            generation: 7,
            address: ([127, 0, 0, 1], 1).into(),
            heartbeat: 1_400_000 + id,
            version: 17_280,
            bound: 0,
        };
        (1..=members).map(entry).collect()
    }

    fn messages() -> [Message<'static>; 3] {
        let (digest, delta) = (digest(3), EMPTY_DELTA);
        let syn = Message::Syn {
            digest: digest.clone(),
        };
        [
            syn,
            Message::SynAck { digest, delta },
            Message::Ack { delta },
        ]
    }

    #[test]
    fn full_encoding_is_that_of_chitchat() {
        for message in messages() {
            let bytes = message.encode(Encoding::Full, "c");
            let theirs = ChitchatMessage::deserialize(&mut &bytes[..]).unwrap();
            assert_eq!(theirs.serialize_to_vec(), bytes);
            assert_eq!(
                Message::decode(&bytes, "c", &[]),
                Ok((message, Encoding::Full))
            );
        }
        let foreign = messages()[0].encode(Encoding::Full, "d");
        assert_eq!(
            Message::decode(&foreign, "c", &[]),
            Err(DecodeError::OtherCluster)
        );
    }

    /// These bytes are frozen: nodes of 0.5.0 send and expect them.
    #[test]
    fn released_compact_encoding_is_unchanged() {
        let mut own = digest(2);
        (own[0].bound, own[1].bound) = (5, 6);
        let (digest, delta) = (own.clone(), EMPTY_DELTA);
        let message = Message::SynAck { digest, delta };
        let released = b"\x01\x01\x64\xb7\x05\xf5\x01\xeb\xf5\x4b\xc1\xb9\x55\x80\x87\x01\x05\xc2\xb9\x55\x80\x87\x01\x03\x00";
        assert_eq!(message.encode(Encoding::Compact, "c"), released);
        assert_eq!(
            Message::decode(released, "c", &own),
            Ok((message, Encoding::Compact))
        );
    }

    #[test]
    fn compact_digest_takes_seven_bytes_per_member_and_needs_the_same_generations() {
        let mut own = digest(1_000);
        for entry in &mut own {
            entry.bound = (3 << 32) + entry.node.0 % 40;
        }
        let syn = Message::Syn {
            digest: own.clone(),
        };
        let bytes = syn.encode(Encoding::Compact, "c");
        assert_eq!(bytes.len(), 14 + 7 * own.len());
        (own[5].heartbeat, own[5].version) = (1, 0);
        assert_eq!(
            Message::decode(&bytes, "c", &own),
            Ok((syn, Encoding::Compact))
        );
        own[5].generation += 1;
        assert_eq!(
            Message::decode(&bytes, "c", &own),
            Err(DecodeError::OtherMembers)
        );
    }
}
