//! torc over HTTP, and through its own client.

use std::fmt::Write as _;
use std::ops::Range;

use bytes::Bytes;
use serde::Deserialize;
use torc_client::{
    AtomicOptions, Cause, Client, ClientConfig, Condition, Error as ClientError, Quorum,
    ReadOptions, ScanOptions, WriteOptions,
};

use super::http::{Asked, Http};
use super::scan::{ScanMethod, Selection, scan};
use super::{Asking, Done, Failure, Request, Target};
use crate::error::Error;

/// A connection to torc.
#[derive(Debug)]
pub(crate) struct Torc {
    http: Http,
    path: String,
    batch: String,
    read_query: String,
    write_query: String,
    /// Lines of a scan.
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

    pub(crate) async fn perform(&mut self, request: Request<'_>) -> Result<Done<'_>, Failure> {
        let (method, key, query, body) = match request {
            Request::Get { key } => ("GET", key, &self.read_query, &[][..]),
            Request::Put { key, value } => ("PUT", key, &self.write_query, &value[..]),
            Request::Delete { key } => ("DELETE", key, &self.write_query, &[][..]),
            Request::Scan { keys, .. } if self.scans == ScanMethod::BatchGet => {
                return self.batch_get(keys).await;
            }
            Request::Scan { keys, prefix } => {
                let start = Selection::From(keys.first().map_or("", String::as_str));
                let selection = prefix.map_or(start, Selection::Prefix);
                return scan(&mut self.http, &self.asking, selection, keys.len()).await;
            }
        };
        let asked = Asked {
            header: None,
            method,
            path: &[&self.path, key, query],
            content_type: None,
            body,
        };
        let answer = self.http.exchange(asked).await?;
        match answer.status {
            200 | 300 => Ok(Done::Value(self.http.body(&answer.body))),
            204 => Ok(Done::Written),
            404 if says(self.http.body(&answer.body), b"no-such-key") => Ok(Done::Missing),
            _ => Err(self.http.failure(&answer)),
        }
    }

    /// Stands in for a scan on a bucket without an ordered index.
    async fn batch_get(&mut self, keys: &[String]) -> Result<Done<'_>, Failure> {
        self.lines.clear();
        for key in keys {
            push_get(&mut self.lines, key, self.asking.r);
            self.lines.push('\n');
        }
        let asked = Asked {
            header: None,
            method: "POST",
            path: &[&self.batch],
            content_type: Some("application/x-ndjson"),
            body: self.lines.as_bytes(),
        };
        let answer = self.http.exchange(asked).await?;
        if answer.status != 200 {
            return Err(self.http.failure(&answer));
        }
        self.check_lines(&answer.body, keys.len())?;
        Ok(Done::Value(self.http.body(&answer.body)))
    }

    fn check_lines(&self, body: &Range<usize>, count: usize) -> Result<(), Failure> {
        #[derive(Deserialize)]
        struct Line {
            status: u16,
        }
        let lines = self.http.body(body).split(|byte| *byte == b'\n');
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
        let asked = Asked {
            method: "PUT",
            path: &[&self.path, key, &self.write_query],
            content_type: None,
            header,
            body: value,
        };
        let answer = self.http.exchange(asked).await?;
        match answer.status {
            204 => Ok(true),
            412 => Ok(false),
            _ => Err(self.http.failure(&answer)),
        }
    }

    pub(super) async fn increment(&mut self, key: &str) -> Result<(), Failure> {
        let asked = Asked {
            method: "POST",
            path: &[&self.path, key, "?incr=1"],
            content_type: None,
            header: None,
            body: &[],
        };
        let answer = self.http.exchange(asked).await?;
        match answer.status {
            200 => Ok(()),
            _ => Err(self.http.failure(&answer)),
        }
    }
}

/// A line of a batch that reads a record.
fn push_get(lines: &mut String, key: &str, r: Option<Quorum>) {
    // Writing into a String cannot fail.
    let _ = match r {
        Some(r) => write!(lines, r#"{{"op":"get","key":"{key}","r":"{r}"}}"#),
        None => write!(lines, r#"{{"op":"get","key":"{key}"}}"#),
    };
}

fn says(body: &[u8], word: &[u8]) -> bool {
    body.windows(word.len()).any(|window| window == word)
}

/// A client that routes by the ring.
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

/// Data addresses of all members, where the client may be sent.
pub(crate) async fn members(target: &Target) -> Result<Vec<String>, ClientError> {
    let config = ClientConfig::new(target.addresses.iter().map(|address| address.text.clone()));
    let ring = Client::with_credentials(config, target.credentials.clone())?
        .ring()
        .await?;
    Ok(ring.members.into_iter().map(|member| member.http).collect())
}

/// One user of a client that others use too.
#[derive(Debug)]
pub(crate) struct Routed {
    client: Client,
    bucket: String,
    read: ReadOptions,
    write: WriteOptions,
    last: Bytes,
    /// The ETag of the value that was read last.
    etag: Option<String>,
    scans: ScanMethod,
}

impl Routed {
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

    pub(crate) async fn perform(&mut self, request: Request<'_>) -> Result<Done<'_>, Failure> {
        let (client, bucket) = (&self.client, self.bucket.as_str());
        match request {
            Request::Get { key } => {
                self.etag = None;
                let read = client.get(bucket, key.as_bytes(), &self.read).await;
                let Some(value) = read.map_err(|error| failure(&error))?.value else {
                    return Ok(Done::Missing);
                };
                self.last = value.bytes;
                self.etag = value.meta.etag;
                Ok(Done::Value(&self.last))
            }
            Request::Put { key, value } => {
                let put = client.put(bucket, key.as_bytes(), value.clone(), &self.write);
                put.await.map_err(|error| failure(&error))?;
                Ok(Done::Written)
            }
            Request::Delete { key } => {
                let deleted = client.delete(bucket, key.as_bytes(), &self.write).await;
                deleted.map_err(|error| failure(&error))?;
                Ok(Done::Written)
            }
            Request::Scan { keys, prefix } if self.scans == ScanMethod::Range => {
                let start = Selection::From(keys.first().map_or("", String::as_str));
                self.scan(prefix.map_or(start, Selection::Prefix), keys.len())
                    .await
            }
            Request::Scan { keys, .. } => {
                // The client's own operations of a batch know no `r`.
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
                Ok(Done::Value(&[]))
            }
        }
    }

    /// The equivalent of [`scan`] through the client.
    async fn scan(&self, selection: Selection<'_>, count: usize) -> Result<Done<'static>, Failure> {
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
                return Ok(Done::Value(&[]));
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
