//! Journal transcripts: repair reads what was missed, and a walk covers whatever a journal cannot.

use std::collections::BTreeMap;

use torc_protocol::hlc::Hlc;
use torc_protocol::mutant::Mutant;
use torc_protocol::record::{Parts, Record};
use torc_protocol::shard::ShardSettings;
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::time::SECOND;
use torc_protocol::version::Version;
use torc_ring::{ClusterVersion, Feature, NodeId};

use crate::nodes::{A, B, C, Cluster, D, Tune, delete};

/// Long enough for one anti-entropy round.
const ROUND: u64 = 200 * SECOND;
const STORED: usize = 5_000;
const VALUE: &[u8] = &[7; 1_000];

fn name(number: usize) -> Vec<u8> {
    format!("key-{number:06}").into_bytes()
}

fn old_record(value: &[u8]) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: Hlc(7),
            node: A,
        },
        expiry: None,
        content_type: b"",
        value,
    })
}

fn without_hints_or_audit(_: NodeId, settings: &mut ShardSettings) {
    (settings.hint_bytes_max, settings.scrub_rate) = (0, 0);
}

fn finalize(cluster: &mut Cluster, version: ClusterVersion) {
    let view = View::new(cluster.view(A).config.finalized(version));
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.repair();
}

fn write(cluster: &mut Cluster, numbers: std::ops::Range<usize>) {
    numbers.for_each(|number| cluster.write(A, &name(number), VALUE));
}

/// Builds three replicas that have followed each other's journals through [`STORED`] keys.
fn loaded(bits: u8, tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(3, bits, tune);
    finalize(&mut cluster, ClusterVersion::LATEST);
    write(&mut cluster, 0..STORED);
    cluster.advance(2 * ROUND);
    cluster
}

/// Builds three replicas at the version of 0.5.0, with [`STORED`] keys and no journal.
fn released(bits: u8, tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(3, bits, tune);
    finalize(&mut cluster, Feature::LargeClusters.version());
    write(&mut cluster, 0..STORED);
    cluster
}

fn total(cluster: &Cluster, of: impl Fn(&Event) -> Option<u64>) -> u64 {
    let events = cluster.ids().into_iter().flat_map(|id| cluster.events(id));
    events.filter_map(of).sum()
}

fn bytes_read(cluster: &Cluster) -> usize {
    total(cluster, |event| match event {
        Event::RepairRead { bytes } => Some(*bytes),
        _ => None,
    }) as usize
}

fn walks(cluster: &Cluster) -> u64 {
    total(cluster, |event| (*event == Event::WalkBegun).then_some(1))
}

fn findings(cluster: &Cluster) -> u64 {
    total(cluster, |event| match event {
        Event::AuditFound { keys, .. } => Some(*keys),
        _ => None,
    })
}

fn doubts(cluster: &Cluster, id: NodeId) -> u64 {
    let mut events = cluster.events(id).iter().rev();
    let doubts = events.find_map(|event| match event {
        Event::Agreement { doubts, .. } => Some(*doubts),
        _ => None,
    });
    doubts.expect("a report")
}

fn take_down(cluster: &mut Cluster, id: NodeId) {
    cluster.isolate(id);
    for other in [A, B] {
        cluster.believe_dead(other, &[id]);
    }
}

fn bring_back(cluster: &mut Cluster, id: NodeId) {
    cluster.heal();
    cluster.restart(id);
    for other in [A, B] {
        cluster.believe_dead(other, &[]);
    }
}

#[track_caller]
fn assert_equal(cluster: &Cluster, ids: &[NodeId]) {
    for &id in ids {
        assert!(cluster.records(id) == cluster.records(A), "{id} differs");
    }
}

#[test]
fn without_faults_nothing_is_read_and_journals_are_trimmed() {
    let mut cluster = loaded(2, without_hints_or_audit);
    assert_eq!(walks(&cluster), 0);
    let before = bytes_read(&cluster);
    write(&mut cluster, 0..STORED);
    cluster.advance(2 * ROUND);
    assert_eq!(bytes_read(&cluster), before);
    for id in [A, B, C] {
        assert_eq!(cluster.journal_names(id), 0);
    }
}

#[test]
fn fingerprints_that_do_not_fit_into_memory_are_read_from_the_journal() {
    let cluster = loaded(2, |node, settings| {
        without_hints_or_audit(node, settings);
        settings.tree_bytes_max = 1 << 10;
    });
    let (read, written) = (bytes_read(&cluster), 3 * STORED * VALUE.len());
    assert!(read < written / 2, "{read} bytes read, {written} written");
    assert_eq!((walks(&cluster), cluster.journal_names(A)), (0, 0));
}

#[test]
fn killed_replica_reads_what_it_missed() {
    let mut cluster = loaded(2, without_hints_or_audit);
    take_down(&mut cluster, C);
    write(&mut cluster, STORED - 20..STORED + 20);
    cluster.advance(5 * SECOND);
    let before = bytes_read(&cluster);
    bring_back(&mut cluster, C);
    cluster.advance(3 * SECOND);
    assert_equal(&cluster, &[B, C]);
    assert_eq!(walks(&cluster), 0);
    assert!(cluster.lag(A).unwrap().of([C]).age_us == 0);
    cluster.advance(2 * ROUND);
    let read = bytes_read(&cluster) - before;
    assert!(read < 6 * 40 * VALUE.len(), "{read} bytes for 40 writes");
    let quiet = bytes_read(&cluster);
    cluster.advance(2 * ROUND);
    assert_eq!(bytes_read(&cluster), quiet, "copies do not echo");
}

#[test]
fn journal_stops_waiting_for_a_dead_replica_at_its_limit() {
    let mut cluster = loaded(0, |node, settings| {
        without_hints_or_audit(node, settings);
        settings.journal_bytes_max = 20_000;
    });
    take_down(&mut cluster, C);
    write(&mut cluster, STORED..STORED + 1_000);
    cluster.advance(3 * ROUND);
    assert_eq!(cluster.journal_names(A), 0);
    assert_eq!(walks(&cluster), 0, "live replicas keep their cursors");
    bring_back(&mut cluster, C);
    cluster.advance(20 * SECOND);
    assert_equal(&cluster, &[B, C]);
    assert_eq!(walks(&cluster), 2, "one with each peer");
}

#[test]
fn journal_has_a_gap_until_the_replica_that_it_gave_up_on_has_walked() {
    let mut cluster = loaded(0, |node, settings| {
        without_hints_or_audit(node, settings);
        settings.journal_bytes_max = 20_000;
    });
    take_down(&mut cluster, C);
    write(&mut cluster, STORED..STORED + 10);
    cluster.advance(3 * ROUND);
    assert!(cluster.has_complete_journals(A));
    write(&mut cluster, STORED..STORED + 1_000);
    cluster.advance(3 * ROUND);
    cluster.restart(A);
    cluster.advance(3 * ROUND);
    assert!(!cluster.has_complete_journals(A) && !cluster.has_complete_journals(B));
    bring_back(&mut cluster, C);
    cluster.advance(3 * ROUND);
    assert!(cluster.has_complete_journals(A) && cluster.has_complete_journals(B));
}

#[test]
fn journal_of_older_records_has_a_gap_until_every_peer_has_walked() {
    let mut cluster = released(0, without_hints_or_audit);
    take_down(&mut cluster, C);
    finalize(&mut cluster, ClusterVersion::LATEST);
    cluster.advance(3 * ROUND);
    assert!(!cluster.has_complete_journals(A));
    bring_back(&mut cluster, C);
    cluster.advance(3 * ROUND);
    assert!(cluster.has_complete_journals(A));
}

#[test]
fn upgrade_walks_once_and_keeps_its_place_across_a_kill() {
    let mut cluster = released(0, |node, settings| {
        without_hints_or_audit(node, settings);
        // Two thousand keys take 20 s on each side, which is longer than a request may.
        settings.repair_rate = 100_000;
    });
    cluster.lose(C, &name(17));
    finalize(&mut cluster, ClusterVersion::LATEST);
    cluster.input(C, Input::Repair);
    for _ in 0..6 {
        cluster.advance(90 * SECOND);
        cluster.restart(C);
    }
    cluster.advance(ROUND);
    assert_equal(&cluster, &[B, C]);
    assert_eq!(doubts(&cluster, C), 0);
    let (read, pass) = (bytes_read(&cluster), STORED * VALUE.len());
    assert!(read < 20 * pass, "{} passes for 6 walks", read / pass);
}

#[test]
fn first_walks_of_an_upgrade_do_not_starve_cursors() {
    let mut cluster = released(5, |node, settings| {
        without_hints_or_audit(node, settings);
        settings.repair_rate = 50_000;
    });
    finalize(&mut cluster, ClusterVersion::LATEST);
    for id in [A, B, C] {
        cluster.input(id, Input::Repair);
    }
    cluster.advance(150 * SECOND);
    let mut walked = cluster.followed_partitions(C, A);
    walked.retain(|it| cluster.followed_partitions(C, B).contains(it));
    assert!((1..16).contains(&walked.len()), "{walked:?}");
    let key = (STORED..2 * STORED)
        .map(name)
        .find(|key| cluster.partition(key) == walked[0])
        .unwrap();
    cluster.isolate(C);
    cluster.write(A, &key, b"v");
    cluster.heal();
    cluster.advance(60 * SECOND);
    assert!(cluster.followed_partitions(C, A).len() < 32);
    assert_eq!(cluster.value(C, &key).as_deref(), Some(&b"v"[..]));
}

#[test]
fn rolled_back_journal_is_not_continued() {
    let mut cluster = loaded(0, without_hints_or_audit);
    let image = cluster.image(B);
    write(&mut cluster, STORED..STORED + 3);
    cluster.input(A, Input::Repair);
    cluster.advance(5 * SECOND);
    cluster.isolate(B);
    cluster.roll_back(B, image);
    // These take the numbers that the others have already read.
    for number in 0..5 {
        let record = cluster.record(2, b"only on B");
        cluster.plant_behind_the_back(B, &name(number), record);
    }
    cluster.heal();
    cluster.advance(2 * ROUND);
    assert_equal(&cluster, &[B, C]);
    assert_eq!(cluster.records(B).len(), STORED + 3);
    assert_eq!(cluster.value(A, &name(0)).unwrap(), &b"only on B"[..]);
}

#[test]
fn raise_on_a_full_disk_leaves_the_cursor_before_refused_records() {
    let mut cluster = loaded(0, |node, settings| {
        without_hints_or_audit(node, settings);
        (settings.floor_interval, settings.floor_margin) = (4 * SECOND, 5 * SECOND);
    });
    cluster.client(A, delete(&name(0)));
    cluster.advance(SECOND / 2);
    cluster.fill_disk(C, true);
    cluster.lose_floor_messages = true;
    cluster.advance(20 * SECOND);
    cluster.lose_floor_messages = false;
    write(&mut cluster, STORED..STORED + 1);
    cluster.advance(60 * SECOND);
    assert!(cluster.mark(C).floor > Hlc(0), "a full disk can be freed");
    assert_eq!(cluster.stored(C, &name(STORED)), None);
    cluster.fill_disk(C, false);
    cluster.advance(60 * SECOND);
    assert!(cluster.stored(C, &name(STORED)).is_some());
    assert_eq!(walks(&cluster), 0);
}

#[test]
fn raise_waits_for_as_long_as_its_sessions_make_progress() {
    let mut cluster = released(0, |node, settings| {
        without_hints_or_audit(node, settings);
        (settings.floor_interval, settings.floor_margin) = (4 * SECOND, 5 * SECOND);
        settings.repair_rate = 20_000;
    });
    finalize(&mut cluster, ClusterVersion::LATEST);
    cluster.client(A, delete(&name(0)));
    cluster.advance(700 * SECOND);
    assert_eq!(cluster.mark(A).floor, Hlc(0), "the walks are slow");
    cluster.advance(2_000 * SECOND);
    assert!(cluster.mark(A).floor > Hlc(0));
    let timeouts = total(&cluster, |event| match event {
        Event::FloorGivenUp { reason, .. } => Some(u64::from(*reason == "timeout")),
        _ => None,
    });
    assert_eq!(timeouts, 0);
}

#[test]
fn transfer_keeps_its_place_across_a_kill_and_a_new_ring_version() {
    let mut cluster = Cluster::build(4, 0, |node, settings| {
        without_hints_or_audit(node, settings);
        settings.transfer_rate = 200_000;
    });
    cluster.rings(&[A, B, C], None);
    finalize(&mut cluster, ClusterVersion::LATEST);
    write(&mut cluster, 0..STORED);
    let before = cluster.record_bytes;
    for _ in 0..2 {
        cluster.rings(&[A, B, C], Some(&[A, B, D]));
        cluster.advance(5 * SECOND);
        cluster.restart(D);
        cluster.advance(5 * SECOND);
    }
    assert!(cluster.records(D).len() < STORED);
    cluster.advance(ROUND);
    assert!(cluster.covered.contains(&(D, cluster.ring(D))));
    assert_equal(&cluster, &[D]);
    let copied = (cluster.record_bytes - before) / VALUE.len();
    assert!(copied < STORED * 5 / 4, "{copied} records were copied");
    cluster.rings(&[A, B, D], None);
    cluster.advance(2 * ROUND);
    assert_eq!((cluster.journal_names(C), cluster.cursors(C)), (0, 0));
}

/// Returns the bytes that `A` and `B` send to `C` while it catches up on `missed`, the lower first.
fn bytes_to_catch_up(mut cluster: Cluster, missed: impl FnOnce(&mut Cluster)) -> [usize; 2] {
    take_down(&mut cluster, C);
    missed(&mut cluster);
    cluster.advance(2 * ROUND);
    cluster.traffic = Some(BTreeMap::new());
    bring_back(&mut cluster, C);
    cluster.advance(10 * SECOND);
    assert_equal(&cluster, &[B, C]);
    let traffic = cluster.traffic.expect("it is counted");
    let mut bytes = [A, B].map(|id| traffic[&(id, C)]);
    bytes.sort_unstable();
    bytes
}

#[test]
fn returning_replica_gets_only_fingerprints_from_the_second_journal() {
    let cluster = loaded(0, without_hints_or_audit);
    let [lower, _] = bytes_to_catch_up(cluster, |it| write(it, 0..STORED));
    assert!((8 * STORED..9 * STORED).contains(&lower), "{lower} bytes");
}

#[test]
fn long_journal_gives_way_to_a_walk_only_in_a_small_partition() {
    const WRITES: usize = 20_000;
    let overwrite =
        |cluster: &mut Cluster| (0..WRITES).for_each(|_| cluster.write(A, b"busy", b"v"));
    let mut small = Cluster::build(3, 0, without_hints_or_audit);
    finalize(&mut small, ClusterVersion::LATEST);
    let mut large = loaded(0, without_hints_or_audit);
    write(&mut large, STORED..3 * STORED);
    large.advance(2 * ROUND);
    let [small, large] = [small, large].map(|it| bytes_to_catch_up(it, overwrite)[1]);
    let fingerprints = 8 * WRITES;
    assert!(small < fingerprints / 2, "{small} bytes");
    assert!(large > fingerprints, "{large} bytes");
}

#[test]
fn new_replica_copies_from_one_source_and_walks_with_a_second() {
    let mut cluster = Cluster::build(4, 0, without_hints_or_audit);
    cluster.rings(&[A, B, C], None);
    finalize(&mut cluster, ClusterVersion::LATEST);
    write(&mut cluster, 0..STORED);
    cluster.advance(2 * ROUND);
    for (id, key) in [(A, b"a"), (B, b"b"), (C, b"c")] {
        cluster.plant_behind_the_back(id, key, old_record(b"v"));
    }
    let before = bytes_read(&cluster);
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    cluster.advance(10 * SECOND);
    assert!(cluster.covered.contains(&(D, cluster.ring(D))));
    assert!(cluster.value(D, b"c").is_some());
    // Both sides of the walk read the partition.
    let (read, size) = (bytes_read(&cluster) - before, STORED * VALUE.len());
    assert!((3 * size..size * 13 / 4).contains(&read), "{read} bytes");
}

/// Returns a tuning without and with a mutant, and whether each is broken.
macro_rules! correct_and_broken {
    ($mutant:expr, $tune:expr) => {{
        let broken: Tune = |node, settings| {
            $tune(node, settings);
            settings.mutant = Some($mutant);
        };
        [($tune as Tune, false), (broken, true)]
    }};
}

#[test]
fn replica_that_may_have_lost_records_trusts_no_cursor() {
    fn tune(node: NodeId, settings: &mut ShardSettings) {
        without_hints_or_audit(node, settings);
        settings.lost = node == B;
    }
    for (tune, is_broken) in correct_and_broken!(Mutant::LossKeepsJournals, tune) {
        let mut cluster = loaded(0, tune);
        cluster.lose(B, &name(9));
        cluster.restart(B);
        cluster.advance(10 * SECOND);
        assert_eq!(cluster.stored(B, &name(9)).is_none(), is_broken);
    }
}

#[test]
fn no_cursor_passes_a_bulk_copy() {
    for (tune, is_broken) in correct_and_broken!(Mutant::GapIgnored, without_hints_or_audit) {
        let mut cluster = Cluster::build(4, 0, tune);
        cluster.rings(&[A, B, C], None);
        finalize(&mut cluster, ClusterVersion::LATEST);
        cluster.plant_behind_the_back(A, b"copied", old_record(b"v"));
        for id in [B, C] {
            cluster.cut(A, id);
        }
        cluster.hold_reads(A);
        cluster.rings(&[A, B, C], Some(&[B, C, D]));
        // The new replica's journal begins before the copy arrives.
        cluster.plant_behind_the_back(D, b"written", cluster.record(1, b"v"));
        cluster.release_reads(A);
        cluster.advance(10 * SECOND);
        assert!(cluster.stored(D, b"copied").is_some());
        cluster.rings(&[B, C, D], None);
        cluster.advance(2 * ROUND);
        assert_eq!(cluster.stored(B, b"copied").is_none(), is_broken);
    }
}

#[test]
fn resumed_walk_is_followed_by_the_journal_from_its_start() {
    fn tune(node: NodeId, settings: &mut ShardSettings) {
        without_hints_or_audit(node, settings);
        settings.repair_rate = 100_000;
    }
    for (tune, is_broken) in correct_and_broken!(Mutant::ResumedWalkCountsAsNew, tune) {
        let mut cluster = released(0, tune);
        cluster.isolate(B);
        for id in [A, C] {
            cluster.believe_dead(id, &[B]);
        }
        finalize(&mut cluster, ClusterVersion::LATEST);
        cluster.restart(C);
        cluster.advance(60 * SECOND);
        assert!(cluster.followed_partitions(C, A).is_empty());
        for number in STORED..STORED + 20 {
            cluster.plant_behind_the_back(A, &name(number), old_record(b"v"));
        }
        cluster.restart(C);
        cluster.believe_dead(C, &[B]);
        cluster.advance(2 * ROUND);
        assert_eq!(cluster.records(C).len() < STORED + 20, is_broken);
    }
}

#[test]
fn requested_repair_ends_when_the_peers_have_merged_too() {
    let mut cluster = loaded(0, without_hints_or_audit);
    cluster.plant_behind_the_back(A, b"only on A", cluster.record(1, b"v"));
    cluster.hold_commits(&[C]);
    cluster.input(A, Input::Repair);
    cluster.advance(5 * SECOND);
    assert_eq!(doubts(&cluster, A), 1);
    cluster.release_commits(C);
    cluster.advance(5 * SECOND);
    assert_eq!(doubts(&cluster, A), 0);
    assert_equal(&cluster, &[B, C]);
}

fn with_audit(_: NodeId, settings: &mut ShardSettings) {
    settings.hint_bytes_max = 0;
    settings.antientropy_age_target = 100 * SECOND;
    (settings.scrub_rate, settings.is_scrub_rate_set) = (50_000, true);
}

#[test]
fn audit_repairs_and_reports_silent_differences() {
    let mut cluster = loaded(1, with_audit);
    cluster.lose(B, &name(500));
    cluster.lose(A, &name(600));
    cluster.lose(C, &name(600));
    cluster.plant(C, b"never journaled", old_record(b"v"));
    cluster.advance(4 * ROUND);
    assert_equal(&cluster, &[B, C]);
    assert_eq!(cluster.records(A).len(), STORED + 1);
    assert!((3..=5).contains(&findings(&cluster)));
}

#[test]
fn audit_does_not_report_writes_that_were_missed() {
    let mut cluster = loaded(0, with_audit);
    for number in 0..150 {
        // Old versions, which only the journal can explain.
        cluster.plant_behind_the_back(B, &name(STORED + number), old_record(b"v"));
        cluster.advance(4 * SECOND);
    }
    let audited = total(&cluster, |event| match event {
        Event::Audited { bytes } => Some(*bytes),
        _ => None,
    });
    assert!(audited as usize >= 3 * STORED * VALUE.len());
    assert_eq!(findings(&cluster), 0);
}

#[test]
fn audit_keeps_its_rate_and_its_place_across_restarts() {
    let mut cluster = loaded(0, with_audit);
    let age = |cluster: &Cluster| {
        let mut events = cluster.events(B).iter().rev();
        let age = events.find_map(|event| match event {
            Event::Upkeep { audit_age_us, .. } => Some(*audit_age_us / SECOND),
            _ => None,
        });
        age.unwrap()
    };
    while age(&cluster) < 600 {
        cluster.advance(5 * SECOND);
    }
    // Each of the three steps takes 80 s at this rate.
    for _ in 0..2 {
        cluster.advance(30 * SECOND);
        assert!(age(&cluster) > 600);
        cluster.restart(B);
    }
    cluster.advance(30 * SECOND);
    assert!(age(&cluster) < 60);
}

#[test]
fn single_replica_is_audited_and_has_no_journal() {
    let mut cluster = Cluster::build(1, 0, with_audit);
    finalize(&mut cluster, ClusterVersion::LATEST);
    write(&mut cluster, 0..100);
    cluster.advance(4 * ROUND);
    assert_eq!((cluster.scanned(A), cluster.journal_names(A)), (100, 0));
}
