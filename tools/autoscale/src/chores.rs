//! Decides how to reconcile a node that the autoscaler added, whatever happened to either of them. The decision is a
//! pure function of what the engine and the ring report, so a restarted autoscaler continues where it stopped.

use std::time::Duration;

/// A node's membership in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    /// It holds data, is joining, or is leaving.
    Member,
    /// It has not joined yet, or has left.
    NonMember,
}

/// The state of a node's container, according to the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Container {
    Running,
    Stopped,
    Missing,
}

/// The action that reconciles a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chore {
    Nothing,
    /// Start the container: a member holds data, so it must run.
    Start,
    /// Remove the container and volumes of a node that is not a member.
    Remove,
}

/// How long a node may run without being a member: to join or, after leaving, to publish the changes that only it has.
/// It stops trying to publish them after 10 minutes.
pub(crate) const NON_MEMBER_MAX: Duration = Duration::from_secs(15 * 60);

/// Returns the action for a node. `outside_for` is how long it is known not to have been a member.
pub(crate) fn chore(membership: Membership, container: Container, outside_for: Duration) -> Chore {
    use Container::{Missing, Running, Stopped};
    match (membership, container) {
        (Membership::Member, Running) => Chore::Nothing,
        (Membership::Member, Stopped | Missing) => Chore::Start,
        (Membership::NonMember, Running) if outside_for < NON_MEMBER_MAX => Chore::Nothing,
        // A node that has left the ring exits by itself, and the engine restarts one that fails.
        (Membership::NonMember, _) => Chore::Remove,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_started_and_non_members_removed() {
        let (soon, late) = (Duration::from_secs(11 * 60), NON_MEMBER_MAX);
        for outside_for in [soon, late] {
            use Container::{Missing, Running, Stopped};
            assert_eq!(
                chore(Membership::Member, Running, outside_for),
                Chore::Nothing
            );
            assert_eq!(
                chore(Membership::Member, Stopped, outside_for),
                Chore::Start
            );
            assert_eq!(
                chore(Membership::Member, Missing, outside_for),
                Chore::Start
            );
            assert_eq!(
                chore(Membership::NonMember, Stopped, outside_for),
                Chore::Remove
            );
            assert_eq!(
                chore(Membership::NonMember, Missing, outside_for),
                Chore::Remove
            );
        }
        let running = |outside_for| chore(Membership::NonMember, Container::Running, outside_for);
        assert_eq!(running(soon), Chore::Nothing);
        assert_eq!(running(late), Chore::Remove);
    }
}
