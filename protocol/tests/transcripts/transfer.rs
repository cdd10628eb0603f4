//! Transfer transcripts: the data that target replicas must receive before a ring change may switch.

use crate::nodes::{A, B, C, Cluster, D, E, F, put_with, stored};
use torc_protocol::client::ClientOp;
use torc_protocol::record::{Parts, Record};
use torc_protocol::shard_io::{Event, View};
use torc_protocol::store::{Sync, Write};
use torc_protocol::time::SECOND;
use torc_protocol::version::Version;
use torc_ring::{NodeId, Quorum, RingVersion};

fn name(number: usize) -> Vec<u8> {
    format!("key-{number:06}").into_bytes()
}

fn record(hlc: u64, value: &[u8]) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: torc_protocol::hlc::Hlc(hlc),
            node: A,
        },
        expiry: None,
        content_type: b"",
        value,
    })
}

/// Returns the nodes that have reported a complete transfer for this ring version.
fn covered(cluster: &Cluster, ring: RingVersion) -> Vec<NodeId> {
    let said = cluster.covered.iter().filter(|(_, of)| *of == ring);
    let mut nodes: Vec<NodeId> = said.map(|(node, _)| *node).collect();
    nodes.sort();
    nodes
}

/// Builds six nodes, of which `current` form the ring.
fn ring(current: &[NodeId]) -> Cluster {
    let mut cluster = Cluster::ring_of(6, current);
    cluster.repair();
    cluster
}

#[test]
fn majority_write_reaches_all_target_replicas() {
    for (holders, target) in [
        ([A, B], [A, D, E]),
        ([B, C], [A, D, E]),
        ([A, C], [A, D, E]),
        ([B, C], [A, B, D]),
        ([A, B], [D, E, F]),
        ([A, C], [D, E, F]),
        ([B, C], [D, E, F]),
    ] {
        let mut cluster = ring(&[A, B, C]);
        for id in holders {
            cluster.plant_behind_the_back(id, b"k", record(9, b"v"));
        }
        cluster.rings(&[A, B, C], Some(&target));
        cluster.advance(20 * SECOND);
        let version = cluster.ring(A);
        let all: Vec<NodeId> = cluster.ids();
        assert_eq!(
            covered(&cluster, version),
            all,
            "every node reports completion once, even if it gains nothing"
        );
        for id in target {
            let value = cluster.value(id, b"k");
            assert_eq!(
                value.as_deref(),
                Some(&b"v"[..]),
                "{id} of {target:?}, held by {holders:?}"
            );
        }
    }
}

#[test]
fn transfer_skips_abandoned_replicas() {
    for (owners, dead, target) in [
        // Abandon half of the replicas, a majority, and all of them.
        (&[A, B][..], &[B][..], &[A, C][..]),
        (&[A, B], &[B], &[C, D]),
        (&[A, B, C], &[B, C], &[A, D, E]),
        (&[A], &[A], &[B]),
    ] {
        let mut cluster = ring(owners);
        let kept = owners.iter().filter(|id| !dead.contains(id));
        for &id in kept.clone() {
            cluster.plant(id, b"k", record(9, b"v"));
        }
        for &id in dead {
            cluster.isolate(id);
        }
        let mut config = cluster.next_rings(owners, Some(target)).config.clone();
        config.abandoned = dead.to_vec();
        let view = View::new(config);
        for id in cluster.ids() {
            cluster.apply_view(id, &view);
        }
        cluster.advance(20 * SECOND);
        let complete = covered(&cluster, cluster.ring(F));
        for &id in target {
            assert!(complete.contains(&id), "{id} of {owners:?} to {target:?}");
            let value = cluster.value(id, b"k");
            assert_eq!(value.is_some(), kept.clone().count() > 0, "{id}");
        }
    }
}

#[test]
fn bulk_data_is_streamed_from_one_source() {
    let mut cluster = ring(&[A, B, C]);
    for number in 0..2_000 {
        for id in [A, B, C] {
            cluster.plant(id, &name(number), record(7, &[7; 400]));
        }
    }
    for number in 2_000..2_040 {
        let holders = [[A, B], [B, C], [A, C]][number % 3];
        for id in holders {
            cluster.plant(id, &name(number), record(8, b"by a majority"));
        }
    }
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    cluster.advance(30 * SECOND);
    for id in [A, B, D] {
        assert_eq!(cluster.records(id).len(), 2_040, "{id}");
    }
    let bytes: u64 = cluster
        .events(D)
        .iter()
        .map(|event| match event {
            Event::Synced {
                bytes,
                transfer: true,
                ..
            } => *bytes,
            _ => 0,
        })
        .sum();
    let held: usize = cluster
        .records(D)
        .iter()
        .map(|(key, record)| key.key.len() + record.len())
        .sum();
    assert!(
        bytes as usize <= held * 5 / 4,
        "{bytes} bytes transferred for {held} stored"
    );
    let progress = cluster
        .events(D)
        .iter()
        .rev()
        .find_map(|event| match event {
            Event::Progress { done, total, .. } => Some((*done, *total)),
            _ => None,
        });
    assert_eq!(progress, Some((16, 16)), "all partitions are complete");
}

#[test]
fn streamed_partition_is_not_rescanned() {
    let mut cluster = ring(&[A, B, C]);
    for number in 0..500 {
        for id in [A, B, C] {
            cluster.plant(id, &name(number), record(7, &[7; 400]));
        }
    }
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    let version = cluster.ring(A);
    // Stop as soon as the transfer completes, because the scrub also reads every key.
    for _ in 0..1_000 {
        if !covered(&cluster, version).contains(&D) {
            cluster.advance(SECOND / 100);
        }
    }
    assert!(covered(&cluster, version).contains(&D));
    assert_eq!(cluster.records(D).len(), 500);
    assert_eq!(cluster.scanned(D), 0);
    let failed = cluster.events(D).iter().filter(|event| {
        matches!(
            event,
            Event::SyncFailed { .. }
                | Event::Synced {
                    transfer: false,
                    ..
                }
        )
    });
    assert_eq!(failed.count(), 0, "the Merkle trees match");
}

#[test]
fn source_must_durably_apply_the_joint_version() {
    let mut cluster = ring(&[A, B, C]);
    cluster.plant(A, b"k", record(9, b"v"));
    cluster.repairs = false;
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    let version = cluster.ring(A);
    for id in [A, D, E, F] {
        cluster.input(id, torc_protocol::shard_io::Input::Applied(version));
    }
    cluster.advance(30 * SECOND);
    assert!(cluster.value(D, b"k").is_some(), "A is a source");
    assert!(
        !covered(&cluster, version).contains(&D),
        "but A alone is no majority"
    );
    cluster.input(B, torc_protocol::shard_io::Input::Applied(version));
    cluster.advance(30 * SECOND);
    assert_eq!(
        covered(&cluster, version),
        [A, B, D, E, F],
        "C has not applied it"
    );
}

#[test]
fn undrained_source_is_retried() {
    let mut cluster = ring(&[A, B, C]);
    // B and C are still committing a write from the old ring version.
    cluster.hold_commits(&[B, C]);
    for id in [B, C] {
        cluster.plant_behind_the_back(id, b"k", record(9, b"v"));
    }
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.advance(10 * SECOND);
    let version = cluster.ring(A);
    assert!(!covered(&cluster, version).contains(&D));
    assert_eq!(cluster.value(D, b"k"), None);
    for id in [B, C] {
        cluster.release_commits(id);
    }
    cluster.advance(30 * SECOND);
    for id in [D, E, F] {
        assert_eq!(cluster.value(id, b"k").as_deref(), Some(&b"v"[..]), "{id}");
        assert!(covered(&cluster, version).contains(&id));
    }
}

#[test]
fn received_records_are_fsynced_first() {
    let mut cluster = ring(&[A, B, C]);
    for id in [A, B, C] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.hold_commits(&[D]);
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.advance(10 * SECOND);
    let version = cluster.ring(A);
    assert!(!covered(&cluster, version).contains(&D));
    let (mut merged, mut fsynced) = (false, false);
    while !covered(&cluster, version).contains(&D) {
        let merges = cluster
            .waiting_writes(D)
            .iter()
            .any(|write| matches!(write, Write::Merge { .. }));
        match cluster.commit(D, Ok(())) {
            Some(sync) => {
                merged |= merges;
                let waiting = cluster.waiting_writes(D);
                let more = waiting
                    .iter()
                    .any(|write| matches!(write, Write::Merge { .. }));
                fsynced = !more && (sync == Sync::Fsync || (fsynced && !merges));
            }
            None => cluster.advance(SECOND),
        }
        cluster.settle();
    }
    assert!(merged && fsynced, "an fsync follows the last record");
    assert!(cluster.value(D, b"k").is_some());
}

#[test]
fn records_found_equal_are_fsynced_first() {
    let mut cluster = ring(&[A, B, C]);
    for id in [A, B, C, D] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.hold_commits(&[D]);
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.advance(10 * SECOND);
    let version = cluster.ring(A);
    assert!(
        !covered(&cluster, version).contains(&D),
        "the write that stored the record may not be synced yet"
    );
    let mut last = None;
    while let Some(sync) = cluster.commit(D, Ok(())) {
        last = Some(sync);
        cluster.settle();
    }
    assert_eq!(last, Some(Sync::Fsync));
    assert!(covered(&cluster, version).contains(&D));
}

#[test]
fn completion_waits_for_counted_hints() {
    counted_hint_while_the_ring_changes(false);
}

#[test]
fn corrupt_counted_hint_does_not_block_transfer() {
    counted_hint_while_the_ring_changes(true);
}

fn counted_hint_while_the_ring_changes(is_damaged: bool) {
    let mut cluster = ring(&[A, B, C, D]);
    let (owners, stand_in) = cluster.placement(b"k");
    let (coordinator, dead) = (owners[0], owners[1]);
    cluster.isolate(dead);
    let living: Vec<NodeId> = cluster.ids();
    for id in living.into_iter().filter(|id| *id != dead) {
        cluster.believe_dead(id, &[dead]);
    }
    let mut op = put_with(b"k", b"v", Quorum::All);
    if let ClientOp::Put { sloppy, .. } = &mut op {
        *sloppy = Some(true);
    }
    let request = cluster.client(coordinator, op);
    // The fallback replica first fetches the replicas' closes.
    cluster.advance(SECOND / 2);
    assert!(stored(cluster.reply(request)).is_some());
    assert_eq!(cluster.hints_on_disk(stand_in), 1);
    // The counted hint must be remembered across a restart.
    cluster.restart(stand_in);
    cluster.believe_dead(stand_in, &[dead]);

    cluster.rings(&[A, B, C, D], Some(&[A, B, C, D, E]));
    cluster.advance(30 * SECOND);
    let version = cluster.ring(A);
    assert!(!covered(&cluster, version).contains(&stand_in));
    assert!(covered(&cluster, version).contains(&E));
    if is_damaged {
        cluster.damage_oldest_hint(stand_in);
    }
    cluster.heal();
    for id in cluster.ids() {
        cluster.believe_dead(id, &[]);
    }
    cluster.advance(30 * SECOND);
    assert!(covered(&cluster, version).contains(&stand_in));
    assert_eq!(cluster.hints_on_disk(stand_in), 0);
    assert!(cluster.value(dead, b"k").is_some());
}

#[test]
fn transfer_skips_a_deleted_bucket() {
    let mut cluster = ring(&[A, B, C]);
    for id in [A, B] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.isolate(D);
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.advance(5 * SECOND);
    let version = cluster.ring(A);
    assert!(!covered(&cluster, version).contains(&D));
    let mut config = cluster.view(A).config.clone();
    config.version.0 += 1;
    config.buckets.clear();
    let view = View::new(config);
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.advance(SECOND);
    assert!(covered(&cluster, version).contains(&D));
}

#[test]
fn transfer_resumes_after_either_side_crashes() {
    let mut cluster = ring(&[A, B, C]);
    for number in 0..1_500 {
        for id in [A, B, C] {
            cluster.plant(id, &name(number), record(7, &[7; 400]));
        }
    }
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    cluster.restart(D);
    cluster.restart(A);
    cluster.isolate(B);
    cluster.advance(SECOND);
    cluster.heal();
    cluster.restart(D);
    cluster.advance(60 * SECOND);
    let version = cluster.ring(A);
    assert!(covered(&cluster, version).contains(&D));
    assert_eq!(cluster.records(D).len(), 1_500);
}

#[test]
fn write_only_on_crashed_new_replica_is_repaired() {
    // Disable the scrub, so that leaves that compare equal are never reread.
    let mut cluster = Cluster::with(4, |_, settings| settings.scrub_rate = 0);
    cluster.rings(&[A, B, C], None);
    cluster.repair();
    for id in [A, B, C] {
        cluster.plant(id, b"k", record(7, b"old"));
    }
    let before = cluster.view(D);
    cluster.repairs = false;
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    let joint = cluster.view(D);
    // D crashes as the only holder of a joint-phase write, before it has persisted that it applied the joint ring.
    cluster.plant_behind_the_back(D, b"k", record(9, b"new"));
    cluster.restart_unconfigured(D);
    cluster.apply(D, &before);
    cluster.apply(D, &joint);
    cluster.repair();
    cluster.advance(20 * SECOND);
    cluster.rings(&[A, B, D], None);
    cluster.advance(400 * SECOND);
    for id in [A, B, D] {
        assert_eq!(
            cluster.value(id, b"k").as_deref(),
            Some(&b"new"[..]),
            "{id}"
        );
    }
}

#[test]
fn completion_belongs_to_one_joint_version() {
    let mut cluster = ring(&[A, B, C]);
    for id in [A, B] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.advance(20 * SECOND);
    let first = cluster.ring(A);
    assert!(covered(&cluster, first).contains(&D));
    // Aborted; a write is acknowledged by A and C alone; then the same change again.
    cluster.rings(&[A, B, C], None);
    for id in [A, C] {
        cluster.plant_behind_the_back(id, b"later", record(11, b"w"));
    }
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    let second = cluster.ring(A);
    assert!(!covered(&cluster, second).contains(&D) || cluster.value(D, b"later").is_some());
    cluster.advance(20 * SECOND);
    assert!(covered(&cluster, second).contains(&D));
    for id in [D, E, F] {
        assert_eq!(cluster.value(id, b"later").as_deref(), Some(&b"w"[..]));
    }
}

#[test]
fn shrinking_transfers_to_retained_replicas() {
    let mut cluster = ring(&[A, B, C]);
    for id in [B, C] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.rings(&[A, B, C], Some(&[A]));
    cluster.advance(20 * SECOND);
    assert_eq!(cluster.value(A, b"k").as_deref(), Some(&b"v"[..]));
    let version = cluster.ring(A);
    assert!(covered(&cluster, version).contains(&A));
}

#[test]
fn transfer_skips_a_dead_minority_source() {
    let mut cluster = ring(&[A, B, C]);
    for id in [A, B] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.isolate(C);
    for id in [A, B, D, E, F] {
        cluster.believe_dead(id, &[C]);
    }
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.advance(30 * SECOND);
    let version = cluster.ring(A);
    for id in [D, E, F] {
        assert!(covered(&cluster, version).contains(&id), "{id}");
        assert!(cluster.value(id, b"k").is_some(), "{id}");
    }
}

#[test]
fn transfer_leaves_a_source_as_soon_as_it_is_known_to_be_dead() {
    for dead in [A, B, C] {
        let mut cluster = ring(&[A, B, C]);
        for id in [A, B, C] {
            cluster.plant(id, b"k", record(9, b"v"));
        }
        cluster.isolate(dead);
        cluster.rings(&[A, B, C], Some(&[D, E, F]));
        cluster.advance(SECOND);
        for id in cluster.ids().into_iter().filter(|&it| it != dead) {
            cluster.believe_dead(id, &[dead]);
        }
        cluster.advance(5 * SECOND);
        let version = cluster.ring(D);
        for id in [D, E, F] {
            assert!(covered(&cluster, version).contains(&id), "{dead} {id}");
            assert!(cluster.value(id, b"k").is_some(), "{dead} {id}");
        }
    }
}

#[test]
fn transfer_does_not_wait_for_a_full_replica() {
    let mut cluster = ring(&[A, B, C]);
    for id in [A, B] {
        cluster.plant(id, b"k", record(9, b"v"));
    }
    cluster.fill_disk(C, true);
    cluster.rings(&[A, B, C], Some(&[B, C, D]));
    cluster.advance(20 * SECOND);
    let version = cluster.ring(A);
    for id in [B, C, D] {
        assert!(covered(&cluster, version).contains(&id), "{id}");
    }
    assert_eq!(cluster.value(D, b"k").as_deref(), Some(&b"v"[..]));

    // As the only target replica, C needs every record.
    cluster.rings(&[A, B, C], Some(&[C]));
    cluster.advance(20 * SECOND);
    let version = cluster.ring(A);
    assert!(!covered(&cluster, version).contains(&C));
    cluster.fill_disk(C, false);
    cluster.advance(20 * SECOND);
    assert!(covered(&cluster, version).contains(&C));
    assert_eq!(cluster.value(C, b"k").as_deref(), Some(&b"v"[..]));
}

#[test]
fn only_keys_that_were_written_meanwhile_are_merged() {
    let tunes: [(crate::nodes::Tune, &[u8]); 2] = [
        (|_, _| {}, b"new"),
        (
            |_, it| it.mutant = Some(torc_protocol::mutant::Mutant::TransferOverwrites),
            b"old",
        ),
    ];
    for (tune, expected) in tunes {
        let mut cluster = Cluster::build(2, 0, tune);
        cluster.rings(&[A], None);
        cluster.repair();
        for number in 0..10 {
            cluster.plant(A, &name(number), record(7, b"old"));
        }
        cluster.hold_reads(A);
        cluster.rings(&[A], Some(&[B]));
        // This write is still in flight when the page arrives.
        cluster.hold_commits(&[B]);
        cluster.plant_behind_the_back(B, &name(3), record(9, b"new"));
        cluster.release_reads(A);
        cluster.settle();
        let is_put = |write: &&Write| matches!(write, Write::Merge { key, newest: true, .. } if key.key != name(3));
        assert_eq!(cluster.waiting_writes(B).iter().filter(is_put).count(), 9);
        cluster.release_commits(B);
        cluster.settle();
        assert_eq!(cluster.value(B, &name(3)).as_deref(), Some(expected));
    }
}
