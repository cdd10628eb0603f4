//! The values that receipts keep for replays leave the disks although nobody writes their registers again.

use torc_protocol::client::ClientReply;
use torc_protocol::shard::ShardSettings;
use torc_protocol::shard_io::Input;
use torc_protocol::time::SECOND;
use torc_protocol::transaction::TxnOutcome;
use torc_ring::NodeId;

use super::{Bed, collect_quickly, delete, get, put, results, transact};

const SECRET: &str = "a value that must be erased";
/// The idempotency window, and twice the allowed clock drift.
const LIFETIME: u64 = 180 * SECOND;

/// Leaves the only copy of the secret in a receipt of the key `a`.
fn with_kept_secret(mut bed: Bed) -> Bed {
    bed.cluster.repair();
    bed.commit(&[put("secret", SECRET)]);
    results(bed.run(transact(&[put("a", "1"), get("secret")], Some(1))));
    bed.commit(&[delete("secret")]);
    assert_eq!(holders(&bed), bed.replicas);
    bed
}

fn holders(bed: &Bed) -> Vec<NodeId> {
    let holds = |node: &NodeId| {
        let mut records = bed.cluster.records(*node).values();
        records.any(|it| String::from_utf8_lossy(it.as_bytes()).contains(SECRET))
    };
    bed.replicas.into_iter().filter(holds).collect()
}

#[test]
fn kept_value_is_replayed_in_its_window_and_then_erased_in_one_round_without_a_scan() {
    let mut bed = with_kept_secret(Bed::with(|_, settings| {
        // Anti-entropy would read keys too.
        (settings.antientropy_age_target, settings.scrub_rate) = (86_400 * SECOND, 0);
    }));
    for number in 0..100 {
        bed.commit(&[put(&format!("other-{number}"), "v")]);
    }
    bed.cluster.advance(LIFETIME - 15 * SECOND);
    let replay = bed.run(transact(&[put("a", "1"), get("secret")], Some(1)));
    let Some(ClientReply::Transacted(TxnOutcome::Replayed(Some(replayed)))) = replay else {
        panic!("{replay:?}");
    };
    let value = replayed[1].value.as_ref().expect("a value");
    assert_eq!(value.value_bytes(), SECRET);

    let (accepts, scanned) = (bed.accepts(), bed.cluster.scanned(bed.replicas[0]));
    bed.cluster.advance(10 * SECOND);
    assert_eq!(holders(&bed), []);
    bed.cluster.advance(LIFETIME);
    assert_eq!(bed.accepts() - accepts, 1);
    let scanned = bed.cluster.scanned(bed.replicas[0]) - scanned;
    assert!(scanned < 10, "{scanned} keys were read");
    assert_eq!(bed.values(["a"]), ["1"]);
}

#[test]
fn results_without_values_cause_no_round() {
    let mut bed = Bed::new();
    bed.cluster.repair();
    results(bed.run(transact(&[put("a", "1"), put("b", "2")], Some(1))));
    let accepts = bed.accepts();
    bed.cluster.advance(2 * LIFETIME);
    assert_eq!(bed.accepts(), accepts);
}

/// Such a copy may also come from an earlier release, which stored the same bytes.
#[test]
fn kept_value_from_before_a_restart_is_erased() {
    let mut bed = with_kept_secret(Bed::new());
    for node in bed.replicas {
        bed.cluster.restart(node);
    }
    bed.cluster.repair();
    bed.cluster.advance(LIFETIME + 5 * SECOND);
    assert_eq!(holders(&bed), []);
}

#[test]
fn kept_value_is_erased_once_a_majority_is_back_without_the_first_replica() {
    let mut bed = with_kept_secret(Bed::new());
    let [first, second, third] = bed.replicas;
    bed.cluster.isolate(first);
    bed.cluster.cut(second, third);
    bed.cluster.advance(LIFETIME + 100 * SECOND);
    assert!(holders(&bed).ends_with(&[second, third]));
    bed.cluster.heal();
    bed.cluster.isolate(first);
    bed.cluster.advance(70 * SECOND);
    assert!(holders(&bed).iter().all(|node| *node == first));
}

#[test]
fn archived_values_are_erased() {
    let mut bed = with_kept_secret(Bed::with(|node, settings| {
        collect_quickly(node, settings);
        settings.inline_receipts_max = 1;
    }));
    for name in 2..6 {
        results(bed.run(transact(&[put("a", "1"), put("b", "2")], Some(name))));
    }
    let register = bed.cluster.stored(bed.replicas[0], b"a").expect("stored");
    assert_eq!(register.expiry_times().first_kept, None, "archived");
    assert_eq!(holders(&bed), bed.replicas);
    bed.cluster.advance(LIFETIME + 5 * SECOND);
    assert_eq!(holders(&bed), []);
}

#[test]
fn scan_erases_the_values_that_did_not_fit_into_the_queue() {
    fn without_queue(node: NodeId, settings: &mut ShardSettings) {
        collect_quickly(node, settings);
        settings.kept_queue_bytes = 0;
    }
    let mut bed = with_kept_secret(Bed::with(without_queue));
    for _ in 0..LIFETIME / SECOND + 20 {
        for node in bed.replicas {
            let now = bed.cluster.now.wall;
            bed.cluster.input(node, Input::TimeReached(now));
        }
        bed.cluster.advance(SECOND);
    }
    assert_eq!(holders(&bed), []);
}

#[test]
fn stored_estimate_remembers_a_kept_value_of_the_last_moment() {
    let mut bed = Bed::with(|node, settings| {
        collect_quickly(node, settings);
        settings.small_partition_bytes = 0;
    });
    bed.cluster.repair();
    bed.commit(&[put("a", "large".repeat(10_000).leak())]);
    bed.cluster.advance(60 * SECOND);
    let mut bed = with_kept_secret(bed);
    for node in bed.replicas {
        assert!(bed.cluster.estimates(node) > 0);
        bed.cluster.restart(node);
    }
    for _ in 0..LIFETIME / SECOND + 20 {
        for node in bed.replicas {
            let now = bed.cluster.now.wall;
            bed.cluster.input(node, Input::TimeReached(now));
        }
        bed.cluster.advance(SECOND);
    }
    assert_eq!(holders(&bed), []);
}
