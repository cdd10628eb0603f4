//! A member that has missed configs: it accepts no change from a revoked token, and catches up before it serves.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::cluster_admin::RecoveryRequest;
use torc_ring::auth::{AccessError, ApiToken, Auth, Credential, SecretHash};
use torc_ring::{Bucket, BucketId, ClusterVersion, Config};

use super::*;

const ROOT: SecretHash = SecretHash([1; 32]);
const OLD: SecretHash = SecretHash([2; 32]);

fn edit_tokens(config: &Config, edit: impl FnOnce(&mut Auth)) -> AdminRequest {
    let mut extensions = Box::new(config.extensions.clone());
    edit(&mut extensions.auth);
    AdminRequest::SetExtensions {
        version: config.version,
        extensions,
    }
}

fn by(secret: SecretHash, request: AdminRequest) -> AdminRequest {
    request.by(Some(Credential {
        secret: Some(secret),
        required: false,
    }))
}

fn create_bucket(name: &str) -> AdminRequest {
    AdminRequest::Bucket(BucketChange::Put {
        name: name.to_owned(),
        settings: BucketSettings::of(&Bucket::new(BucketId(0), name)),
        version: None,
    })
}

/// Returns a cluster whose third member has missed the revocation of the admin token `OLD`.
fn with_a_missed_revocation() -> World {
    let mut world = formed(1, 3);
    let secure = edit_tokens(world.latest().unwrap(), |auth| {
        *auth = Auth::bootstrap(ROOT);
        auth.create(ApiToken::admin("old".into(), OLD)).unwrap();
    });
    world.ask(0, secure).unwrap();
    world.run(SECOND);
    world.cut = (0..2).map(|at| (id(&world, at), id(&world, 2))).collect();
    let revoke = edit_tokens(world.latest().unwrap(), |auth| {
        auth.revoke("old", 0).unwrap();
    });
    world.ask(0, by(ROOT, revoke)).unwrap();
    world
}

#[test]
fn a_revoked_token_changes_nothing_through_a_member_that_missed_the_revocation() {
    let requests: [fn(&World, &Config) -> AdminRequest; 7] = [
        |_, config| edit_tokens(config, |auth| auth.set_enabled(false, 0).unwrap()),
        |_, _| create_bucket("new"),
        |_, _| {
            let name = "default".into();
            AdminRequest::Bucket(BucketChange::Delete { name })
        },
        |world, _| commit(vec![leave(world, 0)]),
        |_, _| AdminRequest::Abort,
        |world, _| {
            let nodes = world.nodes.iter();
            let supported = nodes.map(|it| (it.id, ClusterVersion::LATEST)).collect();
            AdminRequest::Finalize { supported }
        },
        |world, config| {
            AdminRequest::Recover(RecoveryRequest {
                keep: BTreeSet::from([id(world, 2)]),
                supported: BTreeMap::new(),
                commit: Some(config.version),
                bump_revision: 0,
            })
        },
    ];
    for request in requests {
        let mut world = with_a_missed_revocation();
        let revoked = world.latest().unwrap().clone();
        let machine = world.nodes[2].machine.as_ref().unwrap();
        let stale = machine.latest().unwrap().clone();
        assert!(stale.version < revoked.version);
        world.cut.clear();

        let first = by(OLD, request(&world, &stale));
        assert!(world.ask(2, first.clone()).is_err(), "{first:?}");
        world.run(2 * SECOND);
        let retry = by(OLD, request(&world, &revoked));
        assert_eq!(world.ask(2, retry), Err(AccessError::UnknownToken.into()));
        assert_eq!(world.latest(), Some(&revoked));
        world.ask(2, by(ROOT, create_bucket("new"))).unwrap();
    }
}

/// Returns a cluster whose third member is down and has missed many configs, the last with a new ring version.
fn with_a_member_far_behind() -> World {
    let mut world = formed(2, 3);
    world.crash(2);
    for number in 0..100 {
        world.ask(0, create_bucket(&format!("b{number}"))).unwrap();
    }
    let name = "default".into();
    let delete = AdminRequest::Bucket(BucketChange::Delete { name });
    world.ask(0, delete).unwrap();
    world
}

#[test]
fn restarted_member_catches_up_before_serving() {
    let mut world = with_a_member_far_behind();
    world.start(2);
    assert!(world.run_till(10 * SECOND, |world| world.nodes[2].serves));
    assert_eq!(world.nodes[2].served.last(), Some(&ring(&world)));
}

#[test]
fn catch_up_does_not_wait_for_dead_peers() {
    let mut world = with_a_member_far_behind();
    let restarted = world.now;
    let known = world.history(2).len();
    world.start(2);
    while world.history(2).len() < known + 10 {
        assert!(world.now < restarted + SECOND, "it fetches configs");
        world.run(MS);
    }
    world.crash(0);
    world.crash(1);
    world.run(SECOND);
    assert!(!world.nodes[2].serves);
    assert!(world.run_till(15 * SECOND, |world| world.nodes[2].serves));
    assert!(world.nodes[2].served.last() < Some(&ring(&world)));
}
