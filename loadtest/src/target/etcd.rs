//! etcd through the HTTP gateway of its API v3: JSON with keys and values in base64.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;
use torc_client::Quorum;

use super::http::{Http, HttpRequest};
use super::scan::prefix_end;
use super::transfer::{Account, Bank};
use super::{Failure, StoreRequest, StoreResponse, Target};

/// A connection to etcd.
#[derive(Debug)]
pub(crate) struct Etcd {
    http: Http,
    body: String,
    last: Vec<u8>,
    serializable: bool,
    /// The revision of the key that was read last; 0 if it was missing.
    revision: u64,
}

/// The fields of a range response that are used.
#[derive(Deserialize)]
struct Range<'a> {
    #[serde(borrow, default)]
    kvs: Vec<Pair<'a>>,
}

#[derive(Deserialize)]
struct Pair<'a> {
    /// Omitted if the value is empty.
    #[serde(default)]
    value: &'a str,
    mod_revision: &'a str,
}

impl Etcd {
    pub(crate) fn new(target: &Target, first: usize) -> Self {
        Self {
            http: Http::new(target.addresses.clone(), first, target.asking.deadline),
            body: String::new(),
            last: Vec::new(),
            revision: 0,
            serializable: matches!(target.asking.r, Some(Quorum::One | Quorum::Count(1))),
        }
    }

    pub(crate) async fn perform(
        &mut self,
        request: StoreRequest<'_>,
    ) -> Result<StoreResponse<'_>, Failure> {
        self.body.clear();
        let path = match request {
            StoreRequest::Get { key } => {
                self.push(r#"{"key":""#, key.as_bytes());
                self.push_serializable();
                "/v3/kv/range"
            }
            StoreRequest::Put { key, value } => {
                self.push(r#"{"key":""#, key.as_bytes());
                self.push(r#"","value":""#, value);
                "/v3/kv/put"
            }
            StoreRequest::Delete { key } => {
                self.push(r#"{"key":""#, key.as_bytes());
                "/v3/kv/deleterange"
            }
            StoreRequest::Scan {
                prefix: Some(prefix),
                ..
            } => {
                self.push(r#"{"key":""#, prefix.as_bytes());
                self.push(r#"","range_end":""#, &prefix_end(prefix));
                self.push_serializable();
                "/v3/kv/range"
            }
            StoreRequest::Scan { keys, .. } => {
                // etcd's keys are ordered: read from the first key to the end of the key space.
                self.push(
                    r#"{"key":""#,
                    keys.first().map_or(&[][..], |key| key.as_bytes()),
                );
                self.push(r#"","range_end":""#, &[0]);
                self.push_serializable();
                self.body.pop();
                // Writing into a String cannot fail.
                let _ = write!(self.body, r#","limit":"{}"}}"#, keys.len());
                "/v3/kv/range"
            }
        };
        if !self.body.ends_with('}') {
            self.body.push_str("\"}");
        }
        let path = [path];
        let http_request = HttpRequest::post(&path, "application/json", self.body.as_bytes());
        let body = self.http.fetch(http_request).await?;
        if !matches!(
            request,
            StoreRequest::Get { .. } | StoreRequest::Scan { .. }
        ) {
            return Ok(StoreResponse::Written);
        }

        let range: Range<'_> = serde_json::from_slice(body).map_err(|_| Failure::Malformed)?;
        self.revision = 0;
        let enough = range.kvs.len() >= request.records_min();
        let Some(pair) = range.kvs.first().filter(|_| enough) else {
            return Ok(StoreResponse::Missing);
        };
        self.revision = pair.mod_revision.parse().map_err(|_| Failure::Malformed)?;
        self.last.clear();
        STANDARD
            .decode_vec(pair.value, &mut self.last)
            .map_err(|_| Failure::Malformed)?;
        Ok(StoreResponse::Value(&self.last))
    }

    /// Writes in a transaction, if the key is unchanged since the last read.
    pub(super) async fn swap(&mut self, key: &str, value: &[u8]) -> Result<bool, Failure> {
        self.put_if_unchanged(&[(key, self.revision, value)]).await
    }

    /// Writes each key and value in one transaction, if every key has the given revision.
    async fn put_if_unchanged(&mut self, puts: &[(&str, u64, &[u8])]) -> Result<bool, Failure> {
        #[derive(Deserialize)]
        struct Transaction {
            #[serde(default)]
            succeeded: bool,
        }
        let (mut compare, mut success) = (Vec::new(), Vec::new());
        for (key, revision, value) in puts {
            let key = STANDARD.encode(key);
            compare.push(
                json!({"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision}),
            );
            success.push(json!({"request_put": {"key": key, "value": STANDARD.encode(value)}}));
        }
        let body = json!({"compare": compare, "success": success}).to_string();
        let http_request = HttpRequest::post(&["/v3/kv/txn"], "application/json", body.as_bytes());
        let body = self.http.fetch(http_request).await?;
        let done: Transaction = serde_json::from_slice(body).map_err(|_| Failure::Malformed)?;
        Ok(done.succeeded)
    }

    fn push(&mut self, before: &str, bytes: &[u8]) {
        self.body.push_str(before);
        STANDARD.encode_string(bytes, &mut self.body);
    }

    fn push_serializable(&mut self) {
        let rest = if self.serializable {
            r#"","serializable":true}"#
        } else {
            "\"}"
        };
        self.body.push_str(rest);
    }
}

impl Bank for Etcd {
    type Version = u64;

    async fn read(&mut self, keys: [&str; 2]) -> Result<Vec<Account<u64>>, Failure> {
        #[derive(Deserialize)]
        struct Transaction<'a> {
            #[serde(borrow)]
            responses: Vec<Response<'a>>,
        }
        #[derive(Deserialize)]
        struct Response<'a> {
            #[serde(borrow)]
            response_range: Range<'a>,
        }
        let ranges = keys.map(|key| json!({"request_range": {"key": STANDARD.encode(key)}}));
        let body = json!({ "success": ranges }).to_string();
        let http_request = HttpRequest::post(&["/v3/kv/txn"], "application/json", body.as_bytes());
        let body = self.http.fetch(http_request).await?;
        let done: Transaction<'_> = serde_json::from_slice(body).map_err(|_| Failure::Malformed)?;
        let account = |response: &Response<'_>| {
            let Some(pair) = response.response_range.kvs.first() else {
                return Ok(Account::missing());
            };
            let value = STANDARD
                .decode(pair.value)
                .map_err(|_| Failure::Malformed)?;
            let revision = pair.mod_revision.parse().map_err(|_| Failure::Malformed)?;
            Account::parse(&value, revision)
        };
        done.responses.iter().map(account).collect()
    }

    async fn write(&mut self, keys: [&str; 2], accounts: &[Account<u64>]) -> Result<bool, Failure> {
        let values = [0, 1].map(|at| accounts[at].balance.to_string());
        let puts = [0, 1].map(|at| {
            (
                keys[at],
                accounts[at].version.unwrap_or(0),
                values[at].as_bytes(),
            )
        });
        self.put_if_unchanged(&puts).await
    }
}
