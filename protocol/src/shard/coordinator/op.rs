//! One coordinated operation of any kind.

use torc_ring::{BucketId, RingVersion};

use crate::shard::coordinator::forward::Forward;
use crate::shard::coordinator::get::Get;
use crate::shard::coordinator::list::List;
use crate::shard::coordinator::put::Put;
use crate::shard::coordinator::range_watch::RangeWatch;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::scan::Scan;
use crate::shard::coordinator::verify::Verify;
use crate::shard::coordinator::watch::Watch;
use crate::shard::coordinator::{Caller, OpCx};
use crate::shard::effects::RequestHeader;

#[derive(Debug)]
pub(super) enum Op {
    Put(Box<Put>),
    Get(Box<Get>),
    List(Box<List>),
    Watch(Box<Watch>),
    Verify(Box<Verify>),
    Register(Box<RegisterOp>),
    Forward(Box<Forward>),
    Scan(Box<Scan>),
    RangeWatch(Box<RangeWatch>),
}

impl Op {
    pub(super) fn ring(&self) -> RingVersion {
        match self {
            Self::Put(put) => put.ask.ring,
            Self::Get(get) => get.ask.ring,
            Self::List(list) => list.ask.ring,
            Self::Watch(watch) => watch.ask.ring,
            Self::Verify(verify) => verify.ask.ring,
            Self::Register(op) => op.ask.ring,
            Self::Forward(op) => op.ask.ring,
            Self::Scan(op) => op.ask.ring,
            Self::RangeWatch(op) => op.ask.ring,
        }
    }

    pub(super) fn bucket(&self) -> BucketId {
        match self {
            Self::Put(put) => put.key.bucket,
            Self::Get(get) => get.key.bucket,
            Self::List(list) => list.what.bucket,
            Self::Watch(watch) => watch.key.bucket,
            Self::Verify(verify) => verify.key.bucket,
            Self::Register(op) => op.key.bucket,
            Self::Forward(op) => op.key.bucket,
            Self::Scan(op) => op.bucket.id,
            Self::RangeWatch(op) => op.bucket,
        }
    }

    pub(super) fn waiting_client(&self) -> bool {
        match self {
            Self::Put(put) => put.caller.request.is_some(),
            Self::Get(get) => get.caller.request.is_some(),
            Self::List(list) => list.caller.request.is_some(),
            Self::Watch(watch) => watch.clients() > 0,
            Self::Verify(verify) => verify.caller.request.is_some(),
            Self::Register(op) => op.caller.request.is_some(),
            Self::Forward(op) => op.caller.request.is_some(),
            Self::Scan(op) => op.caller.request.is_some(),
            Self::RangeWatch(op) => op.caller.request.is_some(),
        }
    }

    /// Returns the operation's only client; a watch has several.
    pub(super) fn caller(&mut self) -> Option<(&RequestHeader, &mut Caller)> {
        Some(match self {
            Self::Put(put) => (&put.ask, &mut put.caller),
            Self::Get(get) => (&get.ask, &mut get.caller),
            Self::List(list) => (&list.ask, &mut list.caller),
            Self::Watch(_) => return None,
            Self::Verify(verify) => (&verify.ask, &mut verify.caller),
            Self::Register(op) => (&op.ask, &mut op.caller),
            Self::Forward(op) => (&op.ask, &mut op.caller),
            Self::Scan(op) => (&op.ask, &mut op.caller),
            Self::RangeWatch(op) => (&op.ask, &mut op.caller),
        })
    }

    pub(super) fn disarm(&mut self, cx: &mut OpCx<'_>) {
        match self {
            Self::Put(put) => put.disarm(cx),
            Self::Get(get) => get.disarm(cx),
            Self::List(list) => list.disarm(cx),
            Self::Watch(watch) => watch.disarm(cx),
            Self::Verify(verify) => verify.disarm(cx),
            Self::Register(op) => op.disarm(cx),
            Self::Forward(op) => op.disarm(cx),
            Self::Scan(op) => op.disarm(cx),
            Self::RangeWatch(op) => op.disarm(cx),
        }
    }
}
