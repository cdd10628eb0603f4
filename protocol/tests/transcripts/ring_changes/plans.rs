//! Plans, commits, and the status and errors that operators see.

use super::*;

#[test]
fn plan_is_read_only_and_stale_commit_fails() {
    let mut world = formed(7, 3);
    let before = world.latest().expect("formed").version;
    let changes = vec![leave(&world, 2)];
    let planned = world.ask(0, AdminRequest::Plan(changes.clone()));
    let Ok(AdminReply::Planned { present, joint }) = planned else {
        panic!("{planned:?}");
    };
    assert_eq!(present.version, before);
    assert_eq!(joint.target.map(|target| target.len()), Some(2));
    world.run(SECOND);
    assert_eq!(world.latest().expect("formed").version, before);
    let version = Some(ConfigVersion(before.0 - 1));
    let old = world.ask(0, AdminRequest::Commit { changes, version });
    let (planned, now) = (ConfigVersion(before.0 - 1), before);
    assert_eq!(old, Err(AdminError::Moved { planned, now }));
}

#[test]
fn commit_replies_once_a_majority_stored_it() {
    let mut world = formed(8, 5);
    let change = leave(&world, 4);
    let answer = world.ask(0, commit(vec![change]));
    let Ok(AdminReply::Committed { version, .. }) = answer else {
        panic!("{answer:?}");
    };
    let knows = |index: &usize| {
        let machine = world.nodes[*index].machine.as_ref();
        machine
            .and_then(|m| m.latest())
            .is_some_and(|c| c.version >= version)
    };
    assert!((0..5).filter(knows).count() >= 3);
}

#[test]
fn commit_without_majority_has_unknown_outcome() {
    let mut world = formed(9, 3);
    let change = leave(&world, 2);
    world.crash(1);
    world.crash(2);
    let answer = world.ask(0, commit(vec![change]));
    assert!(
        matches!(answer, Err(AdminError::Unknown { .. })),
        "{answer:?}"
    );
    world.start(1);
    world.start(2);
    let left = |w: &World| w.members() == [0, 1] && w.is_formed();
    assert!(
        world.run_till(40 * SECOND, left),
        "the commit takes effect later: {}",
        world.account()
    );
}

#[test]
fn second_change_is_refused_with_the_status() {
    let mut world = formed(10, 4);
    world.nodes[1].covers = false;
    let (first, second) = (leave(&world, 3), leave(&world, 2));
    assert!(world.ask(0, commit(vec![first])).is_ok());
    world.run(SECOND);
    let Err(AdminError::Busy(status)) = world.ask(2, commit(vec![second])) else {
        panic!("{}", world.account());
    };
    assert_eq!(status.phase, ChangePhase::Joint);
    let role = |index: usize| {
        let of =
            |node: &&torc_protocol::cluster_admin::NodeStatus| node.member.id == id(&world, index);
        status.nodes.iter().find(of).map(|node| node.role)
    };
    assert_eq!(role(3), Some(Role::Leaves));
    assert_eq!(role(0), Some(Role::Stays));
}

#[test]
fn only_one_of_two_concurrent_commits_wins() {
    let mut world = formed(11, 4);
    let (one, two) = (leave(&world, 3), leave(&world, 2));
    let (first, second) = (
        world.admin(0, commit(vec![one])),
        world.admin(1, commit(vec![two])),
    );
    let both = |w: &World| w.replies.contains_key(&first) && w.replies.contains_key(&second);
    assert!(world.run_till(15 * SECOND, both));
    let won = [first, second]
        .iter()
        .filter(|id| world.replies[id].is_ok())
        .count();
    assert_eq!(won, 1, "{:?}", world.replies);
    assert!(world.run_till(20 * SECOND, |w| w.is_formed() && w.members().len() == 3));
}

#[test]
fn any_node_reports_progress_of_all_nodes() {
    let mut world = formed(12, 3);
    world.nodes[1].covers = false;
    let late = world.add(Flags::Join(vec![0]), 0);
    assert!(world.run_till(5 * SECOND, is_joint));
    world.run(2 * SECOND);
    for index in [0, 1, 2, late] {
        let status = world.status(index);
        assert_eq!(status.phase, ChangePhase::Joint);
        let covered: Vec<bool> = status
            .nodes
            .iter()
            .map(|node| node.progress.is_some_and(|p| p.covered))
            .collect();
        assert_eq!(covered, [true, false, true, true], "as {index} sees it");
    }
}

#[test]
fn status_lists_only_joiners_that_still_wait() {
    let mut world = formed_unamendable(42, 3);
    world.cover_delay = 2 * SECOND;
    let late = world.add(Flags::Join(vec![0]), 0);
    let waiting = |world: &mut World| -> Vec<usize> {
        let waiting = world.status(0).waiting;
        let index = |id| world.nodes.iter().position(|node| node.id == id);
        waiting.iter().filter_map(|m| index(m.id)).collect()
    };
    assert!(world.run_till(5 * SECOND, is_joint));
    assert_eq!(waiting(&mut world), [0; 0], "already in the target ring");
    let later = world.add(Flags::Join(vec![0]), 0);
    world.run(500 * MS);
    assert_eq!(waiting(&mut world), [later]);
    let there = |w: &World| w.is_formed() && w.members().contains(&later);
    assert!(world.run_till(30 * SECOND, there), "{}", world.account());
    assert_eq!(waiting(&mut world), [0; 0], "{late} and {later} joined");

    // A joiner that is refused and then dies drops off the list after a timeout.
    let gone = world.add(Flags::Join(vec![0]), 0);
    world.nodes[gone].wrong_address = true;
    world.run(2 * SECOND);
    assert_eq!(waiting(&mut world), [gone]);
    world.crash(gone);
    world.run(40 * SECOND);
    assert_eq!(waiting(&mut world), [0; 0]);
}

#[test]
fn invalid_requests_return_specific_errors() {
    let mut world = formed(13, 3);
    assert_eq!(
        world.ask(0, AdminRequest::Abort),
        Err(AdminError::NothingToAbort)
    );
    let node = id(&world, 2);
    assert_eq!(
        world.ask(0, commit(vec![RingChange::Remove { node }])),
        Err(AdminError::Alive { node })
    );
    let everybody = (0..3).map(|index| leave(&world, index)).collect();
    assert_eq!(
        world.ask(0, commit(everybody)),
        Err(AdminError::Stage(StageError::NobodyLeft))
    );
    assert_eq!(
        world.ask(0, commit(vec![])),
        Err(AdminError::Stage(StageError::Nothing))
    );
}
