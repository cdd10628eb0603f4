//! Resends to another region, on a link that loses nothing but is slower than the resend timers.

use bytes::Bytes;

use super::*;

const VALUE_LEN: usize = 256 << 10;
const KEYS: u8 = 32;
/// Time for two resends.
const SLOW: u64 = 1_800 * MS;

fn value() -> Vec<u8> {
    vec![7; VALUE_LEN]
}

/// Runs an operation on each key at once, while a queue raises the round trip from 20 ms to `round_trip`. Returns how
/// many values have crossed between the regions.
fn copies_under_congestion(
    cluster: &mut Cluster,
    round_trip: u64,
    op: impl Fn(&[u8]) -> ClientOp,
) -> usize {
    for (nodes, others) in [(EU, US), (US, EU)] {
        for node in nodes {
            let round_trips = others.map(|other| (other, 20 * MS));
            cluster.input(node, Input::RoundTrips(round_trips.into()));
        }
    }
    (cluster.delay, cluster.timeout) = (round_trip / 2, 20 * SECOND);
    cluster.traffic = Some(BTreeMap::new());
    let requests: Vec<_> = (0..KEYS).map(|key| cluster.client(A, op(&[key]))).collect();
    cluster.settle();
    cluster.advance(20 * SECOND);
    for request in requests {
        let reply = cluster.reply(request).unwrap();
        assert!(!matches!(reply, ClientReply::Failed(_)), "{reply:?}");
    }
    crossed(cluster) / VALUE_LEN
}

fn get_each(key: &[u8]) -> ClientOp {
    ClientOp::Get {
        key: Bytes::copy_from_slice(key),
        r: Some(Quorum::EACH),
    }
}

#[test]
fn congestion_does_not_multiply_writes() {
    let mut cluster = three_and_three();
    let copies = copies_under_congestion(&mut cluster, SLOW, |key| {
        put_with(key, &value(), Quorum::EACH)
    });
    assert!(copies <= usize::from(KEYS) * 5 / 4, "{copies}");
}

#[test]
fn congestion_does_not_multiply_accepts() {
    let mut cluster = regions(6, "eu=3,us=3", ConflictMode::Linearizable);
    // Time for one resend, but not for a change of proposer.
    let copies = copies_under_congestion(&mut cluster, 600 * MS, |key| put(key, &value()));
    // Each proposer's burst covers two resends to three acceptors.
    assert!(copies <= usize::from(KEYS) + EU.len() * 6, "{copies}");
}

#[test]
fn congestion_does_not_make_reads_fetch_values() {
    let mut cluster = three_and_three();
    for key in 0..KEYS {
        cluster.write(A, &[key], &value());
    }
    assert_eq!(copies_under_congestion(&mut cluster, SLOW, get_each), 0);
}

#[test]
fn congestion_does_not_multiply_write_backs() {
    let mut cluster = three_and_three();
    for key in 0..KEYS {
        let record = cluster.record(1, &value());
        for node in EU {
            cluster.plant_behind_the_back(node, &[key], record.clone());
        }
    }
    // A write-back is not relayed, so each stale replica gets a copy.
    let copies = copies_under_congestion(&mut cluster, SLOW, get_each);
    assert!(copies <= usize::from(KEYS) * 3, "{copies}");
}

#[test]
fn large_write_survives_a_dead_relay() {
    for dead in US {
        let mut cluster = three_and_three();
        cluster.isolate(dead);
        for key in 0..4 {
            let op = put_with(&[key], &vec![7; 1 << 20], Quorum::EACH);
            assert!(stored(Some(run(&mut cluster, A, op))).is_some());
        }
    }
}
