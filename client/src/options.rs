//! The options of a client and of single requests.

use std::time::Duration;

use torc_ring::Quorum;

/// How a client picks the node for a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Routing {
    /// Prefers one of the key's replicas, according to the ring, which is fetched in the background.
    #[default]
    Ring,
    /// Uses the configured nodes in round-robin order. Suits a load balancer in front of the nodes, and single
    /// requests.
    InTurn,
    /// Uses the first configured node that responds. Suits related requests that should all go to the same node.
    InOrder,
}

/// Settings of a [`crate::Client`].
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Data addresses, `host:port` or `http://host:port`; at least one.
    pub nodes: Vec<String>,
    /// The timeout of an operation including all attempts, unless the request sets its own. Default: 2 s.
    pub deadline: Duration,
    /// The timeout for establishing a connection. Default: 1 s.
    pub connect_timeout: Duration,
    /// The time without a response after which a read is also sent to a second node; `None` for never. Default: 500 ms.
    pub hedge_after: Option<Duration>,
    /// The maximum number of attempts per operation, at least 1. Default: 4.
    pub attempts_max: usize,
    /// The maximum number of idle connections to each node. Default: 64.
    pub idle_connections_max: usize,
    /// How long an idle connection is kept. Keep it below the nodes' `limits.header_timeout`, so that the client closes
    /// the connection first. Default: 5 s.
    pub idle_timeout: Duration,
    /// The maximum response size in bytes. Default: 65 MiB, which exceeds the largest value that a node can allow.
    pub answer_bytes_max: usize,
    /// The policy for choosing a node.
    pub routing: Routing,
    /// The age at which the ring is fetched again. Default: 10 s.
    pub ring_refresh: Duration,
    /// Whether to retry writes whose outcome is unknown. Off by default, because a retry gets a new version and may
    /// overwrite another client's write in between. It is safe for keys that only one client writes.
    pub retry_unknown: bool,
}

impl ClientConfig {
    /// Returns the default settings for these nodes.
    pub fn new<S: Into<String>>(nodes: impl IntoIterator<Item = S>) -> Self {
        Self {
            nodes: nodes.into_iter().map(Into::into).collect(),
            deadline: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            hedge_after: Some(Duration::from_millis(500)),
            attempts_max: 4,
            idle_connections_max: 64,
            idle_timeout: Duration::from_secs(5),
            answer_bytes_max: 65 << 20,
            routing: Routing::Ring,
            ring_refresh: Duration::from_secs(10),
            retry_unknown: false,
        }
    }
}

/// Options of a read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// Replicas to wait for; the bucket's default otherwise.
    pub r: Option<Quorum>,
    /// The timeout of the operation; the client's default otherwise.
    pub deadline: Option<Duration>,
}

/// Options of a write.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// Replicas to wait for; the bucket's default otherwise.
    pub w: Option<Quorum>,
    /// The timeout of the operation; the client's default otherwise.
    pub deadline: Option<Duration>,
    /// The time to live, in whole milliseconds; the bucket's default otherwise.
    pub ttl: Option<Duration>,
    /// The content type to store with the value.
    pub content_type: Option<String>,
    /// A causal context from [`crate::Read::context`] or [`crate::Written::context`]. This write is ordered after it.
    pub context: Option<String>,
    /// Whether fallback replicas count; the bucket's default otherwise.
    pub sloppy: Option<bool>,
    /// Makes each replica fsync before it acknowledges, whatever its durability setting.
    pub fsync: bool,
}

/// The query of a request. The deadline goes into a header instead, which each attempt recomputes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    pairs: Vec<(&'static str, Vec<u8>)>,
}

impl Query {
    pub(crate) fn push(&mut self, name: &'static str, value: impl Into<Vec<u8>>) {
        self.pairs.push((name, value.into()));
    }

    /// Adds a parameter unless it is empty.
    pub(crate) fn push_bytes(&mut self, name: &'static str, value: &[u8]) {
        if !value.is_empty() {
            self.pairs.push((name, value.to_vec()));
        }
    }

    pub(crate) fn push_some<T: ToString>(&mut self, name: &'static str, value: Option<T>) {
        if let Some(value) = value {
            self.push(name, value.to_string());
        }
    }

    /// Adds a parameter, replacing an earlier one.
    pub(crate) fn set(&mut self, name: &'static str, value: &str) {
        self.pairs.retain(|(known, _)| *known != name);
        self.push(name, value);
    }

    /// Returns the parameter with this name, without the others.
    pub(crate) fn only(&self, name: &str) -> Self {
        let pairs = self.pairs.iter().filter(|(known, _)| *known == name);
        Self {
            pairs: pairs.cloned().collect(),
        }
    }

    /// Writes these parameters, followed by `others`.
    pub(crate) fn write_with(&self, others: Option<&Self>) -> String {
        let mut text = String::new();
        for (name, value) in self
            .pairs
            .iter()
            .chain(others.iter().flat_map(|it| &it.pairs))
        {
            text.push(if text.is_empty() { '?' } else { '&' });
            text.push_str(name);
            text.push('=');
            text.push_str(&crate::text::encode(value));
        }
        text
    }
}

impl ReadOptions {
    pub(crate) fn query(&self) -> Query {
        let mut query = Query::default();
        query.push_some("r", self.r);
        query
    }
}

impl WriteOptions {
    pub(crate) fn query(&self) -> Query {
        let mut query = Query::default();
        query.push_some("w", self.w);
        query.push_some("ttl", self.ttl.map(millis));
        query.push_some("sloppy", self.sloppy);
        query.push_some("durability", self.fsync.then_some("fsync"));
        query
    }
}

/// Formats a duration for a node, as at least one millisecond.
pub(crate) fn millis(time: Duration) -> String {
    format!("{}ms", time.as_millis().max(1))
}

/// Formats the new TTL of an `expire` operation.
pub(crate) fn ttl_or_never(ttl: Option<Duration>) -> String {
    ttl.map_or_else(|| "never".to_owned(), millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_become_a_query() {
        let options = WriteOptions {
            w: Some(Quorum::Count(2)),
            ttl: Some(Duration::from_secs(30)),
            sloppy: Some(true),
            fsync: true,
            ..WriteOptions::default()
        };
        assert_eq!(
            options.query().write_with(None),
            "?w=2&ttl=30000ms&sloppy=true&durability=fsync"
        );
        assert_eq!(ReadOptions::default().query().write_with(None), "");
        assert_eq!(millis(Duration::from_micros(10)), "1ms");
    }
}
