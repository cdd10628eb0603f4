//! The benchmark targets: torc over HTTP, torc through its own client, Redis, and etcd.

mod atomic;
mod etcd;
mod etcd_grpc;
mod grpc;
mod http;
mod redis;
mod scan;
mod server;
mod torc;
mod transfer;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use torc_client::{Credentials, Outcome, Problem, Quorum};

pub use self::scan::ScanMethod;
pub use self::server::{CacheUse, ServerInfo};
use crate::address::Address;
use crate::error::Error;
use crate::workload::{KEY_PREFIX, Workload};

/// The timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The key that a probe reads. It need not exist.
const PROBE_KEY: &str = "user0";
/// The number of records that [`Target::has_records`] looks for. A workload may have deleted some.
const PROBED_RECORDS: usize = 8;

/// Kinds of targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetKind {
    /// torc over HTTP. Each connection uses one of the addresses, which may also be an Nginx proxy.
    Torc,
    /// torc through `torc-client`, which sends each request to a replica of its key.
    TorcClient,
    /// A single Redis.
    Redis,
    /// A Redis cluster, reached through any of its nodes.
    RedisCluster,
    /// etcd through its HTTP gateway (v3).
    Etcd,
    /// etcd through its native gRPC API (v3).
    EtcdGrpc,
}

/// The names of all kinds of targets, for messages.
pub const TARGET_NAMES: &str = "torc, torc-client, redis, redis-cluster, etcd, etcd-grpc";

impl TargetKind {
    /// Returns its name on the command line and in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Torc => "torc",
            Self::TorcClient => "torc-client",
            Self::Redis => "redis",
            Self::RedisCluster => "redis-cluster",
            Self::Etcd => "etcd",
            Self::EtcdGrpc => "etcd-grpc",
        }
    }
}

/// A target as it is named on a command line: `torc`, `redis=127.0.0.1:6379`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetSpec {
    /// The kind of target.
    pub kind: TargetKind,
    /// Its addresses; empty if they are given elsewhere.
    pub addresses: Vec<String>,
}

impl FromStr for TargetSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (name, addresses) = text.split_once('=').unwrap_or((text, ""));
        let kinds = [
            TargetKind::Torc,
            TargetKind::TorcClient,
            TargetKind::Redis,
            TargetKind::RedisCluster,
            TargetKind::Etcd,
            TargetKind::EtcdGrpc,
        ];
        let kind = kinds.into_iter().find(|kind| kind.name() == name);
        let kind = kind.ok_or_else(|| Error::UnknownName {
            what: "target",
            given: name.chars().take(100).collect(),
            known: TARGET_NAMES,
        })?;
        let addresses = addresses.split(',').filter(|address| !address.is_empty());
        Ok(Self {
            kind,
            addresses: addresses.map(str::to_owned).collect(),
        })
    }
}

/// The options of requests to a target.
#[derive(Clone, Debug, Serialize)]
pub struct Asking {
    /// The torc bucket.
    pub bucket: String,
    /// Replicas that a torc read waits for; the bucket's default otherwise. For etcd, `one` selects a serializable
    /// read, which a node serves locally.
    #[serde(serialize_with = "quorum")]
    pub r: Option<Quorum>,
    /// Replicas that a torc write waits for.
    #[serde(serialize_with = "quorum")]
    pub w: Option<Quorum>,
    /// The timeout of one operation.
    #[serde(skip)]
    pub deadline: Duration,
}

impl Default for Asking {
    fn default() -> Self {
        Self {
            bucket: "default".to_owned(),
            r: None,
            w: None,
            deadline: Duration::from_secs(5),
        }
    }
}

// serde passes the field by reference.
#[allow(clippy::ref_option, clippy::trivially_copy_pass_by_ref)]
fn quorum<S: serde::Serializer>(quorum: &Option<Quorum>, serializer: S) -> Result<S::Ok, S::Error> {
    match quorum {
        Some(quorum) => serializer.collect_str(quorum),
        None => serializer.serialize_none(),
    }
}

/// A target with checked addresses.
#[derive(Clone, Debug)]
pub struct Target {
    /// The kind of target.
    pub kind: TargetKind,
    /// Its addresses.
    pub addresses: Arc<[Address]>,
    /// The request options.
    pub asking: Asking,
    /// The token and TLS settings for torc.
    pub credentials: Credentials,
    /// How scans are performed; [`Target::probe_scans`] may change it.
    pub scans: ScanMethod,
    /// Version and durability of the servers; see [`Target::probe_server`].
    pub server: ServerInfo,
}

impl Target {
    /// Creates a target, and checks its addresses.
    ///
    /// # Errors
    /// When there is no address, one is invalid, or one is remote and `allow_remote` is not set.
    pub fn new(spec: &TargetSpec, asking: Asking, allow_remote: bool) -> Result<Self, Error> {
        let addresses: Vec<Address> = spec
            .addresses
            .iter()
            .map(|address| Address::check(address, allow_remote))
            .collect::<Result<_, _>>()?;
        if addresses.is_empty() {
            return Err(Error::Unfit(
                "a target needs an address, such as torc=127.0.0.1:8081",
            ));
        }
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if asking.bucket.is_empty() || !asking.bucket.chars().all(plain) {
            return Err(Error::Unfit(
                "a bucket name may contain only letters, digits, `-`, `_` and `.`",
            ));
        }
        Ok(Self {
            kind: spec.kind,
            addresses: addresses.into(),
            asking,
            credentials: Credentials::default().for_addresses(&spec.addresses),
            scans: ScanMethod::default_for(spec.kind),
            server: ServerInfo::default(),
        })
    }

    /// Checks that the target responds, and that it would not route requests to another machine. One responding address
    /// is enough, because connections to the others fail over to it.
    ///
    /// # Errors
    /// When no address responds, all that respond refuse a read, or a member is remote and `allow_remote` is not set.
    pub async fn probe(&self, allow_remote: bool) -> Result<(), Error> {
        let members = match self.kind {
            TargetKind::TorcClient => self.torc_members().await?,
            TargetKind::RedisCluster => redis::members(self)
                .await
                .map_err(|error| self.unreachable(&error))?,
            _ => Vec::new(),
        };
        for member in members {
            Address::check(&member, allow_remote)?;
        }
        let connector = Connector::new(self)?;
        let (mut refusal, mut last) = (None, Failure::NotConnected);
        for at in 0..self.addresses.len() {
            match probe_connection(connector.connection(at)).await {
                Ok(()) => return Ok(()),
                Err(Failure::Status(status) | Failure::Rejected(status)) => {
                    refusal = Some((at, status));
                }
                Err(failure) => last = failure,
            }
        }
        Err(match refusal {
            Some((at, status)) => self.explain_refusal(at, status).await,
            None => self.unreachable(&last),
        })
    }

    /// Returns whether the token may not read the workload's records.
    ///
    /// # Errors
    /// When an address is invalid.
    pub async fn forbids(&self, workload: &Workload) -> Result<bool, Error> {
        let (mut connection, key) = (Connector::new(self)?.connection(0), workload.key(0));
        let read = connection.perform(StoreRequest::Get { key: &key }).await;
        Ok(matches!(
            read,
            Err(Failure::Status(403) | Failure::Rejected(403))
        ))
    }

    /// Returns whether any of the workload's first records can be read.
    ///
    /// # Errors
    /// When an address is invalid.
    pub async fn has_records(&self, workload: &Workload) -> Result<bool, Error> {
        let mut connection = Connector::new(self)?.connection(0);
        for record in (0..workload.records).cycle().take(PROBED_RECORDS) {
            let key = workload.key(record);
            let read = connection.perform(StoreRequest::Get { key: &key }).await;
            if matches!(read, Ok(StoreResponse::Value(_))) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Repeats the refused read for the node's explanation, which a [`Failure`] does not keep.
    async fn explain_refusal(&self, at: usize, status: u16) -> Error {
        let problem = match self.kind {
            TargetKind::Torc | TargetKind::TorcClient => {
                let mut wire = torc::Torc::new(self, at);
                let probe = tokio::time::timeout(PROBE_TIMEOUT, wire.problem_of_get(PROBE_KEY));
                probe.await.ok().flatten()
            }
            _ => None,
        };
        let problem = problem.filter(|it| it.status == status);
        Error::Refused {
            target: self.kind.name(),
            address: self.addresses[at].text.clone(),
            status,
            reason: problem.map_or_else(|| format!("HTTP {status}"), |it| it.to_string()),
        }
    }

    async fn torc_members(&self) -> Result<Vec<String>, Error> {
        torc::members(self).await.map_err(|error| match error {
            torc_client::Error::Refused { node, problem, .. } => Error::Refused {
                target: self.kind.name(),
                address: node,
                status: problem.status,
                reason: problem.to_string(),
            },
            other => self.unreachable(&other),
        })
    }

    /// Expands a single torc address to all members of its cluster that respond, if there are several. A single address
    /// may be one node or a proxy for many, and the client cannot tell which.
    ///
    /// # Errors
    /// When a node is remote and `allow_remote` is not set, or fewer than two nodes respond.
    pub async fn through_all(&self, allow_remote: bool) -> Result<Self, Error> {
        if self.addresses.len() > 1 {
            return Ok(self.clone());
        }
        let members = self.torc_members().await?;
        if members.len() < 2 {
            return Ok(self.clone());
        }
        let addresses = members
            .iter()
            .map(|member| Address::check(member, allow_remote))
            .collect::<Result<Vec<_>, _>>()?;
        let mut all = Self {
            addresses: addresses.into(),
            ..self.clone()
        };
        let connector = Connector::new(&all)?;
        let probe = (0..members.len()).map(|at| probe_connection(connector.connection(at)));
        let (mut found, mut failed) = (Vec::new(), None);
        for (address, result) in all.addresses.iter().zip(join_all(probe).await) {
            match result {
                Ok(()) => found.push(address.clone()),
                Err(failure) => failed = Some(failure),
            }
        }
        if let Some(failure) = failed.filter(|_| found.len() < 2) {
            return Err(all.unreachable(&failure));
        }
        all.addresses = found.into();
        Ok(all)
    }

    fn unreachable(&self, reason: &dyn fmt::Display) -> Error {
        let addresses: Vec<&str> = self.addresses.iter().map(|one| one.text.as_str()).collect();
        Error::Unreachable {
            target: self.kind.name(),
            address: addresses.join(", "),
            reason: reason.to_string(),
        }
    }
}

/// Checks that a connection's first address responds.
async fn probe_connection(mut connection: Connection) -> Result<(), Failure> {
    let prefixed = format!("{KEY_PREFIX}{PROBE_KEY}");
    let probe = async {
        match connection
            .perform(StoreRequest::Get { key: PROBE_KEY })
            .await
            .map(drop)
        {
            // The token may be limited to the benchmark's prefix.
            Err(Failure::Status(403) | Failure::Rejected(403)) => connection
                .perform(StoreRequest::Get { key: &prefixed })
                .await
                .map(drop),
            result => result,
        }
    };
    match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(result) => result,
        Err(_) => Err(Failure::Timeout),
    }
}

/// Creates the connections of one worker.
#[derive(Debug)]
pub(crate) struct Connector {
    target: Target,
    shared: Shared,
}

/// The state that the connections of one worker share.
#[derive(Debug)]
enum Shared {
    None,
    Client(torc_client::Client),
    Grpc(grpc::Pool),
}

impl Connector {
    pub(crate) fn new(target: &Target) -> Result<Self, Error> {
        let shared = match target.kind {
            TargetKind::TorcClient => Shared::Client(torc::client(target)?),
            TargetKind::EtcdGrpc => Shared::Grpc(grpc::Pool::new(&target.addresses)),
            _ => Shared::None,
        };
        Ok(Self {
            target: target.clone(),
            shared,
        })
    }

    /// Returns a connection that starts with address number `first`. It is opened on first use.
    pub(crate) fn connection(&self, first: usize) -> Connection {
        let target = &self.target;
        let wire = match (&self.shared, target.kind) {
            (Shared::Client(client), _) => {
                Wire::Client(torc::RoutedClient::new(client.clone(), target))
            }
            (Shared::Grpc(pool), _) => Wire::EtcdGrpc(etcd_grpc::EtcdGrpc::new(
                pool.clone(),
                first,
                &target.asking,
            )),
            (_, TargetKind::Etcd | TargetKind::EtcdGrpc) => {
                Wire::Etcd(etcd::Etcd::new(target, first))
            }
            (_, TargetKind::Redis | TargetKind::RedisCluster) => {
                Wire::Redis(redis::Redis::new(target, first))
            }
            (_, TargetKind::Torc | TargetKind::TorcClient) => {
                Wire::Torc(torc::Torc::new(target, first))
            }
        };
        Connection {
            wire,
            deadline: target.asking.deadline,
        }
    }
}

/// A connection that runs one operation at a time.
#[derive(Debug)]
pub(crate) struct Connection {
    wire: Wire,
    deadline: Duration,
}

// There is one per connection, so the memory that a box saves is not worth an indirection on every operation.
#[allow(clippy::large_enum_variant)]
#[derive(Debug)]
enum Wire {
    Torc(torc::Torc),
    Client(torc::RoutedClient),
    Redis(redis::Redis),
    Etcd(etcd::Etcd),
    EtcdGrpc(etcd_grpc::EtcdGrpc),
}

/// A request to the store under test.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StoreRequest<'a> {
    Get {
        key: &'a str,
    },
    Put {
        key: &'a str,
        value: &'a Bytes,
    },
    Delete {
        key: &'a str,
    },
    /// Reads all records with the prefix or, without one, `keys.len()` records from the first key on. A target
    /// without range scans reads `keys`.
    Scan {
        keys: &'a [String],
        prefix: Option<&'a str>,
    },
}

impl StoreRequest<'_> {
    /// Returns how many records a read must find not to count as missing.
    fn records_min(self) -> usize {
        match self {
            Self::Scan {
                keys,
                prefix: Some(_),
            } => keys.len(),
            _ => 1,
        }
    }
}

/// The result of a successful request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreResponse<'a> {
    /// A value that was read; unspecified for a scan.
    Value(&'a [u8]),
    /// The record does not exist.
    Missing,
    Written,
}

impl Connection {
    /// Runs one request, within the deadline.
    pub(crate) async fn perform(
        &mut self,
        request: StoreRequest<'_>,
    ) -> Result<StoreResponse<'_>, Failure> {
        let deadline = self.deadline;
        match &mut self.wire {
            // These enforce the deadline themselves, and then move on to the next address.
            Wire::Torc(wire) => wire.perform(request).await,
            Wire::Etcd(wire) => wire.perform(request).await,
            Wire::EtcdGrpc(wire) => wire.perform(request).await,
            Wire::Client(wire) => with_deadline(deadline, wire.perform(request)).await,
            Wire::Redis(wire) => with_deadline(deadline, wire.perform(request)).await,
        }
    }

    /// Sends a request that a torc node serves without its storage or other nodes. Does nothing on other targets.
    pub(crate) async fn ping(&mut self) {
        if let Wire::Torc(wire) = &mut self.wire {
            wire.ping().await;
        }
    }
}

async fn with_deadline<'a>(
    deadline: Duration,
    work: impl Future<Output = Result<StoreResponse<'a>, Failure>>,
) -> Result<StoreResponse<'a>, Failure> {
    let result = tokio::time::timeout(deadline, work).await;
    result.unwrap_or(Err(Failure::Timeout))
}

/// The cause of a failed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// An HTTP response with this status; a write may still take effect.
    Status(u16),
    /// An HTTP response with this status, which rules out that the request had an effect.
    Rejected(u16),
    /// A gRPC call returned this status code.
    GrpcStatus(u8),
    /// The connection was refused.
    ConnectionRefused,
    /// The connection failed for another reason.
    NotConnected,
    /// The connection closed before the response.
    ConnectionLost,
    /// No response arrived within the deadline.
    Timeout,
    /// The response is malformed.
    Malformed,
    /// A server that does not use HTTP refused the request.
    Refused,
    /// The operation was due (open loop), but no connection became free before the run ended.
    NotSent,
}

impl Failure {
    /// Returns whether the token is invalid or lacks a permission.
    #[must_use]
    pub const fn is_denial(self) -> bool {
        matches!(self, Self::Status(401 | 403) | Self::Rejected(401 | 403))
    }

    /// Classifies an HTTP error response as torc's client does: by its `outcome`, or else by its status.
    fn of_response(status: u16, body: &[u8]) -> Self {
        Self::of_problem(&Problem {
            status,
            ..serde_json::from_slice(body).unwrap_or_default()
        })
    }

    fn of_problem(problem: &Problem) -> Self {
        match problem.outcome() {
            Outcome::NotWritten => Self::Rejected(problem.status),
            Outcome::Unknown => Self::Status(problem.status),
        }
    }

    /// Returns whether the request was rejected or never sent, and so certainly had no effect.
    #[must_use]
    pub fn is_refusal(self) -> bool {
        match self {
            Self::Rejected(_)
            | Self::ConnectionRefused
            | Self::NotConnected
            | Self::Refused
            | Self::NotSent => true,
            // INVALID_ARGUMENT, PERMISSION_DENIED, RESOURCE_EXHAUSTED, UNIMPLEMENTED, UNAUTHENTICATED
            Self::GrpcStatus(code) => matches!(code, 3 | 7 | 8 | 12 | 16),
            Self::Status(_) | Self::ConnectionLost | Self::Timeout | Self::Malformed => false,
        }
    }

    /// Returns its key in the `reasons` of JSON reports. These keys are an interface; the displayed text is not.
    pub(crate) fn json_key(self) -> String {
        match self {
            Self::Status(status) | Self::Rejected(status) => return format!("status {status}"),
            Self::GrpcStatus(code) => return format!("grpc status {code}"),
            Self::ConnectionRefused => "connection refused",
            Self::NotConnected => "not connected",
            Self::ConnectionLost => "connection lost",
            Self::Timeout => "no answer in time",
            Self::Malformed => "answer not understood",
            Self::Refused => "refused",
            Self::NotSent => "not sent before the end",
        }
        .to_owned()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "HTTP {status}"),
            Self::Rejected(status) => write!(f, "HTTP {status} (refused)"),
            Self::GrpcStatus(code) => write!(f, "gRPC status {code}"),
            Self::ConnectionRefused => f.write_str("connection refused"),
            Self::NotConnected => f.write_str("connection failed"),
            Self::ConnectionLost => f.write_str("connection lost"),
            Self::Timeout => f.write_str("timeout"),
            Self::Malformed => f.write_str("malformed response"),
            Self::Refused => f.write_str("request rejected"),
            Self::NotSent => f.write_str("not sent before the run ended"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_named_with_or_without_addresses() {
        let spec: TargetSpec = "torc=127.0.0.1:1,127.0.0.1:2".parse().expect("valid");
        assert_eq!((spec.kind, spec.addresses.len()), (TargetKind::Torc, 2));
        let spec: TargetSpec = "torc-client".parse().expect("valid");
        assert_eq!(
            (spec.kind, spec.addresses.len()),
            (TargetKind::TorcClient, 0)
        );
        assert!("memcached=127.0.0.1:1".parse::<TargetSpec>().is_err());
    }

    #[test]
    fn remote_targets_need_permission() {
        let spec: TargetSpec = "redis=127.0.0.1:1,192.0.2.1:6379".parse().expect("valid");
        let refused = Target::new(&spec, Asking::default(), false);
        assert!(matches!(refused, Err(Error::Remote { .. })));
        assert!(Target::new(&spec, Asking::default(), true).is_ok());
    }
}
