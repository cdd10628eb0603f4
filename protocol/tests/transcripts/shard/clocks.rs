//! Durable clock bounds: no timestamp is minted twice, even across restarts.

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
fn minting_waits_for_a_durable_clock_bound() {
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
        "only the bound is being committed"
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
fn write_times_out_waiting_for_the_bound() {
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
fn expired_bound_still_serves_waiting_writes() {
    let mut cluster = Cluster::new(3);
    // After a long idle period the bound has expired, and the next one expires before its commit completes.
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
        "ordered after all writes acknowledged earlier"
    );
    assert!(version.hlc < cluster.durable_bound(A));
}

#[test]
fn write_is_refused_if_its_bound_leaves_too_little_time() {
    let mut cluster = Cluster::new(3);
    cluster.advance(60 * SECOND);
    cluster.hold_commits(&[A, B]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.advance(1_900 * MS);
    assert_eq!(cluster.commit(A, Ok(())), Some(Sync::Fsync), "the bound");
    cluster.advance(SECOND);
    assert_eq!(
        cluster.reply(write),
        Some(ClientReply::Failed(ClientError::Overloaded))
    );
}

#[test]
fn writes_proceed_when_commits_outlast_the_bound() {
    let mut cluster = Cluster::new(3);
    cluster.advance(60 * SECOND);
    cluster.hold_commits(&[A]);
    for round in 0..8 {
        let write = cluster.client(A, put(KEY, b"v"));
        cluster.settle();
        let begun = cluster.waiting_commits(A);
        cluster.advance(1_100 * MS);
        // Other nodes keep writing, so A sees timestamps beyond its own bound.
        cluster.write(B, b"other", b"v");
        for _ in 0..begun {
            cluster.commit(A, Ok(()));
        }
        cluster.settle();
        let reply = cluster.reply(write);
        // The first round may fail, because the node has not yet seen a slow commit.
        assert!(
            stored(reply.clone()).is_some() || round == 0,
            "{round}: {reply:?}"
        );
    }
}

#[test]
fn versions_rise_across_restart_with_clock_back() {
    let mut cluster = Cluster::new(1);
    let write = cluster.client(A, put(KEY, b"1"));
    cluster.settle();
    let before = stored(cluster.reply(write)).map(|digest| digest.version);
    cluster.now.wall.0 -= 60 * SECOND;
    cluster.restart(A);
    // The node waits, for a limited time, for its clock to pass the bound from before the restart.
    cluster.advance(4 * SECOND);
    let write = cluster.client(A, put(KEY, b"2"));
    cluster.settle();
    assert!(stored(cluster.reply(write)).map(|digest| digest.version) > before);
}

#[test]
fn quick_restart_waits_out_the_old_bound() {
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
fn untrusted_clock_blocks_writes_and_bound() {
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
        "an untrusted clock must not raise the bound"
    );
}

#[test]
fn drift_limit_applies_to_writes_not_repairs() {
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
fn clock_near_hlc_overflow_raises_no_bound() {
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
fn change_from_a_fast_clock_does_not_block_feed() {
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
fn future_version_blocks_key_until_offset_raise() {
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
fn write_in_flight_during_offset_raise_does_not_succeed_in_vain() {
    let mut cluster = Cluster::new(3);
    let future = receive_version_from(&mut cluster, YEAR);
    cluster.plant_behind_the_back(B, KEY, Record::tombstone(future));
    cluster.isolate(A);
    let [in_vain, other] = [KEY, b"other"].map(|key| cluster.client(A, put(key, b"v")));
    cluster.settle();
    assert_eq!((cluster.reply(in_vain), cluster.reply(other)), (None, None));

    cluster.heal();
    let config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    let ordering = future.hlc.micros() + SECOND;
    let raised = View::new(config.with_ordering_time(ordering, cluster.now.wall.0));
    for node in cluster.ids() {
        cluster.apply_view(node, &raised);
    }
    cluster.advance(SECOND);
    let reply = cluster.reply(in_vain);
    let is_unknown = matches!(
        reply,
        Some(ClientReply::Failed(ClientError::Quorum {
            maybe_applied: true,
            ..
        }))
    );
    assert!(is_unknown, "{reply:?}");
    assert!(stored(cluster.reply(other)).is_some());
    cluster.write(A, KEY, b"now");
    assert_eq!(cluster.value(B, KEY), Some("now".into()));
}

#[test]
fn drift_and_impossible_versions_raise_no_offset() {
    for ahead in [119 * SECOND, 70 * YEAR] {
        let mut cluster = Cluster::new(1);
        receive_version_from(&mut cluster, ahead);
        assert_eq!(stored_ahead(&cluster), []);
    }
}

#[test]
fn unconfirmed_clock_writes_but_expires_nothing() {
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

#[test]
fn write_after_a_pause_waits_for_one_commit() {
    let mut cluster = Cluster::new(3);
    cluster.advance(2 * SECOND);
    cluster.write(A, KEY, b"first");
    for pause in [1_500 * MS, 60 * SECOND] {
        cluster.advance(pause);
        cluster.hold_commits(&[A]);
        let write = cluster.client(A, put(KEY, b"later"));
        cluster.settle();
        let reply = cluster.reply(write);
        assert!(
            matches!(reply, Some(ClientReply::Stored { .. })),
            "{reply:?}"
        );
        cluster.release_commits(A);
        cluster.settle();
    }
}
