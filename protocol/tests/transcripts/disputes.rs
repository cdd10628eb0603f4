//! A replica silently loses deletions or values that the floor then passes, and the majority decides.

use std::collections::BTreeSet;

use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::floor_message::{FloorAsk, FloorBody};
use torc_protocol::message::PeerBody;
use torc_protocol::mutant::Mutant;
use torc_protocol::record::Record;
use torc_protocol::register::{Action, Update};
use torc_protocol::rng::Rng;
use torc_protocol::shard::ShardSettings;
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::siblings::Causal;
use torc_protocol::time::{MS, SECOND};
use torc_ring::ConflictMode::{Linearizable, Lww, Siblings};
use torc_ring::{ClusterVersion, Config, ConflictMode, NodeId, Quorum};

use crate::nodes::{A, B, C, Cluster, D, Tune, delete, get, put, stored};

const MODES: [ConflictMode; 3] = [Lww, Siblings, Linearizable];
const ORDERS: [[NodeId; 3]; 6] = [
    [A, B, C],
    [A, C, B],
    [B, A, C],
    [B, C, A],
    [C, A, B],
    [C, B, A],
];
/// Long enough for the floor to pass a deletion and its receipts, in seconds.
const RAISE: u64 = 400;
/// Long enough for the next audit, in seconds.
const AUDIT: u64 = 1_500;

fn tune(_: NodeId, settings: &mut ShardSettings) {
    (settings.floor_interval, settings.floor_margin) = (20 * SECOND, 5 * SECOND);
    // Audits are due every 1,200 s.
    settings.antientropy_age_target = 200 * SECOND;
}

/// Keeps dead records on disk below the floor, as a large partition does.
fn large(node: NodeId, settings: &mut ShardSettings) {
    tune(node, settings);
    settings.small_partition_bytes = 0;
}

fn key(number: usize) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

struct Bed {
    cluster: Cluster,
    mode: ConflictMode,
    coordinator: NodeId,
    /// The record of each key before any deletion.
    written: Vec<Record>,
}

impl Bed {
    /// Builds `nodes` replicas of `keys` keys.
    fn new(nodes: u8, mode: ConflictMode, keys: usize, value: &[u8], tune: Tune) -> Self {
        let cluster = Cluster::build(nodes.into(), 0, tune);
        Self::on(cluster, nodes, mode, keys, value)
    }

    fn on(mut cluster: Cluster, nodes: u8, mode: ConflictMode, keys: usize, value: &[u8]) -> Self {
        let mut config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
        let bucket = &mut config.buckets[0];
        (bucket.conflict, bucket.n) = (mode, nodes);
        let view = View::new(config);
        for node in cluster.ids() {
            cluster.apply_view(node, &view);
        }
        cluster.repair();
        let written = Vec::new();
        let mut bed = Self {
            cluster,
            mode,
            coordinator: A,
            written,
        };
        (0..keys).for_each(|_| bed.add(value));
        bed
    }

    /// Builds `nodes` nodes, of which three are replicas that have followed each other's journals.
    fn with_spare_nodes(nodes: u64, mode: ConflictMode, keys: usize, tune: Tune) -> Self {
        let mut cluster = Cluster::build(nodes, 0, tune);
        cluster.rings(&[A, B, C], None);
        let mut bed = Self::on(cluster, 3, mode, keys, b"v");
        bed.pass(100);
        bed
    }

    fn add(&mut self, value: &[u8]) {
        let key = key(self.written.len());
        self.change(put(&key, value), Causal::new());
        let record = self.cluster.stored(self.coordinator, &key);
        self.written.push(record.unwrap());
    }

    fn apply(&mut self, config: &Config) {
        let view = View::new(config.clone());
        for node in self.cluster.ids() {
            self.cluster.apply_view(node, &view);
        }
    }

    /// Completes a ring change, which abandons the `dead` replica.
    fn move_ring(
        &mut self,
        mut current: [NodeId; 3],
        mut target: [NodeId; 3],
        dead: Option<NodeId>,
    ) {
        current.sort_unstable();
        target.sort_unstable();
        let mut config = self
            .cluster
            .next_rings(&current, Some(&target))
            .config
            .clone();
        if let Some(node) = dead {
            self.stop(node);
            config.abandoned.push(node);
        }
        self.apply(&config);
        self.cluster.repair();
        self.pass(100);
        for node in target {
            let done = (node, self.cluster.ring(node));
            assert!(self.cluster.covered.contains(&done));
        }
        let mut config = config.reissued();
        config.current = config.target.take().unwrap();
        config.abandoned.clear();
        self.apply(&config);
    }

    fn run(&mut self, node: NodeId, op: ClientOp) -> ClientReply {
        let request = self.cluster.client(node, op);
        self.cluster.settle();
        while self.cluster.reply(request).is_none() {
            self.cluster.advance(10 * MS);
        }
        self.cluster.reply(request).unwrap()
    }

    fn change(&mut self, op: ClientOp, seen: Causal) {
        let is_set = self.mode == Siblings;
        let op = if is_set { op.replacing(seen) } else { op };
        let reply = self.run(self.coordinator, op);
        assert!(stored(Some(reply.clone())).is_some(), "{reply:?}");
    }

    fn delete(&mut self, number: usize) {
        self.change(delete(&key(number)), self.written[number].sibling_context());
    }

    fn lose_deletion(&mut self, node: NodeId, number: usize) {
        self.cluster.lose(node, &key(number));
        let old = self.written[number].clone();
        self.cluster.plant(node, &key(number), old);
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds.div_ceil(5) {
            for node in self.cluster.ids() {
                let now = self.cluster.now.wall;
                self.cluster.input(node, Input::TimeReached(now));
            }
            self.cluster.advance(5 * SECOND);
        }
    }

    /// Returns the nodes that have the key's value on disk.
    fn holders(&self, number: usize) -> Vec<NodeId> {
        let has_value = |&node: &NodeId| {
            let record = self.cluster.stored(node, &key(number));
            record.is_some_and(|it| !it.is_deletion())
        };
        self.cluster.ids().into_iter().filter(has_value).collect()
    }

    fn is_found(&mut self, node: NodeId, op: ClientOp) -> Result<bool, ClientError> {
        match self.run(node, op) {
            ClientReply::Found { record, now_micros } => {
                Ok(record.is_some_and(|it| it.is_visible(now_micros)))
            }
            ClientReply::Failed(error) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    fn findings(&self, node: NodeId) -> u64 {
        let found = |event: &Event| match event {
            Event::AuditFound { keys, .. } => *keys,
            _ => 0,
        };
        self.cluster.events(node).iter().map(found).sum()
    }

    fn stop(&mut self, node: NodeId) {
        self.cluster.isolate(node);
        for other in self.cluster.ids().into_iter().filter(|&it| it != node) {
            self.cluster.believe_dead(other, &[node]);
        }
    }

    fn resume(&mut self) {
        self.cluster.heal();
        for node in self.cluster.ids() {
            self.cluster.believe_dead(node, &[]);
        }
    }
}

/// Returns three replicas whose floor has passed C's lost deletion of key 0, and its lost value of key 1.
fn damaged(mode: ConflictMode, tune: Tune) -> Bed {
    let mut bed = Bed::new(3, mode, 3, b"1", tune);
    bed.delete(0);
    bed.cluster.repair();
    bed.lose_deletion(C, 0);
    bed.cluster.lose(C, &key(1));
    bed.cluster.restart(C);
    bed.pass(RAISE);
    assert_eq!(bed.cluster.stored(A, &key(0)), None, "{mode:?}");
    assert_eq!((bed.holders(0), bed.holders(1)), (vec![C], vec![A, B]));
    bed
}

#[test]
fn audit_repairs_and_blames_the_replica_that_differs() {
    for mode in MODES {
        let mut bed = damaged(mode, tune);
        bed.pass(AUDIT);
        assert_eq!((bed.holders(0), bed.holders(1)), (vec![], vec![A, B, C]));
        assert_eq!([A, B, C].map(|it| bed.findings(it)), [0, 0, 2], "{mode:?}");
        assert_eq!(bed.cluster.records(C), bed.cluster.records(A));

        let mut broken = damaged(mode, |node, settings| {
            tune(node, settings);
            settings.mutant = Some(Mutant::WalkTrustsMinority);
        });
        broken.pass(AUDIT);
        assert_eq!(broken.holders(0), [A, B, C]);
    }
}

#[test]
fn reads_follow_the_majority() {
    for mode in MODES {
        for node in [A, B, C] {
            let mut bed = damaged(mode, tune);
            assert_eq!(bed.is_found(node, get(&key(0))), Ok(false), "{mode:?}");
            assert_eq!(bed.is_found(node, get(&key(1))), Ok(true), "{mode:?}");
            bed.pass(AUDIT);
            assert_eq!((bed.holders(0), bed.holders(1)), (vec![], vec![A, B, C]));
        }
    }
}

#[test]
fn read_of_all_replicas_restores_a_value_and_leaves_a_deletion_to_the_audit() {
    for mode in [Lww, Siblings] {
        let mut bed = damaged(mode, tune);
        for number in 0..2 {
            let (key, r) = (key(number).into(), Some(Quorum::All));
            assert_eq!(bed.is_found(A, ClientOp::Get { key, r }), Ok(number == 1));
        }
        assert_eq!((bed.holders(0), bed.holders(1)), (vec![C], vec![A, B, C]));
    }
}

#[test]
fn update_does_not_build_on_a_deleted_register() {
    for node in [A, B, C] {
        let mut bed = damaged(Linearizable, tune);
        // C is in every majority, and B's promise comes last.
        bed.cluster.hold_reads(B);
        let increments = [0, 1].map(|number| {
            let update = Box::new(Update::new(Action::Increment(1)));
            let key = key(number).into();
            bed.cluster.client(node, ClientOp::Update { key, update })
        });
        bed.cluster.advance(300 * MS);
        bed.cluster.release_reads(B);
        bed.cluster.advance(SECOND);
        for (number, expected) in [(0, "1"), (1, "2")] {
            let reply = bed.cluster.reply(increments[number]);
            assert!(matches!(reply, Some(ClientReply::Updated(_))), "{reply:?}");
            let request = bed.cluster.client(node, get(&key(number)));
            bed.cluster.advance(SECOND);
            assert_eq!(bed.cluster.found(request), Some(expected.into()));
        }
    }
}

#[test]
fn without_the_deciding_replica_reads_fail_and_the_audit_changes_nothing() {
    for mode in MODES {
        let mut bed = damaged(mode, tune);
        bed.stop(B);
        for number in 0..2 {
            let found = bed.is_found(A, get(&key(number)));
            assert!(
                matches!(found, Err(ClientError::Quorum { .. })),
                "{found:?}"
            );
        }
        assert_eq!(bed.is_found(A, get(&key(2))), Ok(true));
        bed.pass(AUDIT);
        assert_eq!((bed.holders(0), bed.holders(1)), (vec![C], vec![A, B]));
        bed.resume();
        bed.pass(AUDIT);
        assert_eq!((bed.holders(0), bed.holders(1)), (vec![], vec![A, B, C]));

        let mut broken = damaged(mode, |node, settings| {
            tune(node, settings);
            settings.mutant = Some(Mutant::ReadTrustsMinority);
        });
        broken.stop(B);
        assert_eq!(broken.is_found(A, get(&key(0))), Ok(true));
    }
}

#[test]
fn value_that_a_lost_expiring_value_had_replaced_does_not_return() {
    let mut bed = Bed::new(3, Lww, 1, b"old", tune);
    let mut op = put(&key(0), b"new");
    if let ClientOp::Put { value, .. } = &mut op {
        value.as_mut().unwrap().ttl_ms = Some(100_000);
    }
    bed.change(op, Causal::new());
    bed.pass(90);
    bed.lose_deletion(C, 0);
    bed.pass(AUDIT);
    assert_eq!(bed.holders(0), []);
}

/// Returns replicas that have collected key 0, and its dead set.
fn with_collected_set() -> (Bed, Record) {
    let mut bed = Bed::new(3, Siblings, 2, b"old", |node, settings| {
        tune(node, settings);
        settings.hint_bytes_max = 0;
    });
    bed.delete(0);
    let dead = bed.cluster.stored(C, &key(0)).unwrap();
    bed.pass(RAISE / 4);
    assert_eq!(bed.cluster.stored(A, &key(0)), None);
    (bed, dead)
}

#[test]
fn set_that_repair_merges_into_a_hidden_one_reaches_the_other_replicas() {
    let (mut bed, dead) = with_collected_set();
    // A restart gives the next dot another epoch, so that it does not cover the deletion.
    bed.cluster.restart(A);
    bed.cluster.repair();
    // C has not scanned yet, and misses the write.
    bed.cluster.plant(C, &key(0), dead);
    bed.stop(C);
    bed.change(put(&key(0), b"new"), Causal::new());
    bed.resume();
    bed.pass(RAISE / 2);
    assert_eq!(bed.holders(0), [A, B, C]);
    assert_eq!(bed.cluster.records(C), bed.cluster.records(A));
}

#[test]
fn audit_does_not_report_sets_that_differ_only_in_collected_writes() {
    let (mut bed, dead) = with_collected_set();
    bed.cluster.restart(A);
    bed.cluster.repair();
    bed.change(put(&key(0), b"new"), Causal::new());
    bed.delete(1);
    bed.pass(RAISE / 4);
    bed.cluster.plant(C, &key(0), dead);
    assert_ne!(bed.cluster.records(C), bed.cluster.records(A));
    bed.pass(AUDIT);
    assert_eq!(bed.cluster.records(C), bed.cluster.records(A));
    assert_eq!([A, B, C].map(|it| bed.findings(it)), [0; 3]);
}

/// Returns whether key 1 survives, in each of the cases in which one replica has lost it.
fn survivals(mode: ConflictMode, tune: Tune, event: fn(&mut Bed, [NodeId; 3])) -> [bool; 6] {
    ORDERS.map(|order| {
        let mut bed = Bed::with_spare_nodes(4, mode, 3, tune);
        bed.delete(0);
        bed.pass(RAISE);
        bed.cluster.lose(order[0], &key(1));
        event(&mut bed, order);
        // The last replica that has always had the value must no longer be the only one.
        bed.cluster.lose(order[2], &key(1));
        !bed.holders(1).is_empty()
    })
}

#[test]
fn new_replica_gets_a_value_that_one_source_has_lost() {
    fn replace(bed: &mut Bed, [damaged, leaving, sound]: [NodeId; 3]) {
        bed.move_ring([A, B, C], [damaged, sound, D], Some(leaving));
        bed.cluster.lose(leaving, &key(1));
    }
    for mode in MODES {
        assert_eq!(survivals(mode, tune, replace), [true; 6], "{mode:?}");
    }
}

#[test]
fn rebuild_does_not_give_up_a_value_that_its_peer_has_lost() {
    fn rebuild(bed: &mut Bed, [_, behind, _]: [NodeId; 3]) {
        bed.cluster.lose_floor(behind);
        bed.cluster.restart(behind);
        bed.cluster.repair();
        bed.pass(200);
    }
    for mode in MODES {
        assert_eq!(survivals(mode, tune, rebuild), [true; 6], "{mode:?}");
    }
    let broken: Tune = |node, settings| {
        tune(node, settings);
        settings.mutant = Some(Mutant::RebuildKeepsCursors);
    };
    assert_ne!(survivals(Lww, broken, rebuild), [true; 6]);
    let broken: Tune = |node, settings| {
        tune(node, settings);
        settings.mutant = Some(Mutant::OneSourceSuffices);
    };
    assert_ne!(survivals(Lww, broken, rebuild), [true; 6]);
}

#[test]
fn two_replicas_keep_the_value() {
    let mut bed = Bed::new(2, Lww, 2, b"v", tune);
    bed.delete(0);
    bed.pass(RAISE);
    bed.cluster.lose(B, &key(1));
    bed.pass(AUDIT);
    assert_eq!(bed.holders(1), [A, B]);
}

/// The values are large and many, so that votes take several batches, and responses end early.
#[test]
fn losses_on_every_replica_heal_if_each_key_has_a_sound_majority() {
    for (nodes, mode, keys, len) in [
        (3, Lww, 1_500, 2_000),
        (3, Siblings, 60, 60_000),
        (5, Lww, 60, 100_000),
        (4, Linearizable, 60, 10),
    ] {
        let mut bed = Bed::new(nodes, mode, keys, &vec![7; len], tune);
        (0..keys).step_by(2).for_each(|number| bed.delete(number));
        bed.pass(RAISE);
        let ids = bed.cluster.ids();
        for number in 0..keys {
            let minority = ids
                .iter()
                .cycle()
                .skip(number / 2)
                .take((ids.len() - 1) / 2);
            for &node in minority {
                if number % 2 == 0 {
                    bed.lose_deletion(node, number);
                } else {
                    bed.cluster.lose(node, &key(number));
                }
            }
        }
        // A replica whose next one has the same loss needs a second audit.
        bed.pass(2 * AUDIT);
        for number in 0..keys {
            let expected = if number % 2 == 0 { 0 } else { ids.len() };
            assert_eq!(bed.holders(number).len(), expected, "{mode:?} {number}");
        }
    }
}

#[test]
fn replica_that_catches_up_from_a_damaged_one_does_not_outvote_the_last_copy() {
    let without_hints: Tune = |node, settings| {
        tune(node, settings);
        settings.hint_bytes_max = 0;
    };
    for mode in MODES {
        for [damaged, away] in [[B, C], [C, B]] {
            let mut bed = Bed::new(3, mode, 1, b"v", without_hints);
            bed.pass(100);
            bed.stop(away);
            bed.change(put(&key(1), b"v"), Causal::new());
            bed.pass(100);
            bed.cluster.lose(damaged, &key(1));
            bed.resume();
            bed.cluster.cut(A, away);
            bed.cluster.restart(away);
            bed.pass(10);
            bed.cluster.heal();
            bed.delete(0);
            bed.pass(RAISE + 2 * AUDIT);
            assert_eq!(bed.holders(1), [A, B, C], "{mode:?}");
        }
    }
}

/// Returns whether key 0 stays deleted, in each of the cases in which one replica has lost its deletion and another one
/// gives its place to `D`.
fn stays_deleted(mode: ConflictMode, tune: Tune, is_leaving_dead: bool) -> [bool; 6] {
    ORDERS.map(|[damaged, leaving, sound]| {
        let mut bed = Bed::with_spare_nodes(4, mode, 40, tune);
        // The second deletion gives the damaged replica a reason to raise the floor too.
        (0..2).for_each(|number| bed.delete(number));
        bed.cluster.repair();
        bed.lose_deletion(damaged, 0);
        bed.cluster.restart(damaged);
        bed.pass(RAISE);
        assert!(bed.cluster.mark(sound).floor > bed.written[0].version().hlc);
        let dead = is_leaving_dead.then_some(leaving);
        bed.move_ring([A, B, C], [damaged, sound, D], dead);
        bed.pass(2 * AUDIT);
        bed.holders(0).iter().all(|&it| it == leaving)
    })
}

#[test]
fn join_does_not_spread_a_value_whose_deletion_one_replica_has_lost() {
    for mode in MODES {
        assert_eq!(stays_deleted(mode, tune, false), [true; 6], "{mode:?}");
    }
    let broken: Tune = |node, settings| {
        tune(node, settings);
        settings.mutant = Some(Mutant::TransferTrustsMinority);
    };
    assert_ne!(stays_deleted(Lww, broken, false), [true; 6]);
}

#[test]
fn uncollected_deletion_decides_when_the_third_replica_is_dead() {
    for mode in MODES {
        assert_eq!(stays_deleted(mode, large, true), [true; 6], "{mode:?}");
    }
    let broken: Tune = |node, settings| {
        large(node, settings);
        settings.mutant = Some(Mutant::VoteIgnoresDeletions);
    };
    assert_ne!(stays_deleted(Lww, broken, true), [true; 6]);
}

#[test]
fn replica_that_misses_only_the_last_step_of_a_raise_reads_nothing() {
    for node in [A, B, C] {
        let mut bed = Bed::with_spare_nodes(3, Lww, 3, tune);
        bed.cluster.lose = Some((node, |message| match &message.body {
            PeerBody::Floor(it) => matches!(it.body, FloorBody::Ask(FloorAsk::Raise { .. })),
            _ => false,
        }));
        bed.delete(0);
        // Only a rebuild or the audit would fetch this again.
        bed.cluster.lose(node, &key(1));
        bed.pass(RAISE / 4);
        bed.cluster.restart(node);
        bed.pass(RAISE);
        assert_eq!(bed.holders(1).len(), 2);
        let floors = [A, B, C].map(|it| bed.cluster.mark(it).floor);
        assert!(floors.iter().all(|&it| it > bed.written[0].version().hlc));
    }
}

#[test]
fn replica_that_is_rolled_back_before_a_raise_rebuilds() {
    let holders = |tune| {
        let mut bed = Bed::with_spare_nodes(3, Lww, 3, tune);
        let image = bed.cluster.image(C);
        bed.delete(0);
        bed.pass(RAISE);
        bed.cluster.roll_back(C, image);
        bed.cluster.restart(C);
        bed.stop(B);
        bed.pass(100);
        bed.holders(0)
    };
    assert_eq!(holders(tune), []);
    let broken: Tune = |node, settings| {
        tune(node, settings);
        settings.mutant = Some(Mutant::AnyFloorAdopted);
    };
    assert_eq!(holders(broken), [C]);
}

#[test]
fn audit_goes_on_without_a_hung_third_replica() {
    let mut bed = damaged(Lww, tune);
    bed.cluster.hold_reads(B);
    bed.pass(AUDIT);
    let age = |event: &Event| match event {
        Event::Upkeep { audit_age_us, .. } => Some(*audit_age_us),
        _ => None,
    };
    let age = bed.cluster.events(C).iter().rev().find_map(age);
    assert!(age.unwrap() < AUDIT * SECOND);
    assert_eq!((bed.holders(0), bed.holders(1)), (vec![C], vec![A, B]));
}

#[test]
fn new_replica_waits_for_a_deciding_replica_and_names_it() {
    for is_dead in [false, true] {
        for order @ [damaged, leaving, sound] in ORDERS {
            let mut bed = Bed::with_spare_nodes(4, Lww, 3, tune);
            bed.delete(0);
            bed.pass(RAISE);
            bed.lose_deletion(damaged, 0);
            bed.cluster.cut(D, sound);
            if is_dead {
                bed.stop(sound);
            }
            let mut target = [damaged, sound, D];
            target.sort_unstable();
            bed.cluster.rings(&[A, B, C], Some(&target));
            bed.pass(100);
            assert_eq!(bed.cluster.obstacles[&D].nodes, [sound].into(), "{order:?}");
            bed.resume();
            bed.move_ring([A, B, C], target, None);
            bed.pass(2 * AUDIT);
            assert!(bed.holders(0).iter().all(|&it| it == leaving), "{order:?}");
        }
    }
}

#[test]
fn read_during_a_join_does_not_count_the_new_replica() {
    for mode in MODES {
        for order @ [damaged, leaving, sound] in ORDERS {
            let mut bed = Bed::with_spare_nodes(4, mode, 3, tune);
            bed.delete(0);
            bed.pass(RAISE);
            bed.lose_deletion(damaged, 0);
            bed.stop(sound);
            let mut target = [damaged, sound, D];
            target.sort_unstable();
            bed.cluster.rings(&[A, B, C], Some(&target));
            bed.pass(100);
            for node in [damaged, leaving, D] {
                let found = bed.is_found(node, get(&key(1)));
                assert_eq!(found, Ok(true), "{mode:?} {order:?}");
                let found = bed.is_found(node, get(&key(0)));
                assert!(found.is_err(), "{mode:?} {order:?}: {found:?}");
            }
            bed.resume();
            bed.move_ring([A, B, C], target, None);
            bed.pass(2 * AUDIT);
            let holders = bed.holders(0);
            assert!(
                holders.iter().all(|&it| it == leaving),
                "{mode:?} {order:?}"
            );
        }
    }
}

#[test]
fn rebuild_from_a_damaged_peer_makes_no_deletion() {
    for mode in MODES {
        for order @ [damaged, behind, _] in ORDERS {
            let mut bed = Bed::with_spare_nodes(3, mode, 40, large);
            bed.change(put(&key(2), b"new"), bed.written[2].sibling_context());
            bed.delete(0);
            bed.pass(RAISE);
            let sound = bed.cluster.stored(A, &key(2)).unwrap();
            bed.cluster.lose(damaged, &key(1));
            bed.lose_deletion(damaged, 2);
            bed.cluster.lose_floor(behind);
            bed.cluster.restart(behind);
            bed.pass(2 * AUDIT);
            assert_eq!(bed.holders(1), [A, B, C], "{mode:?} {order:?}");
            for node in order {
                let stored = bed.cluster.stored(node, &key(2));
                assert_eq!(stored.as_ref(), Some(&sound), "{mode:?} {order:?}");
            }
        }
    }
}

/// Runs random writes, outages, joins and raises, while one replica keeps losing values and deletions.
fn check_random_losses(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut pick = |count: usize| rng.between(0, count as u64) as usize;
    let mode = MODES[pick(3)];
    let mut bed = Bed::with_spare_nodes(6, mode, 3, |node, settings| {
        tune(node, settings);
        (settings.hint_bytes_max, settings.journal_bytes_max) = (0, 1_000);
    });
    let (mut ring, mut spare) = ([A, B, C], bed.cluster.ids().split_off(3));
    let (damaged, mut away) = (ring[pick(3)], None);
    let (mut deleted, mut lost) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..40 {
        let (node, number) = (ring[pick(3)], pick(bed.written.len()));
        let is_sound = |it: &NodeId| *it != damaged && Some(*it) != away;
        bed.coordinator = ring.into_iter().find(is_sound).unwrap();
        match (pick(8), away) {
            (0 | 1, _) => bed.add(b"v"),
            (2, _) if !lost.contains(&number) && deleted.insert(number) => bed.delete(number),
            (3, _) if ring.contains(&damaged) => {
                let number = [number, bed.written.len() - 1][pick(2)];
                lost.insert(number);
                if deleted.contains(&number) {
                    bed.lose_deletion(damaged, number);
                } else {
                    bed.cluster.lose(damaged, &key(number));
                }
            }
            (4, None) => {
                bed.stop(node);
                away = Some(node);
            }
            (4, Some(back)) => {
                bed.resume();
                bed.cluster.cut(back, node);
                bed.cluster.restart(back);
                bed.pass(10);
                bed.cluster.heal();
                away = None;
            }
            (5, None) if !spare.is_empty() => {
                let target = ring.map(|it| if it == node { spare.remove(0) } else { it });
                bed.move_ring(std::mem::replace(&mut ring, target), target, None);
            }
            (6, _) => bed.pass(RAISE),
            _ => bed.pass(60),
        }
    }
    bed.resume();
    bed.pass(3 * AUDIT);
    for number in 0..bed.written.len() {
        let holders = bed.holders(number);
        let has = ring.map(|it| holders.contains(&it));
        let expected = [!deleted.contains(&number); 3];
        assert_eq!(has, expected, "seed {seed}, {mode:?}, key {number}");
    }
}

#[test]
fn losses_of_one_replica_never_change_a_key() {
    // In world 912, a replica misses the last step of a raise.
    (0..30).chain([912]).for_each(check_random_losses);
}
