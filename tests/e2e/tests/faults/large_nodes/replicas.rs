//! Compares the replicas by reading the data directories of stopped nodes, so neither repair's hashes nor read repair
//! take part.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::thread;

use torc_e2e::cluster::Cluster;
use torc_protocol::record::Kind;
use torc_protocol::store::{Found, Query};
use torc_protocol::version::Version;
use torc_ring::token::PARTITION_BITS_DEFAULT;
use torc_ring::{PartitionId, Token};
use torc_storage::{Options, Store};

use super::data::{BUCKET, Data};

const PAGE_BYTES: usize = 1 << 20;
const REPLICAS: usize = 3;
const FAULTS_SHOWN: usize = 20;

/// A stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stored {
    version: Version,
    is_last_write: bool,
}

/// Stops all nodes. Each replica must hold the last acknowledged write of each of its keys, with the same version.
pub(super) fn stop_and_compare(cluster: &mut Cluster, data: &Data) {
    let partition = |key| data.token(key).partition(PARTITION_BITS_DEFAULT);
    let mut replicas = BTreeMap::<PartitionId, Vec<usize>>::new();
    for key in 0..data.keys {
        let ask = || cluster.replicas_of("default", &key.to_string());
        replicas.entry(partition(key)).or_insert_with(ask);
    }
    assert!(replicas.values().all(|nodes| nodes.len() == REPLICAS));
    for node in cluster.nodes.iter_mut().filter(|node| node.is_launched()) {
        node.stop();
    }
    let nodes: BTreeSet<usize> = replicas.values().flatten().copied().collect();
    let stored: BTreeMap<usize, Vec<Option<Stored>>> = thread::scope(|scope| {
        let start = |&node: &usize| {
            let directory = &cluster.nodes[node].data;
            (node, scope.spawn(move || read(directory, data)))
        };
        let readers: Vec<_> = nodes.iter().map(start).collect();
        let results = readers.into_iter();
        results
            .map(|(node, reader)| (node, reader.join().expect("a readable store")))
            .collect()
    });
    let mut faults = (0..data.keys).filter_map(|key| {
        let nodes = &replicas[&partition(key)];
        let found: Vec<_> = nodes.iter().map(|it| stored[it][key as usize]).collect();
        let is_right = found[0].map_or_else(|| data.expected(key).is_none(), |it| it.is_last_write);
        let is_equal = found.iter().all(|it| *it == found[0]);
        (!is_right || !is_equal).then(|| format!("key {key} on the nodes {nodes:?}: {found:?}"))
    });
    let shown: Vec<_> = faults.by_ref().take(FAULTS_SHOWN).collect();
    let count = shown.len() + faults.count();
    assert!(count == 0, "{count} keys are wrong:\n{}", shown.join("\n"));
    println!(
        "The replicas of all {} keys are equal, and hold the last write.",
        data.keys
    );
}

/// Returns the value of each key. A tombstone counts as none, because each replica collects it at its own time.
fn read(directory: &Path, data: &Data) -> Vec<Option<Stored>> {
    let (store, opened) = Store::open(Options::new(directory)).expect("open the store");
    assert!(!opened.created, "{} had no store", directory.display());
    let (mut stored, mut after) = (vec![None; data.keys as usize], None);
    loop {
        let page = store.query(&Query::Page {
            bucket: BUCKET,
            first: Token(0),
            last: Token(u64::MAX),
            after,
            bytes: PAGE_BYTES,
        });
        let Ok(Found::Records { entries, reached }) = page else {
            panic!("read {}: {page:?}", directory.display());
        };
        for (key, record) in entries.iter().filter(|it| it.1.kind() != Kind::Tombstone) {
            let key: u64 = String::from_utf8_lossy(&key.key).parse().expect("a number");
            stored[key as usize] = Some(Stored {
                version: record.version(),
                is_last_write: data.expected(key).as_deref() == Some(&record.value_bytes()),
            });
        }
        if reached.is_none() {
            return stored;
        }
        after = reached;
    }
}
