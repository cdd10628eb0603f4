//! The nodes that a client knows, and their recent failures.
//!
//! A node that failed is tried last for a period that doubles with each further failure. It is never removed, because
//! the client itself may be the one that is cut off.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use http::uri::{Authority, Scheme, Uri};
use parking_lot::{Mutex, RwLock};

use crate::error::Error;

/// The maximum number of nodes that a client remembers: a cluster's limit, plus as many former members.
const NODES_MAX: usize = 2_000;
const AVOID_INITIAL: Duration = Duration::from_millis(500);
const AVOID_MAX: Duration = Duration::from_secs(16);

/// One node's data listener.
#[derive(Debug)]
pub(crate) struct Node {
    authority: Authority,
    health: Mutex<Health>,
    /// From its first response, or from the ring. Never set in a cluster without regions.
    region: OnceLock<String>,
    /// Its `deadline_max` in milliseconds, once it has refused a longer deadline.
    pub(crate) deadline_max_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct Health {
    failures: u32,
    avoid_until: Option<Instant>,
}

impl Node {
    pub(crate) fn new(address: &str) -> Result<Self, Error> {
        Ok(Self {
            authority: parse(address)?,
            health: Mutex::default(),
            region: OnceLock::new(),
            deadline_max_ms: u64::MAX.into(),
        })
    }

    pub(crate) fn authority(&self) -> &str {
        self.authority.as_str()
    }

    pub(crate) fn uri(&self, scheme: Scheme, target: String) -> Result<Uri, http::Error> {
        let origin = Uri::builder()
            .scheme(scheme)
            .authority(self.authority.clone());
        origin.path_and_query(target).build()
    }

    pub(crate) fn on_response(&self) {
        *self.health.lock() = Health::default();
    }

    pub(crate) fn set_region(&self, region: &str) {
        self.region.get_or_init(|| region.to_owned());
    }

    pub(crate) fn on_failure(&self, now: Instant) {
        let mut health = self.health.lock();
        let doubled = AVOID_INITIAL * (1 << health.failures.min(5));
        health.failures = health.failures.saturating_add(1);
        health.avoid_until = Some(now + doubled.min(AVOID_MAX));
    }

    /// Puts it last for the longest period, or until it responds.
    pub(crate) fn avoid(&self, now: Instant) {
        self.health.lock().avoid_until = Some(now + AVOID_MAX);
    }

    fn is_avoided(&self, now: Instant) -> bool {
        self.health
            .lock()
            .avoid_until
            .is_some_and(|until| now < until)
    }
}

/// Reduces an `http://` or `https://` URL to `host:port`, with the scheme's default port if it has none. Returns
/// anything else unchanged. The scheme belongs to the transport: the ring names nodes without one.
pub(crate) fn host_and_port(address: &str) -> String {
    let reduce = |(scheme, port): (&str, u16)| {
        let rest = address.strip_prefix(scheme)?.trim_end_matches('/');
        let has_port = rest.parse::<Authority>().ok()?.host() != rest;
        Some(if has_port {
            rest.to_owned()
        } else {
            format!("{rest}:{port}")
        })
    };
    let reduced = [("http://", 80), ("https://", 443)]
        .into_iter()
        .find_map(reduce);
    reduced.unwrap_or_else(|| address.to_owned())
}

/// Parses `host:port` or `http://host:port`.
fn parse(address: &str) -> Result<Authority, Error> {
    let bad = || Error::BadNode {
        given: address.chars().take(100).collect(),
    };
    let bare = match address.parse::<Uri>() {
        Ok(uri)
            if uri.scheme_str() == Some("http")
                && matches!(uri.path(), "" | "/")
                && uri.query().is_none() =>
        {
            uri.authority().cloned().ok_or_else(bad)?
        }
        Ok(uri) if uri.scheme().is_some() => return Err(bad()),
        _ => address.parse::<Authority>().map_err(|_| bad())?,
    };
    if bare.port_u16().is_none_or(|port| port == 0)
        || bare.host().is_empty()
        || bare.as_str().contains('@')
    {
        return Err(bad());
    }
    Ok(bare)
}

/// All nodes that a client knows: the configured ones, and those that the ring names.
#[derive(Debug)]
pub(crate) struct Nodes {
    configured: Vec<Arc<Node>>,
    known: RwLock<BTreeMap<String, Arc<Node>>>,
    /// The round-robin position among the configured nodes; `None` to always start with the first.
    offset: Option<AtomicUsize>,
}

impl Nodes {
    /// Creates the nodes at these addresses. Without `round_robin`, each request starts with the first.
    pub(crate) fn new(addresses: &[String], round_robin: bool) -> Result<Self, Error> {
        let mut known = BTreeMap::new();
        let mut configured = Vec::new();
        for address in addresses {
            let node = Arc::new(Node::new(address)?);
            if known
                .insert(node.authority().to_owned(), Arc::clone(&node))
                .is_none()
            {
                configured.push(node);
            }
        }
        if configured.is_empty() {
            return Err(Error::NoNodes);
        }
        // A random start keeps clients that start together from all using the first node.
        let offset = round_robin.then(|| AtomicUsize::new(rand::random_range(0..configured.len())));
        Ok(Self {
            configured,
            known: RwLock::new(known),
            offset,
        })
    }

    /// Returns the node at an address that the ring names; `None` if the address is invalid or [`NODES_MAX`] is
    /// reached.
    fn get_or_insert(&self, address: &str) -> Option<Arc<Node>> {
        if let Some(node) = self.known.read().get(address) {
            return Some(Arc::clone(node));
        }
        let node = Arc::new(Node::new(address).ok()?);
        let mut known = self.known.write();
        if known.len() >= NODES_MAX {
            return None;
        }
        let node = known.entry(node.authority().to_owned()).or_insert(node);
        Some(Arc::clone(node))
    }

    pub(crate) fn configured(&self) -> &[Arc<Node>] {
        &self.configured
    }

    /// Returns the client's region: that of the first configured node whose region is known.
    pub(crate) fn region(&self) -> Option<&str> {
        let known = self.configured.iter().find_map(|node| node.region.get());
        known.map(String::as_str)
    }

    /// Records the region of the node at `address`, if that is a known one.
    pub(crate) fn set_region(&self, address: &str, region: &str) {
        if let Some(node) = self.known.read().get(address) {
            node.set_region(region);
        }
    }

    /// Returns at most `limit` nodes in order of preference: `owners`, then the configured nodes in round-robin order.
    /// Nodes of other regions follow those of the client's region, and nodes that failed recently come last.
    pub(crate) fn candidates<'a>(
        &self,
        owners: impl IntoIterator<Item = &'a str>,
        limit: usize,
    ) -> Vec<Arc<Node>> {
        let now = Instant::now();
        let mut nodes: Vec<Arc<Node>> = owners
            .into_iter()
            .filter_map(|address| self.get_or_insert(address))
            .collect();
        let offset = self.offset.as_ref();
        let offset = offset.map_or(0, |offset| {
            offset.fetch_add(1, Ordering::Relaxed) % self.configured.len()
        });
        for node in self.configured[offset..]
            .iter()
            .chain(&self.configured[..offset])
        {
            if !nodes
                .iter()
                .any(|other| other.authority() == node.authority())
            {
                nodes.push(Arc::clone(node));
            }
        }
        let own = self.region();
        let is_remote = |node: &Node| node.region.get().is_some_and(|it| Some(it.as_str()) != own);
        nodes.sort_by_key(|node| (node.is_avoided(now), is_remote(node)));
        nodes.truncate(limit.max(1));
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(nodes: &[Arc<Node>]) -> Vec<&str> {
        nodes.iter().map(|node| node.authority()).collect()
    }

    #[test]
    fn addresses_parse_with_and_without_scheme() {
        for good in [
            "127.0.0.1:80",
            "http://127.0.0.1:80",
            "http://node-1:80/",
            "[::1]:80",
        ] {
            Node::new(good).expect(good);
        }
        for bad in [
            "",
            "node-1",
            "https://a:1",
            "http://a:1/x",
            "a:0",
            "http://u@a:1",
            "a:b",
            "a b:1",
        ] {
            assert!(Node::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_url_without_a_port_gets_the_default_of_its_scheme() {
        let parsed = |address| Some(parse(&host_and_port(address)).ok()?.to_string());
        for (address, expected) in [
            ("https://db.test", "db.test:443"),
            ("https://[::1]/", "[::1]:443"),
            ("http://db.test", "db.test:80"),
            ("https://db.test:8081/", "db.test:8081"),
        ] {
            assert_eq!(parsed(address).as_deref(), Some(expected));
        }
        for bad in [
            "db.test",
            "https://",
            "https://a:",
            "https://a:b",
            "https://a/x",
            "https://u@a",
        ] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }

    #[test]
    fn replicas_come_first_and_failed_nodes_last() {
        let configured = ["a:1", "b:1", "a:1"].map(str::to_owned);
        let nodes = Nodes::new(&configured, true).expect("nodes");
        assert_eq!(nodes.configured.len(), 2);
        let order = nodes.candidates(["c:1", "b:1"], 4);
        assert_eq!(names(&order), ["c:1", "b:1", "a:1"]);
        order[0].on_failure(Instant::now());
        assert_eq!(
            names(&nodes.candidates(["c:1", "b:1"], 4)),
            ["b:1", "a:1", "c:1"]
        );
        order[0].on_response();
        assert_eq!(names(&nodes.candidates(["c:1", "b:1"], 1)), ["c:1"]);
    }

    #[test]
    fn other_regions_are_used_only_after_failures() {
        let configured = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let nodes = Nodes::new(&configured, true).expect("nodes");
        for (address, region) in [("b:1", "us"), ("a:1", "eu"), ("c:1", "eu")] {
            nodes.set_region(address, region);
        }
        assert_eq!(nodes.region(), Some("eu"));
        for _ in 0..3 {
            assert_eq!(names(&nodes.candidates([], 3))[2], "b:1");
        }
        for node in nodes.candidates([], 2) {
            node.on_failure(Instant::now());
        }
        assert_eq!(names(&nodes.candidates([], 1)), ["b:1"]);
    }

    #[test]
    fn configured_nodes_rotate() {
        let configured = ["a:1", "b:1"].map(str::to_owned);
        let nodes = Nodes::new(&configured, true).expect("nodes");
        let first = nodes.candidates([], 1);
        let second = nodes.candidates([], 1);
        assert_ne!(names(&first), names(&second));
        assert!(matches!(Nodes::new(&[], true), Err(Error::NoNodes)));
    }

    #[test]
    fn in_order_routing_uses_first_node_until_it_fails() {
        let configured = ["a:1", "b:1"].map(str::to_owned);
        let nodes = Nodes::new(&configured, false).expect("nodes");
        for _ in 0..3 {
            assert_eq!(names(&nodes.candidates([], 1)), ["a:1"]);
        }
        nodes.candidates([], 1)[0].on_failure(Instant::now());
        assert_eq!(names(&nodes.candidates([], 1)), ["b:1"]);
    }
}
