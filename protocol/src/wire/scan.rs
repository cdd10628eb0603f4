//! Messages of ordered scans.

use std::collections::BTreeSet;

use bytes::Bytes;
use torc_ring::{BucketId, Config, NodeId};

use crate::codec::{
    BorrowDecode, BorrowDecoder, Decode, DecodeError, Encode, EncodeError, Encoder,
};
use crate::conflict::Summary;
use crate::types::key_range::{BOUND_LEN_MAX, KeyRange};
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::{Blob, Frame};

pub(crate) mod packed;

/// Asks a node for the first keys of a range, across all partitions that it holds.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct ScanRequest {
    /// The bucket.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// The range.
    pub range: KeyRange,
    /// The maximum number of live keys and folders.
    pub limit: u32,
    /// Whether to include small values.
    pub values: bool,
    /// The coordinator's physical time, by which every replica judges expiry.
    pub now_micros: u64,
}

/// One node's response to a [`ScanRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct ScanPage {
    /// Live keys, and registers whose deletion or expiry is not known to be chosen, in scan order. The rest
    /// of a folder is skipped after its first live key. Release 0.2.0 also lists all other dead keys.
    pub entries: Vec<ScanEntry>,
    /// The position at which the node stopped; `None` at the end of the range.
    pub next: Option<Blob>,
}

/// A record in a [`ScanPage`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct ScanEntry {
    /// The key.
    pub key: Blob,
    /// The digest of the stored record.
    pub digest: Digest,
    /// False for a register that has expired, has a higher promise or may not be durable: only its
    /// acceptors can read it.
    pub is_vote: bool,
    /// The metadata that a client sees; `None` if the key is deleted or expired.
    pub live: Option<Summary>,
    /// The live value, if it was requested and is small.
    pub record: Option<Record>,
}

impl ScanEntry {
    /// Returns the bytes that it adds to a client's page: its folder, or its key and value, whether or not that is included.
    pub(crate) fn weight(&self, range: &KeyRange) -> usize {
        match (self.live, range.folder(&self.key.0)) {
            (None, _) => 0,
            (Some(_), Some(folder)) => folder.len(),
            (Some(live), None) => self.key.0.len() + live.value_len as usize,
        }
    }
}

/// Asks a node for its part of a page. Needs [`torc_ring::Feature::LargeClusters`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareRequest {
    /// What the node reads.
    pub scan: ScanRequest,
    /// What it sends of that.
    pub share: Share,
}

/// Limits on one node's page, besides the number of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The page ends with the entry at which the live keys and their values exceed this many bytes. That entry has no value.
    pub bytes: u32,
    /// Unless the page reaches the end of the range, live keys beyond this number include only tiny values.
    pub likely_keys: u32,
    /// A bitmap over the config's current members. If it has replicas of a key, only one of them sends the value: the
    /// coordinator, or else the first.
    pub senders: Bytes,
}

impl Share {
    pub(crate) fn sender_bitmap(config: &Config, senders: &BTreeSet<NodeId>) -> Bytes {
        let mut bitmap = vec![0; config.current.len().div_ceil(8)];
        for (at, member) in config.current.iter().enumerate() {
            bitmap[at / 8] |= u8::from(senders.contains(&member.id)) << (at % 8);
        }
        bitmap.into()
    }

    pub(crate) fn has_sender(&self, config: &Config, node: NodeId) -> bool {
        let is_set = |at: usize| {
            self.senders
                .get(at / 8)
                .is_some_and(|it| it & (1 << (at % 8)) != 0)
        };
        config
            .current
            .binary_search_by_key(&node, |it| it.id)
            .is_ok_and(is_set)
    }
}

/// The response to a [`ShareRequest`]: a page in a compact encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedPage(pub ScanPage);

impl Encode for KeyRange {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        for part in [&self.prefix, &self.start, &self.end, &self.delimiter] {
            part.as_ref().encode(encoder)?;
        }
        self.reverse.encode(encoder)
    }
}

impl<'de> BorrowDecode<'de, Frame> for KeyRange {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        // Copied, because a range watch outlives its frame.
        let mut part = || match <&'de [u8]>::borrow_decode(decoder)? {
            bytes if bytes.len() > BOUND_LEN_MAX => {
                Err(DecodeError::Other("key bound is too long"))
            }
            bytes => Ok(bytes.to_vec().into()),
        };
        Ok(Self {
            prefix: part()?,
            start: part()?,
            end: part()?,
            delimiter: part()?,
            reverse: Decode::decode(decoder)?,
        })
    }
}
