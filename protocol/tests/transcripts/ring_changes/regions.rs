//! Adding, cutting off and removing a region.

use torc_protocol::cluster_admin::RecoveryRequest;
use torc_ring::{Bucket, ClusterVersion, ConfigError, ConflictMode, Feature};

use super::*;

fn join(world: &mut World, region: &str) -> usize {
    let node = world.add(Flags::Join(vec![0]), 0);
    region.clone_into(&mut world.nodes[node].region);
    node
}

#[track_caller]
fn settle(world: &mut World) {
    assert!(
        world.run_till(30 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

fn bucket(world: &World) -> Bucket {
    world.latest().unwrap().bucket("default").unwrap().clone()
}

fn put(name: &str, settings: BucketSettings) -> AdminRequest {
    AdminRequest::Bucket(BucketChange::Put {
        name: name.into(),
        settings,
        version: None,
    })
}

fn spread(replicas: &str) -> AdminRequest {
    commit(vec![RingChange::Regions {
        bucket: "default".into(),
        replicas: replicas.parse().unwrap(),
        r: None,
        w: None,
    }])
}

/// Three unnamed nodes, to which three in `us` were added.
fn two_regions(seed: u64) -> World {
    let mut world = formed(seed, 3);
    for _ in 0..3 {
        join(&mut world, "us");
    }
    settle(&mut world);
    world.ask(0, spread("default=3,us=3")).unwrap();
    settle(&mut world);
    world
}

#[test]
fn round_trips_within_a_region_count_only_while_most_are_long() {
    let mut world = formed(1, 3);
    world.wan_delay = 250 * MS;
    for (slow, expected) in [
        (0, [0, 0, 0]),
        (1, [2, 0, 0]),
        (3, [2, 2, 2]),
        (0, [0, 0, 0]),
    ] {
        for (at, node) in world.nodes.iter_mut().enumerate() {
            node.has_slow_link = at < slow;
        }
        world.run(5 * SECOND);
        let reported = [0, 1, 2].map(|at| world.nodes[at].round_trips.len());
        assert_eq!(reported, expected, "{slow} slow links");
    }
}

#[test]
fn region_is_added_and_removed_in_two_steps_each() {
    let mut world = two_regions(1);
    let spanning = bucket(&world);
    assert_eq!(
        (spanning.n, spanning.r, spanning.w),
        (6, Quorum::LOCAL, Quorum::LOCAL)
    );
    world.run(3 * SECOND);
    let measured: Vec<NodeId> = world.nodes[0].round_trips.iter().map(|it| it.0).collect();
    assert_eq!(measured, [3, 4, 5].map(|node| id(&world, node)));

    let leaves = commit((0..3).map(|node| leave(&world, node)).collect());
    let refused = world.ask(3, leaves.clone());
    assert!(
        matches!(
            refused,
            Err(AdminError::Stage(StageError::RegionInUse { .. }))
        ),
        "{refused:?}"
    );
    world.ask(3, spread("us=3")).unwrap();
    settle(&mut world);
    world.ask(3, leaves).unwrap();
    settle(&mut world);
    assert_eq!(world.latest().unwrap().regions(), ["us"]);
    assert_eq!(world.latest().unwrap().first_region, "us");

    let unnamed = world.add(Flags::Join(vec![3]), 0);
    world.run(5 * SECOND);
    let regions = "us".into();
    assert_eq!(
        world.nodes[unnamed].refused,
        Some(JoinRefusal::RegionRequired { regions })
    );
}

#[test]
fn unsuitable_replicas_are_refused() {
    let mut world = two_regions(2);
    let spanning = BucketSettings::of(&bucket(&world));
    let with = |replicas: &str| BucketSettings {
        replicas: replicas.parse().unwrap(),
        ..spanning.clone()
    };
    let linearizable = BucketSettings {
        conflict: ConflictMode::Linearizable,
        ..spanning.clone()
    };
    for (request, message) in [
        (
            put("new", with("ap=1")),
            "region `ap` has no members; the regions are: default, us",
        ),
        (
            put("new", with("us=4")),
            "region `us` has too few nodes (3) for 4 replicas",
        ),
        (
            put("default", with("us=4")),
            "region `us` has too few nodes (3) for 4 replicas",
        ),
        (
            put(
                "default",
                BucketSettings {
                    n: 4,
                    ..spanning.clone()
                },
            ),
            "spans regions",
        ),
        (
            put(
                "default",
                BucketSettings {
                    sloppy: true,
                    ..with("us=3")
                },
            ),
            "moves data",
        ),
        (
            put("new", linearizable),
            &ConfigError::LocalLinearizable.to_string(),
        ),
    ] {
        let error = world.ask(0, request).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    world.ask(0, put("new", with("us=2"))).unwrap();
    assert_eq!(world.latest().unwrap().bucket("new").unwrap().n, 2);
}

#[test]
fn region_waits_for_the_cluster_version() {
    let mut world = World::new(3, Weather::CALM);
    world.bootstrap_version = Feature::ChangeStream.version();
    world.add(Flags::Bootstrap, 0);
    let early = join(&mut world, "us");
    world.run(5 * SECOND);
    assert_eq!(
        world.nodes[early].refused,
        Some(JoinRefusal::RegionsNotFinalized)
    );
}

#[test]
fn replacement_must_be_in_the_same_region() {
    let mut world = two_regions(4);
    world.crash(5);
    world.run(6 * SECOND);
    let node = world.add(Flags::Join(vec![0]), 0);
    world.nodes[node].replaces = Some("node-5".into());
    world.run(5 * SECOND);
    assert!(matches!(
        world.nodes[node].refused,
        Some(JoinRefusal::OtherRegion { .. })
    ));
}

#[test]
fn node_restarts_while_its_region_is_cut_off() {
    let mut world = two_regions(5);
    for (one, other) in (0..3).flat_map(|one| (3..6).map(move |other| (one, other))) {
        let (one, other) = (id(&world, one), id(&world, other));
        world.cut.extend([(one, other), (other, one)]);
    }
    world.crash(4);
    world.run(600 * SECOND);
    world.start(4);
    assert!(
        world.run_till(5 * SECOND, |w| w.nodes[4].serves),
        "{}",
        world.account()
    );
    world.run(20 * SECOND);
    assert!(world.nodes.iter().all(|node| node.serves && node.trusted));
}

#[test]
fn forced_recovery_drops_the_lost_region() {
    let mut world = two_regions(6);
    let plain = BucketSettings::of(&Bucket::new(bucket(&world).id, "plain"));
    world.ask(0, put("plain", plain)).unwrap();
    settle(&mut world);
    (0..3).for_each(|node| world.crash(node));
    world.run(6 * SECOND);
    let keep = (3..6).map(|node| id(&world, node));
    let request = RecoveryRequest {
        keep: keep.clone().collect(),
        supported: keep.map(|node| (node, ClusterVersion::LATEST)).collect(),
        commit: world.latest().map(|config| config.version),
        bump_revision: 0,
    };
    world.ask(3, AdminRequest::Recover(request)).unwrap();
    let done = |w: &World| !is_joint(w) && w.members() == [3, 4, 5];
    assert!(world.run_till(20 * SECOND, done), "{}", world.account());
    for bucket in &world.latest().unwrap().buckets {
        assert_eq!(bucket.replicas.to_string(), "us=3", "{}", bucket.name);
    }
}

#[test]
fn rival_proposers_in_distant_regions_reach_a_decision() {
    for seed in 0..5 {
        let mut world = two_regions(seed);
        world.wan_delay = 150 * MS;
        world.run(20 * SECOND);
        let before = ring(&world);
        let next = std::sync::Arc::new(world.latest().unwrap().reissued());
        for node in 0..6 {
            world.input(node, ClusterInput::Propose(next.clone()));
            world.run(100 * MS);
        }
        assert!(
            world.run_till(3 * SECOND, |w| ring(w) > before),
            "seed {seed}: {}",
            world.account()
        );
    }
}

#[test]
fn joiner_does_not_wait_long_for_a_region_that_is_cut_off() {
    for hears_them in [false, true] {
        let mut world = two_regions(7);
        let joiner = join(&mut world, torc_ring::DEFAULT_REGION);
        let own = id(&world, joiner);
        let until = world.now + 10 * SECOND;
        // The steps are shorter than any message's delay.
        while world.latest().unwrap().member(own).is_none() {
            assert!(world.now < until, "{}", world.account());
            world.run(MS / 20);
        }
        for remote in [3, 4, 5].map(|node| id(&world, node)) {
            world.cut.insert((own, remote));
            if !hears_them {
                world.cut.insert((remote, own));
            }
        }
        let serves = |world: &World| world.nodes[joiner].serves;
        assert!(!world.run_till(800 * MS, serves), "they may only be far");
        assert!(world.run_till(500 * MS, serves), "{}", world.account());
    }
}
