//! Shopping carts in a `siblings` bucket are updated on both sides of a network partition.

use std::collections::BTreeSet;
use std::time::Duration;

use torc_client::{Client, ClientConfig, Quorum, ReadOptions, Routing, Value, WriteOptions};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::proxy::{Link, Network};
use torc_e2e::wait;
use torc_e2e::workload::seed;

const CARTS: [&str; 4] = ["a", "b", "c", "d"];

fn items(carts: &[Value]) -> BTreeSet<String> {
    carts
        .iter()
        .flat_map(|cart| str::from_utf8(&cart.bytes).expect("text").lines())
        .map(str::to_owned)
        .collect()
}

fn client(node: &Node) -> Client {
    let mut config = ClientConfig::new([node.http.to_string()]);
    (config.routing, config.deadline) = (Routing::InOrder, Duration::from_secs(10));
    Client::new(config).expect("a client")
}

/// Adds an item to every cart.
async fn add(node: &Node, item: &str, quorum: Quorum) {
    let reading = ReadOptions {
        r: Some(quorum),
        ..ReadOptions::default()
    };
    let writing = WriteOptions {
        w: Some(quorum),
        ..WriteOptions::default()
    };
    for cart in CARTS {
        let merge =
            |carts: &[Value]| format!("{item}\n{}", Vec::from_iter(items(carts)).join("\n"));
        client(node)
            .resolve("carts", cart.as_bytes(), &reading, &writing, merge)
            .await
            .expect("an acknowledged write");
    }
}

/// Checks each replica on its own.
async fn assert_carts(cluster: &Cluster, expected: &BTreeSet<String>) {
    let reading = ReadOptions {
        r: Some(Quorum::One),
        ..ReadOptions::default()
    };
    for node in &cluster.nodes {
        for cart in CARTS {
            let siblings = client(node)
                .get_siblings("carts", cart.as_bytes(), &reading)
                .await
                .expect("a cart");
            assert_eq!(&items(&siblings.values), expected);
        }
    }
}

/// Reads with `r=one`, which repairs nothing.
fn wait_until_replicas_agree(cluster: &Cluster, status: u16) {
    for cart in CARTS {
        wait::until("the replicas to agree", 3 * READY_MAX, || {
            let mut states = BTreeSet::new();
            for node in &cluster.nodes {
                let read = node.ask(&Request::get(&format!("/kv/carts/{cart}?r=one")))?;
                states.insert((read.status, read.header("etag").map(str::to_owned)));
            }
            (states.len() == 1 && states.iter().all(|state| state.0 == status))
                .then_some(())
                .ok_or(format!("{states:?}"))
        });
    }
}

#[tokio::test]
async fn carts_hold_every_acknowledged_item_after_a_partition_heals() {
    let mut cluster = Cluster::empty(Options {
        config: Some("partition_bits = 2\n".to_owned()),
        ..Options::default().default_deadline()
    });
    let network = Network::start(&[(); 3].map(|()| cluster.add().peer), seed());
    let fronts = [0, 1, 2].map(|node| network.front(node));
    for (node, front) in cluster.nodes.iter_mut().zip(fronts) {
        node.options
            .arguments
            .push(format!("--advertise-peer={front}"));
    }
    cluster.form(&fronts);
    cluster.create_bucket_in_mode("carts", "siblings");
    add(&cluster.nodes[0], "before", Quorum::Quorum).await;
    let mut expected = BTreeSet::from(["before".to_owned()]);

    for (from, to) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
        network.set(
            from,
            to,
            Link {
                cut: true,
                ..Link::default()
            },
        );
    }
    let mut round = 0;
    // Before and after the nodes notice the partition.
    let mut noticed_rounds = 0;
    while noticed_rounds < 3 {
        let names = [0, 1, 2, 3].map(|writer| format!("{round}-{writer}"));
        let write = |writer: usize| add(&cluster.nodes[writer % 3], &names[writer], Quorum::One);
        tokio::join!(write(0), write(1), write(2), write(3));
        expected.extend(names);
        let majority_read = cluster.nodes[0]
            .ask(&Request::get("/kv/carts/a?deadline=500ms"))
            .expect("a response");
        assert_eq!(majority_read.status, 503);
        noticed_rounds += usize::from(majority_read.text().contains("alive"));
        round += 1;
        assert!(
            round < 120,
            "the partition was not noticed: {}",
            majority_read.text()
        );
    }

    // The only replica of half the items also crashes.
    cluster.nodes[0].kill();
    network.set_all(Link::default());
    cluster.nodes[0].start(&Formation::Known);
    wait_until_replicas_agree(&cluster, 300);
    assert_carts(&cluster, &expected).await;

    add(&cluster.nodes[1], "after", Quorum::Quorum).await;
    expected.insert("after".to_owned());
    wait_until_replicas_agree(&cluster, 200);
    assert_carts(&cluster, &expected).await;
}
