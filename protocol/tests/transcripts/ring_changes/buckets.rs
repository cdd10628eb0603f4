//! Buckets and their settings.

use super::*;

#[test]
fn bucket_changes_leave_a_moving_ring_alone() {
    let mut world = formed(22, 3);
    world.nodes[1].covers = false;
    let change = leave(&world, 2);
    assert!(world.ask(0, commit(vec![change])).is_ok());
    let before = ring(&world);
    let bucket = |world: &World, name: &str| world.latest().and_then(|c| c.bucket(name).cloned());
    let mut settings = BucketSettings::of(&bucket(&world, "default").expect("the bucket exists"));
    settings.ttl_ms = Some(1_000);
    let name = String::from("photos");
    let put = |settings: &BucketSettings| {
        AdminRequest::Bucket(BucketChange::Put {
            name: "photos".into(),
            settings: settings.clone(),
            version: None,
        })
    };
    assert!(world.ask(0, put(&settings)).is_ok());
    let first = bucket(&world, "photos").expect("created");
    assert_eq!(first.ttl_ms, Some(1_000));
    settings.sloppy = true;
    assert!(world.ask(1, put(&settings)).is_ok());
    assert!(bucket(&world, "photos").expect("the bucket exists").sloppy);
    assert!(world.ask(2, put(&settings)).is_ok(), "put is idempotent");
    settings.n = 1;
    assert!(matches!(
        world.ask(1, put(&settings)),
        Err(AdminError::Busy(_))
    ));
    let delete = AdminRequest::Bucket(BucketChange::Delete { name: name.clone() });
    assert!(world.ask(1, delete.clone()).is_ok());
    assert_eq!(world.ask(1, delete), Err(AdminError::NoBucket { name }));
    assert_eq!(ring(&world), before, "the ring version is unchanged");
    assert!(is_joint(&world));
    settings.n = 3;
    assert!(world.ask(1, put(&settings)).is_ok());
    let second = bucket(&world, "photos").expect("recreated");
    assert!(second.id > first.id, "a recreated bucket gets a new id");
}

#[test]
fn quorum_above_the_target_n_is_refused() {
    let mut world = formed(24, 3);
    for node in &mut world.nodes {
        node.covers = false;
    }
    let default = world.latest().and_then(|config| config.bucket("default"));
    let before = BucketSettings::of(default.expect("the bucket exists"));
    let put = |settings: &BucketSettings| {
        AdminRequest::Bucket(BucketChange::Put {
            name: "default".into(),
            settings: settings.clone(),
            version: None,
        })
    };
    let fewer = BucketSettings {
        n: 2,
        ..before.clone()
    };
    assert!(world.ask(0, put(&fewer)).is_ok());
    assert!(is_joint(&world));
    let w = Quorum::Count(3);
    let reply = world.ask(0, put(&BucketSettings { w, ..before }));
    assert!(matches!(reply, Err(AdminError::Config(_))), "{reply:?}");
}

#[test]
fn stale_bucket_update_is_refused() {
    let mut world = formed(26, 3);
    let read = world.latest().expect("formed").clone();
    let put = |ttl_ms: Option<u64>, sloppy: bool| {
        let mut settings = BucketSettings::of(read.bucket("default").expect("the bucket exists"));
        (settings.ttl_ms, settings.sloppy) = (ttl_ms, sloppy);
        AdminRequest::Bucket(BucketChange::Put {
            name: "default".into(),
            settings,
            version: Some(read.version),
        })
    };
    assert!(world.ask(0, put(Some(1_000), false)).is_ok());
    let late = world.ask(1, put(None, true));
    assert!(matches!(late, Err(AdminError::Moved { .. })), "{late:?}");
}

#[test]
fn no_op_put_keeps_version_but_needs_majority() {
    let mut world = formed(23, 3);
    let latest = world.latest().expect("formed").clone();
    let settings = BucketSettings::of(latest.bucket("default").expect("the bucket exists"));
    let name = String::from("default");
    let put = AdminRequest::Bucket(BucketChange::Put {
        name,
        settings,
        version: None,
    });
    let (version, ring) = (latest.version, latest.ring_version);
    for node in 0..3 {
        let reply = world.ask(node, put.clone());
        assert_eq!(reply, Ok(AdminReply::Committed { version, ring }));
    }
    for other in 1..3 {
        let pair = (id(&world, 0), id(&world, other));
        world.cut.insert(pair);
        world.cut.insert((pair.1, pair.0));
    }
    assert!(matches!(world.ask(0, put), Err(AdminError::Unknown { .. })));
}
