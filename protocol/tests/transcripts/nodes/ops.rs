//! Shorthand constructors for client operations.

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply, Value};
use torc_protocol::version::Digest;
use torc_ring::Quorum;

pub fn put(key: &[u8], value: &[u8]) -> ClientOp {
    let value = Value {
        bytes: Bytes::copy_from_slice(value),
        content_type: Bytes::new(),
        expires_ms: None,
        ttl_ms: None,
    };
    let key = Bytes::copy_from_slice(key);
    ClientOp::Put {
        key,
        value: Some(value),
        w: None,
        sloppy: None,
        fsync: false,
        context: None,
    }
}

pub fn put_with(key: &[u8], value: &[u8], quorum: Quorum) -> ClientOp {
    let mut op = put(key, value);
    if let ClientOp::Put { w, .. } = &mut op {
        *w = Some(quorum);
    }
    op
}

pub fn delete(key: &[u8]) -> ClientOp {
    ClientOp::Put {
        key: Bytes::copy_from_slice(key),
        value: None,
        w: None,
        sloppy: None,
        fsync: false,
        context: None,
    }
}

pub fn get(key: &[u8]) -> ClientOp {
    ClientOp::Get {
        key: Bytes::copy_from_slice(key),
        r: None,
    }
}

#[allow(clippy::needless_pass_by_value)] // takes what `reply` gives
pub fn stored(reply: Option<ClientReply>) -> Option<Digest> {
    match reply {
        Some(ClientReply::Stored { digest, .. }) => Some(digest),
        _ => None,
    }
}
