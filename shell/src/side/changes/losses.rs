//! Detects the members that may have lost change feed entries which no other replica kept.

use std::collections::BTreeSet;

use torc_ring::{Config, NodeId};

/// Returns the names of the members that lost their data between two configs. `dead` lists those that were dead under
/// the first one.
///
/// A member that is decommissioned publishes its entries before it exits. It counts too if its whole departure lies
/// between the two configs, because it then looks like a removal.
pub(super) fn between(before: &Config, dead: &[NodeId], after: &Config) -> BTreeSet<String> {
    let was_leaving = |id: &NodeId| {
        let target = before.target.as_ref();
        target.is_some_and(|target| target.iter().all(|member| member.id != *id))
            && !before.abandoned.contains(id)
            && !dead.contains(id)
    };
    let has_lost = |id: &NodeId| {
        let recovers = after.recovering.contains(id) && !before.recovering.contains(id);
        recovers || (!after.is_current(*id) && !was_leaving(id))
    };
    let lost = before.current.iter().filter(|it| has_lost(&it.id));
    lost.map(|member| member.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_and_recovery_are_losses_but_decommissioning_is_not() {
        let before = crate::service::fake::config(3);
        let (last, rest) = before.current.split_last().expect("members");
        let lost = BTreeSet::from([last.name.clone()]);
        let after = before.with_members(rest.to_vec());
        assert_eq!(between(&before, &[], &after), lost);

        let mut joint = before.clone();
        joint.target = Some(rest.to_vec());
        assert!(between(&joint, &[], &after).is_empty());
        assert_eq!(between(&joint, &[last.id], &after), lost);
        joint.abandoned = vec![last.id];
        assert_eq!(between(&joint, &[], &after), lost);

        let mut recovering = before.clone();
        recovering.recovering = vec![last.id];
        assert_eq!(between(&before, &[], &recovering), lost);
        assert!(between(&recovering, &[], &recovering).is_empty());
    }
}
