//! What is to be done with a node that was added here, whatever happened to it or to the autoscaler: nothing
//! is remembered but what the engine and the ring know, so a restart goes on where it was. Pure.

use std::time::Duration;

/// What the ring says of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// It owns keys, or will, or gives them up right now.
    Member,
    /// The ring does not know it: not yet, or not any more.
    Stranger,
}

/// What the engine says of its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Container {
    Running,
    Stopped,
    Missing,
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chore {
    Nothing,
    /// A member must run: it has data.
    Start,
    /// It is no member: container and volumes go.
    Remove,
}

/// How long a node may run that is no member: to be taken in, or to publish, after it has left, the changes that
/// only it would tell of. It gives that up by itself after 10 minutes.
pub(crate) const STRANGER_MAX: Duration = Duration::from_secs(15 * 60);

/// `alone` is the time for which it is known to be no member.
pub(crate) fn chore(place: Place, container: Container, alone: Duration) -> Chore {
    use Container::{Missing, Running, Stopped};
    match (place, container) {
        (Place::Member, Running) => Chore::Nothing,
        (Place::Member, Stopped | Missing) => Chore::Start,
        (Place::Stranger, Running) if alone < STRANGER_MAX => Chore::Nothing,
        // A node that has left the ring ends by itself; one that fails is started again by the engine.
        (Place::Stranger, _) => Chore::Remove,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_run_and_what_is_no_member_goes() {
        let (soon, late) = (Duration::from_secs(11 * 60), STRANGER_MAX);
        for alone in [soon, late] {
            use Container::{Missing, Running, Stopped};
            assert_eq!(chore(Place::Member, Running, alone), Chore::Nothing);
            assert_eq!(chore(Place::Member, Stopped, alone), Chore::Start);
            assert_eq!(chore(Place::Member, Missing, alone), Chore::Start);
            assert_eq!(chore(Place::Stranger, Stopped, alone), Chore::Remove);
            assert_eq!(chore(Place::Stranger, Missing, alone), Chore::Remove);
        }
        let running = |alone| chore(Place::Stranger, Container::Running, alone);
        assert_eq!(running(soon), Chore::Nothing);
        assert_eq!(running(late), Chore::Remove);
    }
}
