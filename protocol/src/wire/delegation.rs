//! Messages between the *origin* of a program, which has its client, and the *home* of its busy keys, which runs it.
//!
//! `docs/internals/protocol.md`, section 9, has the rules. All of them need [`torc_ring::Feature::LargeClusters`].

use torc_ring::{BucketId, Token};

use crate::codec::{BorrowDecode, Encode};
use crate::conflict::register::UpdateId;
use crate::types::hlc::Hlc;
use crate::wire::Blob;
use crate::wire::message::OpId;

/// A request to the home of a token.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct HomeRequest {
    /// The bucket of the keys.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// It selects the node and the shard.
    #[bincode(with_serde)]
    pub token: Token,
    /// The operation.
    pub kind: HomeRequestKind,
}

/// The operation of a [`HomeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum HomeRequestKind {
    /// Run a program.
    Run {
        /// The program, as its front end has encoded it.
        program: Blob,
        /// The overtime of its request, in microseconds.
        overtime: u64,
    },
    /// The sender gives the key with this token another label. The reply is [`Delegation::Label`].
    MergeLabel(#[bincode(with_serde)] Token),
}

/// Any later message. Each is addressed to an operation, like a reply.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum Delegation {
    /// The home asks for consent to commit the program.
    Offer(Offer),
    /// The origin's answer.
    Consent {
        /// The timestamp of the attempt's id.
        attempt: Hlc,
        /// The origin's operation.
        op: OpId,
        /// Whether the attempt may commit the program.
        is_given: bool,
    },
    /// The home reports the outcome of an attempt that it has offered.
    Verdict {
        /// The attempt.
        id: UpdateId,
        /// If not, it never will.
        has_committed: bool,
        /// The address for [`Self::Acknowledged`].
        lane: OpId,
        /// The label of the program's keys, if they are still busy.
        #[bincode(with_serde)]
        label: Option<Token>,
    },
    /// The origin has got the verdict, and will not ask the primary for it.
    Acknowledged {
        /// The timestamp of the attempt's id.
        attempt: Hlc,
        /// The origin's operation.
        op: OpId,
    },
    /// The program has written nothing, and has this output.
    Finished(Blob),
    /// The home makes no further offer for the program.
    Returned,
    /// The lowest label that the home of a key knows for it.
    Label {
        /// The token of the key.
        #[bincode(with_serde)]
        key: Token,
        /// The label.
        #[bincode(with_serde)]
        label: Token,
    },
}

/// All that an origin needs to answer its client without the home.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Offer {
    /// The address for [`Delegation::Consent`].
    pub group: OpId,
    /// The attempt.
    pub id: UpdateId,
    /// The key whose register decides the attempt.
    pub primary: Blob,
    /// The attempt is a single update of that key.
    pub is_update: bool,
    /// The program's encoded output, if the attempt commits.
    pub output: Blob,
}

impl HomeRequest {
    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match &self.kind {
            HomeRequestKind::Run { program, .. } => program.0.len(),
            HomeRequestKind::MergeLabel(_) => 0,
        }
    }
}

impl Delegation {
    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Offer(Offer { output, .. }) | Self::Finished(output) => output.0.len(),
            _ => 0,
        }
    }
}
