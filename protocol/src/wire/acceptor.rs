//! The storage format of an acceptor's vote on a configuration.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use torc_ring::{Config, NodeId};

use crate::paxos::Ballot;
use crate::types::hlc::Hlc;
use crate::wire::WireError;
use crate::{paxos, wire};

/// An acceptor of configurations.
pub type Acceptor = paxos::Acceptor<Arc<Config>>;

/// Why stored acceptor state cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum AcceptorError {
    /// Too short, or of another format.
    #[error("stored acceptor state of {len} bytes is malformed or was written by a newer version")]
    Malformed {
        /// The actual length in bytes.
        len: usize,
    },
    /// The accepted configuration in it cannot be read.
    #[error("stored acceptor state: {0}")]
    Value(#[from] WireError),
}

const ACCEPTOR_FORMAT: u8 = 1;

const BALLOT_LEN: usize = 16;

impl Acceptor {
    /// Encodes the format byte, the promised ballot and, if a value was accepted, its ballot and
    /// [`wire::encode_config`].
    ///
    /// # Errors
    /// When the value is over the limit of the wire format.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        let mut out = BytesMut::with_capacity(1 + 2 * BALLOT_LEN);
        out.put_u8(ACCEPTOR_FORMAT);
        put_ballot(&mut out, self.promised());
        if let Some((ballot, value)) = self.accepted() {
            put_ballot(&mut out, *ballot);
            out.put_slice(&wire::encode_config(value)?);
        }
        Ok(out.freeze())
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are something else.
    pub fn decode(bytes: &[u8]) -> Result<Self, AcceptorError> {
        let malformed = AcceptorError::Malformed { len: bytes.len() };
        let Some((&ACCEPTOR_FORMAT, rest)) = bytes.split_first() else {
            return Err(malformed);
        };
        let Some((promised, rest)) = take_ballot(rest) else {
            return Err(malformed);
        };
        if rest.is_empty() {
            return Ok(Self::restore(promised, None));
        }
        let Some((ballot, value)) = take_ballot(rest) else {
            return Err(malformed);
        };
        let value = Arc::new(wire::decode_config(value)?);
        Ok(Self::restore(promised, Some((ballot, value))))
    }
}

fn put_ballot(out: &mut BytesMut, ballot: Ballot) {
    out.put_u64(ballot.hlc.0);
    out.put_u64(ballot.node.0);
}

fn take_ballot(bytes: &[u8]) -> Option<(Ballot, &[u8])> {
    let (hlc, rest) = bytes.split_first_chunk::<8>()?;
    let (node, rest) = rest.split_first_chunk::<8>()?;
    let ballot = Ballot {
        hlc: Hlc(u64::from_be_bytes(*hlc)),
        node: NodeId(u64::from_be_bytes(*node)),
    };
    Some((ballot, rest))
}
