//! Transcripts of one cluster machine that learns configs decided by other members.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_protocol::cluster::Cluster;
use torc_protocol::cluster_io::{ClusterInput, ClusterOutput, ClusterSettings, Persisted};
use torc_protocol::cluster_message::ClusterMessage;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::PeerBody;
use torc_protocol::store::{Batch, CommitId, StateKey, StoreError, Write};
use torc_protocol::time::{Mono, Now, SECOND, Wall};
use torc_protocol::wire::{self, Blob};
use torc_ring::{ClusterId, Config, ConfigVersion, Member, NodeId, Secret};

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        weight: 100,
        peer: format!("n{id}:1"),
        http: format!("n{id}:2"),
        region: torc_ring::DEFAULT_REGION.to_owned(),
    }
}

fn now(micros: u64) -> Now {
    Now {
        mono: Mono(SECOND + micros),
        wall: Wall(1_800_000_000 * SECOND + micros),
    }
}

/// The first config of three members.
fn first() -> Config {
    let mut first = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 2, member(1));
    first.current = (1..=3).map(member).collect();
    first
}

/// Builds member 1, which has applied `config` and stores no other version.
fn at(config: &Config) -> Cluster {
    let encoded = wire::encode_config(config).expect("encodes");
    let state = BTreeMap::from([
        (StateKey::Decided(config.version), encoded),
        (
            StateKey::Applied,
            config.version.0.to_be_bytes().to_vec().into(),
        ),
    ]);
    let persisted = Persisted::read(member(1), state).expect("readable state");
    Cluster::new(persisted, ClusterSettings::new(1), now(0))
}

/// Returns one of three members at the first config, and the second config.
fn first_and_second() -> (Cluster, Config) {
    let first = first();
    let mut second = first.clone();
    second.version.0 += 1;
    second.buckets[0].ttl_ms = Some(1_000);
    (at(&first), second)
}

/// Summary of a machine's outputs: fetches sent and commits requested.
#[derive(Default)]
struct Wanted {
    fetches: usize,
    stores: Vec<CommitId>,
    /// Whether it started a search for data that it no longer owns.
    cleans: bool,
}

fn wanted(cluster: &mut Cluster, config: &Config) -> Wanted {
    let stores = |batch: &Batch| {
        let put = |write: &Write| matches!(write, Write::StatePut { key, .. } if *key == StateKey::Decided(config.version));
        batch.writes.iter().any(put)
    };
    let mut wanted = Wanted::default();
    while let Some(output) = cluster.next_output() {
        match output {
            ClusterOutput::Send(_, message) => {
                let PeerBody::Cluster(message) = &message.body else {
                    continue;
                };
                wanted.fetches += usize::from(matches!(message, ClusterMessage::Fetch { .. }));
            }
            ClusterOutput::Commit(id, batch) if stores(&batch) => wanted.stores.push(id),
            ClusterOutput::FindLeftovers(of) => wanted.cleans |= of.version == config.version,
            _ => {}
        }
    }
    wanted
}

fn from_two(message: ClusterMessage) -> ClusterInput {
    ClusterInput::Peer {
        from: NodeId(2),
        hlc: Hlc(0),
        message,
    }
}

#[test]
fn failed_config_commit_is_fetched_again() {
    let (mut cluster, second) = first_and_second();
    let encoded = wire::encode_config(&second).expect("encodes");
    let learn = ClusterMessage::Learn {
        config: Blob(encoded.clone()),
    };
    cluster.handle(now(1), from_two(learn));
    let stores = wanted(&mut cluster, &second).stores;
    assert_eq!(stores.len(), 1, "it is being stored");
    // Meanwhile, a fetch response delivers the same config again.
    let configs = ClusterMessage::Configs {
        oldest: second.version,
        latest: second.version,
        configs: vec![Blob(encoded.clone())],
    };
    cluster.handle(now(2), from_two(configs.clone()));
    cluster.handle(
        now(3),
        ClusterInput::Committed(stores[0], Err(StoreError::Full)),
    );
    let mut fetches = wanted(&mut cluster, &second).fetches;
    for turn in 1..100 {
        cluster.handle(now(turn * SECOND / 10), ClusterInput::Tick);
        fetches += wanted(&mut cluster, &second).fetches;
    }
    assert!(fetches > 0, "the config is fetched again");
    cluster.handle(now(10 * SECOND), from_two(configs));
    let stores = wanted(&mut cluster, &second).stores;
    assert_eq!(stores.len(), 1, "the commit is retried");
    cluster.handle(
        now(10 * SECOND + 1),
        ClusterInput::Committed(stores[0], Ok(())),
    );
    assert_eq!(
        cluster.latest().map(|config| Arc::clone(config).version),
        Some(second.version)
    );
}

#[test]
fn deleted_bucket_is_cleaned_after_drain() {
    let (mut cluster, _) = first_and_second();
    let first = Arc::clone(cluster.latest().expect("the first config"));
    let second = first.with_buckets(Vec::new(), first.next_bucket);
    let config = Blob(wire::encode_config(&second).expect("encodes"));
    cluster.handle(now(1), from_two(ClusterMessage::Learn { config }));
    let stores = wanted(&mut cluster, &second).stores;
    cluster.handle(now(2), ClusterInput::Committed(stores[0], Ok(())));
    assert!(
        !wanted(&mut cluster, &second).cleans,
        "the shards may still accept writes"
    );
    cluster.handle(now(3), ClusterInput::Drained(second.ring_version));
    assert!(wanted(&mut cluster, &second).cleans);
}

#[test]
fn history_fetch_starts_at_peers_oldest() {
    let (oldest, latest) = (ConfigVersion(97), ConfigVersion(100));
    let mut cluster = at(&Config {
        version: latest,
        ..first()
    });
    let mut asks_after = |micros, input| {
        cluster.handle(now(micros), input);
        let outputs = std::iter::from_fn(|| cluster.next_output());
        let after = |output| match output {
            ClusterOutput::Send(_, message) => match message.body {
                PeerBody::Cluster(ClusterMessage::Fetch { after }) => after,
                _ => None,
            },
            _ => None,
        };
        outputs.filter_map(after).last()
    };
    let first = asks_after(1, ClusterInput::Tick);
    assert!(first.is_some_and(|after| after < oldest), "{first:?}");
    // The peer has no config that directly follows the requested version.
    let nothing = ClusterMessage::Configs {
        oldest,
        latest,
        configs: Vec::new(),
    };
    asks_after(2, from_two(nothing));
    let next = asks_after(2 * SECOND, ClusterInput::Tick);
    assert_eq!(next, Some(ConfigVersion(96)));
}
