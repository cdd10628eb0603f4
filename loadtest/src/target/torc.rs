//! torc over HTTP, and through its own client.

use std::fmt::Write as _;

use bytes::Bytes;
use serde::Deserialize;
use torc_client::{
    AtomicOptions, BatchLine, BatchReply, Cause, Client, ClientConfig, Condition,
    Error as ClientError, Problem, Quorum, ReadOptions, ScanOptions, TransactOptions, WriteOptions,
};

use super::http::{Http, HttpRequest};
use super::scan::{ScanMethod, Selection, scan};
use super::transfer::{Account, Bank};
use super::{Asking, Failure, StoreRequest, StoreResponse, Target};
use crate::error::Error;

/// A connection to torc.
#[derive(Debug)]
pub(crate) struct Torc {
    http: Http,
    path: String,
    batch: String,
    read_query: String,
    write_query: String,
    /// The buffer for the lines of a batch or transaction.
    lines: String,
    asking: Asking,
    scans: ScanMethod,
}

impl Torc {
    pub(crate) fn new(target: &Target, first: usize) -> Self {
        let asking = &target.asking;
        let query = |name: &str, value: Option<Quorum>| {
            value.map_or_else(String::new, |value| format!("?{name}={value}"))
        };
        Self {
            http: Http::new(target.addresses.clone(), first, asking.deadline)
                .with_credentials(target.credentials.clone()),
            path: format!("/kv/{}/", asking.bucket),
            batch: format!("/kv/{}/_batch", asking.bucket),
            read_query: query("r", asking.r),
            write_query: query("w", asking.w),
            lines: String::new(),
            asking: asking.clone(),
            scans: target.scans,
        }
    }

    pub(crate) async fn perform(
        &mut self,
        request: StoreRequest<'_>,
    ) -> Result<StoreResponse<'_>, Failure> {
        let (method, key, query, body) = match request {
            StoreRequest::Get { key } => ("GET", key, &self.read_query, &[][..]),
            StoreRequest::Put { key, value } => ("PUT", key, &self.write_query, &value[..]),
            StoreRequest::Delete { key } => ("DELETE", key, &self.write_query, &[][..]),
            StoreRequest::Scan { keys, .. } if self.scans == ScanMethod::BatchGet => {
                return self.batch_get(keys).await;
            }
            StoreRequest::Scan { keys, prefix } => {
                let start = Selection::From(keys.first().map_or("", String::as_str));
                let selection = prefix.map_or(start, Selection::Prefix);
                return scan(&mut self.http, &self.asking, selection, keys.len()).await;
            }
        };
        let path = [&self.path, key, query];
        let response = self
            .http
            .exchange(HttpRequest::new(method, &path, body))
            .await?;
        match response.status {
            200 | 300 => Ok(StoreResponse::Value(self.http.body(&response.body))),
            204 => Ok(StoreResponse::Written),
            404 if contains_bytes(self.http.body(&response.body), b"no-such-key") => {
                Ok(StoreResponse::Missing)
            }
            _ => Err(self.http.failure(&response)),
        }
    }

    pub(super) async fn ping(&mut self) {
        // A failure shows in the next request.
        let _ = self
            .http
            .exchange(HttpRequest::get(&["/health/live"]))
            .await;
    }

    /// Reads a key, and returns the problem document if the read is refused.
    pub(super) async fn problem_of_get(&mut self, key: &str) -> Option<Problem> {
        let path = [&self.path, key, &self.read_query];
        let response = self.http.exchange(HttpRequest::get(&path)).await.ok()?;
        let problem = serde_json::from_slice(self.http.body(&response.body)).ok();
        problem.filter(|_| response.status >= 400)
    }

    /// Replaces a scan on a bucket without an ordered index.
    async fn batch_get(&mut self, keys: &[String]) -> Result<StoreResponse<'_>, Failure> {
        self.lines.clear();
        for key in keys {
            push_get(&mut self.lines, key, self.asking.r);
            self.lines.push('\n');
        }
        let path = [self.batch.as_str()];
        let http_request = HttpRequest::post(&path, "application/x-ndjson", self.lines.as_bytes());
        let body = self.http.fetch(http_request).await?;
        Self::check_lines(body, keys.len())?;
        Ok(StoreResponse::Value(body))
    }

    fn check_lines(body: &[u8], count: usize) -> Result<(), Failure> {
        #[derive(Deserialize)]
        struct Line {
            status: u16,
        }
        let lines = body.split(|byte| *byte == b'\n');
        let mut seen = 0;
        for line in lines.filter(|line| !line.is_empty()) {
            let line: Line = serde_json::from_slice(line).map_err(|_| Failure::Malformed)?;
            seen += 1;
            if !matches!(line.status, 200 | 404) {
                return Err(Failure::Status(line.status));
            }
        }
        if seen == count {
            Ok(())
        } else {
            Err(Failure::Malformed)
        }
    }

    pub(super) async fn replace(
        &mut self,
        key: &str,
        value: &[u8],
        conditional: bool,
    ) -> Result<bool, Failure> {
        let seen = self.http.last_header(if conditional {
            "etag"
        } else {
            "x-torc-context"
        });
        let header = match (&seen, conditional) {
            (Some((200, etag)), true) => Some(("if-match", etag.as_str())),
            (_, true) => Some(("if-none-match", "*")),
            (_, false) => seen
                .as_ref()
                .map(|(_, context)| ("x-torc-context", context.as_str())),
        };
        let http_request = HttpRequest {
            method: "PUT",
            path: &[&self.path, key, &self.write_query],
            content_type: None,
            header,
            body: value,
        };
        let response = self.http.exchange(http_request).await?;
        match response.status {
            204 => Ok(true),
            412 => Ok(false),
            _ => Err(self.http.failure(&response)),
        }
    }

    pub(super) async fn increment(&mut self, key: &str) -> Result<(), Failure> {
        let path = [&self.path, key, "?incr=1"];
        let http_request = HttpRequest::new("POST", &path, &[]);
        self.http.fetch(http_request).await.map(drop)
    }
}

impl Torc {
    /// Runs the operations in `lines` as a transaction. Returns the response, or `None` if a condition failed.
    async fn transact(&mut self) -> Result<Option<&[u8]>, Failure> {
        let (path, body) = (
            [self.path.as_str(), "_txn"],
            format!(r#"{{"ops":[{}]}}"#, self.lines.trim_end_matches(',')),
        );
        let http_request = HttpRequest::post(&path, "application/json", body.as_bytes());
        let response = self.http.exchange(http_request).await?;
        match response.status {
            200 => Ok(Some(self.http.body(&response.body))),
            412 => Ok(None),
            _ => Err(self.http.failure(&response)),
        }
    }
}

impl Bank for Torc {
    type Version = String;

    async fn read(&mut self, keys: [&str; 2]) -> Result<Vec<Account<String>>, Failure> {
        #[derive(Deserialize)]
        struct Results<'a> {
            #[serde(borrow)]
            results: Vec<Entry<'a>>,
        }
        #[derive(Deserialize)]
        struct Entry<'a> {
            value: Option<&'a str>,
            etag: Option<String>,
        }
        self.lines.clear();
        for key in keys {
            push_get(&mut self.lines, key, None);
            self.lines.push(',');
        }
        let body = self.transact().await?.ok_or(Failure::Malformed)?;
        let Results { results } = serde_json::from_slice(body).map_err(|_| Failure::Malformed)?;
        let account = |entry: Entry<'_>| match (entry.value, entry.etag) {
            (Some(value), Some(etag)) => Account::parse(value.as_bytes(), etag),
            _ => Ok(Account::missing()),
        };
        results.into_iter().map(account).collect()
    }

    async fn write(
        &mut self,
        keys: [&str; 2],
        accounts: &[Account<String>],
    ) -> Result<bool, Failure> {
        self.lines.clear();
        for (key, Account { balance, version }) in keys.iter().zip(accounts) {
            let (name, tag) = version
                .as_deref()
                .map_or(("if_none_match", "*"), |etag| ("if_match", etag));
            // Writing into a String cannot fail.
            let _ = write!(
                self.lines,
                r#"{{"op":"put","key":"{key}","value":"{balance}","{name}":"{tag}"}},"#
            );
        }
        Ok(self.transact().await?.is_some())
    }
}

/// Appends a batch line that reads a record.
fn push_get(lines: &mut String, key: &str, r: Option<Quorum>) {
    // Writing into a String cannot fail.
    let _ = match r {
        Some(r) => write!(lines, r#"{{"op":"get","key":"{key}","r":"{r}"}}"#),
        None => write!(lines, r#"{{"op":"get","key":"{key}"}}"#),
    };
}

fn contains_bytes(body: &[u8], word: &[u8]) -> bool {
    body.windows(word.len()).any(|window| window == word)
}

/// Creates a client that routes by the ring.
pub(crate) fn client(target: &Target) -> Result<Client, Error> {
    let mut config = ClientConfig::new(target.addresses.iter().map(|address| address.text.clone()));
    config.deadline = target.asking.deadline;
    Client::with_credentials(config, target.credentials.clone()).map_err(|_| Error::BadAddress {
        given: target
            .addresses
            .first()
            .map_or_else(String::new, |address| address.text.clone()),
    })
}

/// Returns the data addresses of all members, to any of which the client may send requests.
pub(crate) async fn members(target: &Target) -> Result<Vec<String>, ClientError> {
    let config = ClientConfig::new(target.addresses.iter().map(|address| address.text.clone()));
    let ring = Client::with_credentials(config, target.credentials.clone())?
        .ring()
        .await?;
    Ok(ring.members.into_iter().map(|member| member.http).collect())
}

/// One logical connection over a shared client.
#[derive(Debug)]
pub(crate) struct RoutedClient {
    client: Client,
    bucket: String,
    read: ReadOptions,
    write: WriteOptions,
    last: Bytes,
    /// The ETag of the value that was read last.
    etag: Option<String>,
    scans: ScanMethod,
}

impl RoutedClient {
    pub(crate) fn new(client: Client, target: &Target) -> Self {
        let asking = &target.asking;
        Self {
            client,
            scans: target.scans,
            bucket: asking.bucket.clone(),
            read: ReadOptions {
                r: asking.r,
                deadline: None,
            },
            write: WriteOptions {
                w: asking.w,
                ..WriteOptions::default()
            },
            last: Bytes::new(),
            etag: None,
        }
    }

    pub(crate) async fn perform(
        &mut self,
        request: StoreRequest<'_>,
    ) -> Result<StoreResponse<'_>, Failure> {
        let (client, bucket) = (&self.client, self.bucket.as_str());
        match request {
            StoreRequest::Get { key } => {
                self.etag = None;
                let read = client.get(bucket, key.as_bytes(), &self.read).await;
                let Some(value) = read.map_err(|error| failure(&error))?.value else {
                    return Ok(StoreResponse::Missing);
                };
                self.last = value.bytes;
                self.etag = value.meta.etag;
                Ok(StoreResponse::Value(&self.last))
            }
            StoreRequest::Put { key, value } => {
                let put = client.put(bucket, key.as_bytes(), value.clone(), &self.write);
                put.await.map_err(|error| failure(&error))?;
                Ok(StoreResponse::Written)
            }
            StoreRequest::Delete { key } => {
                let deleted = client.delete(bucket, key.as_bytes(), &self.write).await;
                deleted.map_err(|error| failure(&error))?;
                Ok(StoreResponse::Written)
            }
            StoreRequest::Scan { keys, prefix } if self.scans == ScanMethod::Range => {
                let start = Selection::From(keys.first().map_or("", String::as_str));
                self.scan(prefix.map_or(start, Selection::Prefix), keys.len())
                    .await
            }
            StoreRequest::Scan { keys, .. } => {
                // `BatchOp` has no `r`, so the lines are built here.
                let line = |key: &String| {
                    let mut line = String::new();
                    push_get(&mut line, key, self.read.r);
                    line
                };
                let lines: Vec<String> = keys.iter().map(line).collect();
                let replies = client.batch_lines(bucket, &lines).await;
                for reply in replies.map_err(|error| failure(&error))? {
                    if !matches!(reply.status, 200 | 404) {
                        return Err(Failure::Status(reply.status));
                    }
                }
                Ok(StoreResponse::Value(&[]))
            }
        }
    }

    /// The equivalent of [`scan`] through the client.
    async fn scan(
        &self,
        selection: Selection<'_>,
        count: usize,
    ) -> Result<StoreResponse<'static>, Failure> {
        let mut options = ScanOptions::default();
        match selection {
            Selection::From(start) => options.start = start.to_owned().into(),
            Selection::Prefix(prefix) => options.prefix = prefix.to_owned().into(),
        }
        (options.values, options.r) = (true, self.read.r);
        let mut found = 0;
        loop {
            options.limit = Some(count - found);
            let page = self.client.scan(&self.bucket, &options).await;
            let page = page.map_err(|error| failure(&error))?;
            found += page.keys.len();
            if found >= count {
                return Ok(StoreResponse::Value(&[]));
            }
            options.cursor = page.cursor;
            if options.cursor.is_none() {
                return Ok(selection.ended_early(found));
            }
        }
    }

    pub(super) async fn swap(&mut self, key: &str, value: &Bytes) -> Result<bool, Failure> {
        let options = self
            .etag
            .take()
            .map_or(Condition::Absent, Condition::Matches)
            .into();
        match self
            .client
            .put_if(&self.bucket, key.as_bytes(), value.clone(), &options)
            .await
        {
            Err(error) if !error.is_condition_failed() => Err(failure(&error)),
            result => Ok(result.is_ok()),
        }
    }

    pub(super) async fn increment(&self, key: &str) -> Result<(), Failure> {
        let added = self
            .client
            .incr(&self.bucket, key.as_bytes(), 1, &AtomicOptions::default())
            .await;
        added.map(|_| ()).map_err(|error| failure(&error))
    }
}

impl Bank for RoutedClient {
    type Version = String;

    async fn read(&mut self, keys: [&str; 2]) -> Result<Vec<Account<String>>, Failure> {
        let (gets, options) = (keys.map(BatchLine::get), TransactOptions::default());
        let read = self.client.transact(&self.bucket, &gets, &options).await;
        let read = read.map_err(|error| failure(&error))?;
        let account = |result: &BatchReply| match (result.value(), result.etag()) {
            (Some(value), Some(etag)) => Account::parse(&value, etag.to_owned()),
            _ => Ok(Account::missing()),
        };
        read.results()
            .unwrap_or_default()
            .iter()
            .map(account)
            .collect()
    }

    async fn write(
        &mut self,
        keys: [&str; 2],
        accounts: &[Account<String>],
    ) -> Result<bool, Failure> {
        let put = |(key, account): (&&str, &Account<String>)| {
            let unchanged = account
                .version
                .clone()
                .map_or(Condition::Absent, Condition::Matches);
            BatchLine::put(key, account.balance.to_string()).condition(&unchanged)
        };
        let puts: Vec<_> = keys.iter().zip(accounts).map(put).collect();
        let options = TransactOptions::default();
        match self.client.transact(&self.bucket, &puts, &options).await {
            Err(error) if !error.is_condition_failed() => Err(failure(&error)),
            result => Ok(result.is_ok()),
        }
    }
}

fn failure(error: &ClientError) -> Failure {
    let of_cause = |cause: &Cause| match cause {
        Cause::Connect(_) => Failure::NotConnected,
        Cause::Broken(_) => Failure::ConnectionLost,
        Cause::Deadline(_) => Failure::Timeout,
        Cause::TooLarge { .. } | Cause::NotUnderstood { .. } => Failure::Malformed,
    };
    match error {
        ClientError::Refused { problem, .. } => Failure::of_problem(problem),
        ClientError::Unreachable { cause, .. } | ClientError::Unknown { cause, .. } => {
            of_cause(cause)
        }
        _ => Failure::Refused,
    }
}
