//! One coordinated operation of any kind. Transactions belong to the scheduler instead.

use std::collections::BTreeMap;

use crate::shard::coordinator::context::OpHeader;
use crate::shard::coordinator::forward::Forward;
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::quorum::get::Get;
use crate::shard::coordinator::quorum::put::Put;
use crate::shard::coordinator::range::list::List;
use crate::shard::coordinator::range::watch::RangeWatch;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::request::{Read, Request};
use crate::shard::coordinator::verify::Verify;
use crate::shard::coordinator::watch::Watch;
use crate::wire::message::OpId;

/// A shard's operations in flight, by their ids.
pub(super) type Ops = BTreeMap<OpId, Op>;

/// Declares the kinds of operations. Each is a struct with a field `header`.
macro_rules! operations {
    ($($variant:ident($state:ty),)*) => {
        #[derive(Debug)]
        pub(super) enum Op {
            $($variant(Box<$state>),)*
        }

        impl Op {
            pub(super) fn header(&self) -> &OpHeader {
                match self {
                    $(Self::$variant(op) => &op.header,)*
                }
            }

            pub(super) fn header_mut(&mut self) -> &mut OpHeader {
                match self {
                    $(Self::$variant(op) => &mut op.header,)*
                }
            }
        }
    };
}

operations! {
    Put(Put),
    Get(Get),
    List(List),
    Watch(Watch),
    Verify(Verify),
    Register(RegisterOp),
    Forward(Forward),
    RangeWatch(RangeWatch),
    Request(Procedure<Request>),
}

impl From<Read> for Op {
    fn from(read: Read) -> Self {
        match read {
            Read::Get(op) => Self::Get(op),
            Read::Register(op) => Self::Register(op),
            Read::Procedure(op) => Self::Request(op),
        }
    }
}
