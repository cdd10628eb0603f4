//! The stored progress of a node's index maintenance.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use torc_ring::{BucketId, ConfigVersion, RingVersion, Token};

/// Bucket u32, config version u64, complete u8, next token u64.
const BUILD_LEN: usize = 21;

/// The value of [`crate::io::store::StateKey::Index`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexState {
    /// Entries that ring changes up to this version orphaned have been removed.
    pub swept: RingVersion,
    /// By bucket: the config that added its index, and the first token that may lack entries.
    pub builds: BTreeMap<BucketId, (ConfigVersion, Option<Token>)>,
}

impl IndexState {
    /// Returns where the build of the index that `version` added continues, or `None` if it is complete.
    #[must_use]
    pub fn next_token(&self, bucket: BucketId, version: ConfigVersion) -> Option<Token> {
        match self.builds.get(&bucket) {
            Some(&(added, next)) if added == version => next,
            _ => Some(Token(0)),
        }
    }

    /// Encodes the state, big endian.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64(self.swept.0);
        for (bucket, (version, next)) in &self.builds {
            out.put_u32(bucket.0);
            out.put_u64(version.0);
            out.put_u8(u8::from(next.is_none()));
            out.put_u64(next.map_or(0, |token| token.0));
        }
        out.freeze()
    }

    /// Decodes a stored state. A missing or malformed one means that all work starts again.
    #[must_use]
    pub fn decode(bytes: Option<Bytes>) -> Self {
        let Some(mut bytes) = bytes.filter(|bytes| bytes.len() % BUILD_LEN == 8) else {
            return Self::default();
        };
        let mut state = Self {
            swept: RingVersion(bytes.get_u64()),
            builds: BTreeMap::new(),
        };
        while bytes.has_remaining() {
            let (bucket, version) = (BucketId(bytes.get_u32()), ConfigVersion(bytes.get_u64()));
            let (is_complete, next) = (bytes.get_u8() == 1, Token(bytes.get_u64()));
            state
                .builds
                .insert(bucket, (version, (!is_complete).then_some(next)));
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_decode_to_a_state_that_round_trips(bytes in prop::collection::vec(0..3_u8, 0..72)) {
            let state = IndexState::decode(Some(bytes.into()));
            prop_assert_eq!(IndexState::decode(Some(state.encode())), state);
        }
    }
}
