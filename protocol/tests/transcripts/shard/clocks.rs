//! Bounds of clocks: nothing is minted twice, also after a restart.

use torc_protocol::client::{ClientError, ClientReply};
use torc_protocol::hlc::Hlc;
use torc_protocol::io::changes::{Change, Duty, Lane, duty};
use torc_protocol::message::{Refusal, ReplyKind, WritePurpose};
use torc_protocol::record::Record;
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::store::{StateKey, Sync, Write};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::ClusterVersion;

use super::KEY;
use crate::nodes::{A, B, Cluster, delete, get, put, stored};

#[test]
fn nothing_is_minted_before_the_clocks_bound_is_durable() {
    let mut cluster = Cluster::new(1);
    cluster.now.wall.0 += 2 * SECOND;
    cluster.restart_unconfigured(A);
    cluster.hold_commits(&[A]);
    cluster.configure(A);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(
        cluster.waiting_writes(A).len(),
        1,
        "only the bound is on its way to disk"
    );
    assert!(matches!(
        cluster.waiting_writes(A)[0],
        Write::StatePut {
            key: StateKey::HlcBound(0),
            ..
        }
    ));
    assert_eq!(cluster.commit(A, Ok(())), Some(Sync::Fsync));
    cluster.release_commits(A);
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
}

#[test]
fn a_request_that_waited_for_the_bound_in_vain_is_answered() {
    let mut cluster = Cluster::new(1);
    cluster.restart_unconfigured(A);
    cluster.hold_commits(&[A]);
    cluster.configure(A);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.advance(2_300 * MS);
    assert_eq!(
        cluster.reply(write),
        Some(ClientReply::Failed(ClientError::Overloaded))
    );
    assert_eq!(cluster.open(A), 0);
}

#[test]
fn a_bound_that_a_slow_disk_has_let_pass_serves_the_writes_that_waited_for_it() {
    let mut cluster = Cluster::new(3);
    // Nobody has written for long: the bound has passed, and the disk takes longer than it reaches.
    cluster.advance(60 * SECOND);
    cluster.hold_commits(&[A]);
    let begun = cluster.now.wall;
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.advance(1_500 * MS);
    assert_eq!(cluster.commit(A, Ok(())), Some(Sync::Fsync), "the bound");
    cluster.settle();
    let version = stored(cluster.reply(write)).expect("stored").version;
    assert!(
        version.hlc.micros() >= begun.0,
        "after all that was acknowledged before"
    );
    assert!(version.hlc < cluster.durable_bound(A));
}

#[test]
fn writes_go_on_though_each_commit_takes_longer_than_a_bound_reaches() {
    let mut cluster = Cluster::new(3);
    cluster.advance(60 * SECOND);
    cluster.hold_commits(&[A]);
    for round in 0..8 {
        let write = cluster.client(A, put(KEY, b"v"));
        cluster.settle();
        let begun = cluster.waiting_commits(A);
        cluster.advance(1_100 * MS);
        // Others go on, and A hears of later times than its own bound.
        cluster.write(B, b"other", b"v");
        for _ in 0..begun {
            cluster.commit(A, Ok(()));
        }
        cluster.settle();
        let reply = cluster.reply(write);
        // What was never slow before is a surprise once.
        assert!(
            stored(reply.clone()).is_some() || round == 0,
            "{round}: {reply:?}"
        );
    }
}

#[test]
fn a_restarted_node_mints_above_its_earlier_life_though_its_clock_went_back() {
    let mut cluster = Cluster::new(1);
    let write = cluster.client(A, put(KEY, b"1"));
    cluster.settle();
    let before = stored(cluster.reply(write)).map(|digest| digest.version);
    cluster.now.wall.0 -= 60 * SECOND;
    cluster.restart(A);
    // The node waits for its clock to pass the earlier life, but not for ever.
    cluster.advance(4 * SECOND);
    let write = cluster.client(A, put(KEY, b"2"));
    cluster.settle();
    assert!(stored(cluster.reply(write)).map(|digest| digest.version) > before);
}

#[test]
fn a_node_that_is_restarted_at_once_writes_when_the_clock_has_passed_its_earlier_life() {
    let mut cluster = Cluster::new(2);
    cluster.restart(A);
    let write = cluster.client(A, put(KEY, b"1"));
    cluster.settle();
    assert_eq!(cluster.reply(write), None, "nothing may be minted yet");
    cluster.advance(1_500 * MS);
    let minted = stored(cluster.reply(write)).expect("stored").version.hlc;
    assert!(
        minted.micros() <= cluster.now.wall.0,
        "not ahead of the physical clock"
    );
}

#[test]
fn a_node_whose_clock_is_off_writes_nothing_and_its_bound_stays() {
    let mut cluster = Cluster::new(1);
    cluster.input(A, Input::ClockTrusted(false));
    cluster.now.wall.0 += 365 * 86_400 * SECOND;
    let write = cluster.client(A, put(KEY, b"v"));
    assert_eq!(
        cluster.reply(write),
        Some(ClientReply::Failed(ClientError::ClockDrift))
    );
    let bound = cluster.durable_bound(A);
    cluster.advance(20 * SECOND);
    assert_eq!(
        cluster.durable_bound(A),
        bound,
        "no bound from a clock that is off"
    );
}

#[test]
fn a_replica_refuses_fresh_writes_from_beyond_the_drift_and_takes_old_ones() {
    let mut cluster = Cluster::new(2);
    let version = Version {
        hlc: Hlc::from_micros(cluster.now.wall.0 + 61 * SECOND),
        node: B,
    };
    let record = Record::tombstone(version);
    let fresh = cluster.ask_write(A, B, KEY, record.clone(), WritePurpose::Client);
    assert_eq!(fresh, Some(ReplyKind::Refused(Refusal::ClockDrift)));
    let old = cluster.ask_write(A, B, KEY, record, WritePurpose::Repair);
    assert_eq!(old, Some(ReplyKind::Written { stored: version }));
}

#[test]
fn a_clock_near_the_end_of_timestamps_never_reaches_a_bound() {
    let mut cluster = Cluster::new(1);
    let bound = cluster.durable_bound(A);
    cluster.now.wall.0 += 60 * 365 * 86_400 * SECOND;
    cluster.advance(20 * SECOND);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(
        cluster.reply(write),
        Some(ClientReply::Failed(ClientError::ClockDrift))
    );
    assert_eq!(cluster.durable_bound(A), bound);
}

#[test]
fn a_change_noted_by_a_clock_that_was_ahead_does_not_block_the_feed() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    let (key, record) = cluster.records(A).first_key_value().expect("stored");
    let now = cluster.now.wall.0;
    let is_kept = |noted| {
        let change = Change::of(key, record, noted);
        matches!(
            duty(&cluster.view(A), A, (Lane::Later, &change), (now, &[])),
            Duty::Keep
        )
    };
    assert!(is_kept(now) && !is_kept(now + 3_600 * SECOND));
}

const YEAR: u64 = 365 * 86_400 * SECOND;

fn stored_ahead(cluster: &Cluster) -> Vec<Hlc> {
    let reported = cluster.events(A).iter().filter_map(|event| match event {
        Event::StoredAhead(hlc) => Some(*hlc),
        _ => None,
    });
    reported.collect()
}

fn receive_version_from(cluster: &mut Cluster, ahead: u64) -> Version {
    let version = Version {
        hlc: Hlc::from_micros(cluster.now.wall.0 + ahead),
        node: B,
    };
    cluster.ask_write(A, B, KEY, Record::tombstone(version), WritePurpose::Hint);
    cluster.advance(SECOND);
    version
}

#[test]
fn future_version_blocks_its_key_until_the_offset_is_raised() {
    let mut cluster = Cluster::new(1);
    let future = receive_version_from(&mut cluster, YEAR);
    cluster.restart(A);
    cluster.advance(2 * SECOND);
    let [reported, after_restart] = stored_ahead(&cluster)[..] else {
        panic!("{:?}", stored_ahead(&cluster));
    };
    assert!(reported > future.hlc && after_restart > future.hlc);
    for op in [put(KEY, b"v"), delete(KEY)] {
        let write = cluster.client(A, op);
        cluster.settle();
        assert!(matches!(cluster.reply(write), Some(ClientReply::Failed(_))));
    }
    cluster.write(A, b"other", b"v");

    let config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    let raised = config.with_ordering_time(reported.micros(), cluster.now.wall.0);
    cluster.apply_view(A, &View::new(raised));
    cluster.write(A, KEY, b"now");
    assert_eq!(cluster.value(A, KEY), Some("now".into()));
}

#[test]
fn drift_and_impossible_versions_do_not_raise_the_offset() {
    for ahead in [119 * SECOND, 70 * YEAR] {
        let mut cluster = Cluster::new(1);
        receive_version_from(&mut cluster, ahead);
        assert_eq!(stored_ahead(&cluster), []);
    }
}

#[test]
fn unconfirmed_clock_orders_writes_and_expires_nothing() {
    let mut cluster = Cluster::new(1);
    let (right, bound) = (cluster.now, cluster.durable_bound(A));
    cluster.now.wall.0 += YEAR;
    cluster.restart_unconfigured(A);
    cluster.input(A, Input::ClockConfirmed(false));
    cluster.input(A, Input::MajorityTime(right));
    cluster.configure(A);
    cluster.advance(20 * SECOND);
    assert_eq!(cluster.durable_bound(A), bound);

    cluster.write(A, KEY, b"v");
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    let Some(ClientReply::Found { now_micros, .. }) = cluster.reply(read) else {
        panic!("{:?}", cluster.reply(read));
    };
    assert_eq!(now_micros, right.wall_at(cluster.now.mono).0);
}
