//! etcd through its native gRPC API (v3).
//!
//! The messages declare only the fields in use. Source: `api/etcdserverpb/rpc.proto` and
//! `api/mvccpb/kv.proto` in the etcd repository.

use bytes::Bytes;
use prost::Message;
use torc_client::Quorum;

use super::grpc::{Channel, Pool};
use super::scan::prefix_end;
use super::transfer::{Account, Bank};
use super::{Asking, Failure, StoreRequest, StoreResponse};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// `CompareTarget.MOD`.
const COMPARE_MOD_REVISION: i32 = 2;

#[derive(Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    limit: i64,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Message)]
struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

/// A comparison for equality, which is the default `result`.
#[derive(Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    /// A member of a `oneof`, so it is sent even when it is 0.
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    request_range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    request_put: Option<PutRequest>,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<ResponseOp>,
}

#[derive(Message)]
struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    response_range: Option<RangeResponse>,
}

/// A client of etcd with one request in flight.
#[derive(Debug)]
pub(crate) struct EtcdGrpc {
    channel: Channel,
    serializable: bool,
    /// The first entry of the last read; revision 0 if there was none.
    last: KeyValue,
}

impl EtcdGrpc {
    pub(crate) fn new(pool: Pool, first: usize, asking: &Asking) -> Self {
        Self {
            channel: Channel::new(pool, first, asking.deadline),
            serializable: matches!(asking.r, Some(Quorum::One | Quorum::Count(1))),
            last: KeyValue::default(),
        }
    }

    pub(crate) async fn perform(
        &mut self,
        request: StoreRequest<'_>,
    ) -> Result<StoreResponse<'_>, Failure> {
        let (key, range_end, limit) = match request {
            StoreRequest::Get { key } => (key, Vec::new(), 0),
            StoreRequest::Scan {
                prefix: Some(prefix),
                ..
            } => (prefix, prefix_end(prefix), 0),
            // A range end of one zero byte means all keys from the first on.
            StoreRequest::Scan { keys, .. } => {
                (keys.first().map_or("", String::as_str), vec![0], keys.len())
            }
            StoreRequest::Put { key, value } => {
                let () = self.channel.call(PUT, &put(key, value)).await?;
                return Ok(StoreResponse::Written);
            }
            StoreRequest::Delete { key } => {
                let request = DeleteRangeRequest { key: key.into() };
                let () = self.channel.call(DELETE_RANGE, &request).await?;
                return Ok(StoreResponse::Written);
            }
        };
        let range = RangeRequest {
            key: key.into(),
            range_end,
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            serializable: self.serializable,
        };
        self.last = KeyValue::default();
        let mut response: RangeResponse = self.channel.call(RANGE, &range).await?;
        if response.kvs.len() < request.records_min().max(1) {
            return Ok(StoreResponse::Missing);
        }
        self.last = response.kvs.swap_remove(0);
        Ok(StoreResponse::Value(&self.last.value))
    }

    /// Writes the key in a transaction if it is unchanged since the last read. Returns whether it was written.
    pub(super) async fn swap(&mut self, key: &str, value: &Bytes) -> Result<bool, Failure> {
        self.put_if_unchanged(&[(key, self.last.mod_revision, value.clone())])
            .await
    }

    /// Writes each key and value in one transaction, if every key has the given revision.
    async fn put_if_unchanged(&mut self, puts: &[(&str, i64, Bytes)]) -> Result<bool, Failure> {
        let mut request = TxnRequest::default();
        for (key, revision, value) in puts {
            request.compare.push(Compare {
                target: COMPARE_MOD_REVISION,
                key: (*key).into(),
                mod_revision: Some(*revision),
            });
            request.success.push(RequestOp {
                request_range: None,
                request_put: Some(put(key, value)),
            });
        }
        let response: TxnResponse = self.channel.call(TXN, &request).await?;
        Ok(response.succeeded)
    }
}

impl Bank for EtcdGrpc {
    type Version = i64;

    async fn read(&mut self, keys: [&str; 2]) -> Result<Vec<Account<i64>>, Failure> {
        let range = |key: &str| RequestOp {
            request_range: Some(RangeRequest {
                key: key.into(),
                ..RangeRequest::default()
            }),
            request_put: None,
        };
        let request = TxnRequest {
            compare: Vec::new(),
            success: keys.map(range).into(),
        };
        let response: TxnResponse = self.channel.call(TXN, &request).await?;
        let account = |response: &ResponseOp| {
            let range = response.response_range.as_ref().ok_or(Failure::Malformed)?;
            match range.kvs.first() {
                Some(entry) => Account::parse(&entry.value, entry.mod_revision),
                None => Ok(Account::missing()),
            }
        };
        response.responses.iter().map(account).collect()
    }

    async fn write(&mut self, keys: [&str; 2], accounts: &[Account<i64>]) -> Result<bool, Failure> {
        let puts = [0, 1].map(|at| {
            let Account { balance, version } = &accounts[at];
            (keys[at], version.unwrap_or(0), balance.to_string().into())
        });
        self.put_if_unchanged(&puts).await
    }
}

fn put(key: &str, value: &Bytes) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.clone(),
    }
}
