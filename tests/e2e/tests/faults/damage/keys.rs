//! The keys of the bucket `default`, and what every replica must hold of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde_json::json;
use torc_e2e::cluster::{Cluster, Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::wait;
use torc_e2e::workload::{Random, seed};
use torc_protocol::record::Kind;
use torc_protocol::store::{Found, Query};
use torc_ring::{BucketId, Token};
use torc_storage::{Options, Store};

const KEYS: usize = 600;
const BATCH_KEYS: usize = 100;

pub(super) struct Keys {
    /// The last acknowledged value of each key that exists.
    values: BTreeMap<String, String>,
    has_blobs: bool,
    random: Random,
}

impl Keys {
    /// With `has_blobs`, some values are large enough for blob files.
    pub(super) fn new(has_blobs: bool) -> Self {
        Self {
            values: BTreeMap::new(),
            has_blobs,
            random: Random(seed()),
        }
    }

    pub(super) fn any(&self) -> &str {
        self.values.keys().next().unwrap()
    }

    /// Writes and deletes random keys, each until it is acknowledged.
    pub(super) fn change(&mut self, node: &Node, count: usize) {
        for _ in 0..count.div_ceil(BATCH_KEYS) {
            let keys: BTreeSet<String> = (0..BATCH_KEYS)
                .map(|_| format!("k{}", self.random.below(KEYS)))
                .collect();
            let mut lines = String::new();
            for key in keys {
                let words = match self.random.below(20) {
                    0..5 => 0,
                    5 if self.has_blobs => 1_100,
                    _ => 60,
                };
                let value = (0..words).fold(String::new(), |mut text, _| {
                    write!(text, "{:016x}", self.random.next_u64()).unwrap();
                    text
                });
                if value.is_empty() {
                    writeln!(lines, "{}", json!({"op": "delete", "key": key})).unwrap();
                    self.values.remove(&key);
                } else {
                    writeln!(
                        lines,
                        "{}",
                        json!({"op": "put", "key": key, "value": value})
                    )
                    .unwrap();
                    self.values.insert(key, value);
                }
            }
            let request = Request::new("POST", "/kv/default/_batch")
                .header("content-type", "application/x-ndjson");
            let (count, request) = (lines.lines().count(), request.body(lines));
            wait::until("a batch", READY_MAX, || {
                let text = node.ask(&request)?.text();
                (text.matches("\"status\":204").count() == count)
                    .then_some(())
                    .ok_or(text)
            });
        }
    }

    /// Returns the keys whose reads get this status. All others must have their value.
    fn with_status(&self, node: &Node, status: u16) -> Vec<String> {
        let has_status = |(key, value): &(&String, &String)| {
            let response = node
                .ask(&Request::get(&format!("/kv/default/{key}?deadline=300ms")))
                .unwrap();
            assert!(
                response.status == status || response.text() == **value,
                "{key}: {}",
                response.text()
            );
            response.status == status
        };
        self.values
            .iter()
            .filter(has_status)
            .map(|it| it.0.clone())
            .collect()
    }

    pub(super) fn unreadable(&self, node: &Node) -> Vec<String> {
        self.with_status(node, 503)
    }

    pub(super) fn absent(&self, node: &Node) -> Vec<String> {
        self.with_status(node, 404)
    }

    /// Checks the node's own ordered index.
    pub(super) fn assert_listed(&self, node: &Node) {
        let page = node
            .ask(&Request::get("/kv/default?r=one&limit=1000"))
            .unwrap()
            .json();
        let listed = page["keys"]
            .as_array()
            .unwrap_or_else(|| panic!("{page}"))
            .iter();
        assert!(
            listed
                .map(|it| it["key"].as_str().unwrap())
                .eq(self.values.keys()),
            "{page}"
        );
    }

    /// Stops all nodes, and checks their data directories.
    pub(super) fn stop_and_compare(&self, cluster: &mut Cluster) {
        cluster.wait_synced();
        cluster.nodes.iter_mut().for_each(Node::stop);
        cluster
            .nodes
            .iter()
            .for_each(|node| self.assert_stored(node));
    }

    /// Reads a stopped node's files, so that no other replica and no read repair can hide a difference.
    pub(super) fn assert_stored(&self, node: &Node) {
        let (store, opened) = Store::open(Options::new(&node.data)).unwrap();
        assert_eq!(opened.healing, None, "{}", node.name);
        let (mut stored, mut after) = (BTreeMap::new(), None);
        loop {
            let (bucket, first, last) = (BucketId(1), Token(0), Token(u64::MAX));
            let page = store.query(&Query::Page {
                bucket,
                first,
                last,
                after,
                bytes: 1 << 20,
            });
            let Ok(Found::Records { entries, reached }) = page else {
                panic!("{}: {page:?}", node.name);
            };
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let values = entries.iter().filter(|it| it.1.kind() != Kind::Tombstone);
            stored
                .extend(values.map(|(key, record)| (text(&key.key), text(&record.value_bytes()))));
            after = reached;
            if after.is_none() {
                break;
            }
        }
        let keys: BTreeSet<_> = stored.keys().chain(self.values.keys()).collect();
        let wrong: Vec<_> = keys
            .into_iter()
            .filter(|&key| stored.get(key) != self.values.get(key))
            .collect();
        assert!(
            wrong.is_empty(),
            "{} has lost, kept or changed {wrong:?}",
            node.name
        );
        store.close().unwrap();
    }
}
