//! I6: each version has one config, no version is skipped, and a vote is durable before it is sent. Also I7 for
//! ballots.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_protocol::agree::{Acceptor, Ballot};
use torc_ring::{Config, ConfigVersion, NodeId};

use super::{Invariant, Violation};

/// The decided configs of one cluster, and the node and life that used each ballot.
#[derive(Clone, Debug, Default)]
pub struct Agreed {
    decided: BTreeMap<ConfigVersion, Arc<Config>>,
    ballots: BTreeMap<Ballot, (NodeId, u32)>,
}

impl Agreed {
    /// Records that a node reports this config as decided.
    ///
    /// # Errors
    /// When another config was decided under that version.
    pub fn decided(&mut self, config: Config) -> Result<(), Violation> {
        let version = config.version;
        match self.decided.get(&version) {
            None => {
                self.decided.insert(version, Arc::new(config));
                Ok(())
            }
            Some(known) if **known == config => Ok(()),
            Some(_) => Err(Violation::new(
                Invariant::Agreed,
                format!("two configs are decided as version {}", version.0),
            )),
        }
    }

    /// Forgets the configs after `version`, which were destroyed with all nodes that knew them.
    pub fn forget_after(&mut self, version: ConfigVersion) {
        self.decided.retain(|&known, _| known <= version);
    }

    /// Returns the config decided under that version.
    #[must_use]
    pub fn at(&self, version: u64) -> Option<&Arc<Config>> {
        self.decided.get(&ConfigVersion(version))
    }

    /// Returns the newest decided config.
    #[must_use]
    pub fn latest(&self) -> Option<&Arc<Config>> {
        self.decided.values().next_back()
    }

    /// Returns whether the node was ever a member. A node that leaves the ring never returns under the same ID.
    #[must_use]
    pub fn was_member(&self, node: NodeId) -> bool {
        self.decided.values().any(|config| config.is_current(node))
    }

    /// Checks that a node applies `version` in sequence. `stored` is the last applied version on its disk, and `before`
    /// the previous one in this life.
    ///
    /// # Errors
    /// When a version is skipped.
    pub fn applied(
        node: NodeId,
        stored: u64,
        before: Option<ConfigVersion>,
        version: ConfigVersion,
    ) -> Result<(), Violation> {
        let expected = before.map_or(stored, |last| last.0 + 1);
        // A node that has never applied a config starts at the version at which it joined.
        if version.0 == expected || (before.is_none() && stored == 0) {
            return Ok(());
        }
        let what = format!("{node} applies version {} after {expected}", version.0);
        Err(Violation::new(Invariant::Agreed, what))
    }

    /// Records that the node and life in `of` begin a round with `ballot`.
    ///
    /// # Errors
    /// When another life, or another node, has used the ballot.
    pub fn prepares(&mut self, ballot: Ballot, of: (NodeId, u32)) -> Result<(), Violation> {
        let known = *self.ballots.entry(ballot).or_insert(of);
        if known == of {
            return Ok(());
        }
        let what = format!(
            "ballot {ballot:?} is used by {} life {} and by {} life {}",
            known.0, known.1, of.0, of.1
        );
        Err(Violation::new(Invariant::Mint, what))
    }

    /// Checks a node's reply that it has promised or accepted `ballot`. `stored` is the acceptor state on its disk for
    /// this instance.
    ///
    /// # Errors
    /// When a crash at this point would lose the vote.
    pub fn votes(
        node: NodeId,
        stored: Option<&Acceptor>,
        ballot: Ballot,
        accepts: bool,
    ) -> Result<(), Violation> {
        let is_durable = stored.is_some_and(|acceptor| {
            let below = Ballot {
                node: NodeId(ballot.node.0.saturating_sub(1)),
                ..ballot
            };
            let is_value_durable = acceptor
                .accepted()
                .is_some_and(|(accepted, _)| *accepted >= ballot);
            acceptor.clone().prepare(below).is_err() && (is_value_durable || !accepts)
        });
        if is_durable {
            return Ok(());
        }
        let what = format!("{node} votes in {ballot:?} before the vote is durable");
        Err(Violation::new(Invariant::Agreed, what))
    }

    /// Checks a proposal of `version` by a node whose newest decided version on disk is `decided`.
    ///
    /// # Errors
    /// When the node does not know the previous version to be decided.
    pub fn proposes(
        node: NodeId,
        decided: ConfigVersion,
        version: ConfigVersion,
    ) -> Result<(), Violation> {
        if version.0 <= decided.0 + 1 {
            return Ok(());
        }
        let what = format!(
            "{node} proposes version {} on a version that it does not know to be decided",
            version.0
        );
        Err(Violation::new(Invariant::Agreed, what))
    }

    /// Checks a node that votes or proposes. `serving` is whether its start check has passed.
    ///
    /// # Errors
    /// When the start check has not passed.
    pub fn takes_part(node: NodeId, serving: bool) -> Result<(), Violation> {
        if serving {
            return Ok(());
        }
        let what = format!("{node} takes part in a vote before its start check has passed");
        Err(Violation::new(Invariant::Agreed, what))
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_ring::config::{Secret, WEIGHT_DEFAULT};
    use torc_ring::{ClusterId, Member};

    use super::*;

    fn config(version: u64, weight: u32) -> Config {
        let member = Member {
            id: NodeId(1),
            name: "a".into(),
            zone: String::new(),
            weight,
            peer: "a:1".into(),
            http: "a:2".into(),
            region: torc_ring::DEFAULT_REGION.into(),
        };
        let mut config = Config::bootstrap(ClusterId(1), (1, Secret([0; 32])), 2, member);
        config.version = ConfigVersion(version);
        config
    }

    fn ballot(at: u64) -> Ballot {
        Ballot {
            hlc: Hlc(at),
            node: NodeId(1),
        }
    }

    #[test]
    fn two_values_of_one_version_are_found() {
        let mut agreed = Agreed::default();
        assert!(agreed.decided(config(1, WEIGHT_DEFAULT)).is_ok());
        assert!(agreed.decided(config(1, WEIGHT_DEFAULT)).is_ok());
        assert!(agreed.decided(config(2, 7)).is_ok());
        assert!(agreed.decided(config(1, 7)).is_err());
    }

    #[test]
    fn a_skipped_version_is_found() {
        let at = ConfigVersion;
        let check = |stored, before, version| Agreed::applied(NodeId(1), stored, before, version);
        assert!(check(0, None, at(9)).is_ok(), "a joiner begins anywhere");
        assert!(check(3, None, at(3)).is_ok(), "after a restart");
        assert!(check(3, Some(at(3)), at(4)).is_ok());
        assert!(check(3, None, at(4)).is_err());
        assert!(check(3, Some(at(3)), at(5)).is_err());
    }

    #[test]
    fn a_ballot_of_two_lives_is_found() {
        let mut agreed = Agreed::default();
        assert!(agreed.prepares(ballot(5), (NodeId(1), 1)).is_ok());
        assert!(agreed.prepares(ballot(5), (NodeId(1), 1)).is_ok());
        assert!(agreed.prepares(ballot(5), (NodeId(1), 2)).is_err());
    }

    #[test]
    fn a_vote_that_a_crash_would_undo_is_found() {
        let mut acceptor = Acceptor::default();
        assert!(Agreed::votes(NodeId(1), None, ballot(5), false).is_err());
        let _ = acceptor.prepare(ballot(5));
        assert!(Agreed::votes(NodeId(1), Some(&acceptor), ballot(5), false).is_ok());
        assert!(Agreed::votes(NodeId(1), Some(&acceptor), ballot(6), false).is_err());
        assert!(
            Agreed::votes(NodeId(1), Some(&acceptor), ballot(5), true).is_err(),
            "promised, but not accepted"
        );
        let _ = acceptor.accept(ballot(5), Arc::new(config(1, 1)));
        assert!(Agreed::votes(NodeId(1), Some(&acceptor), ballot(5), true).is_ok());
        assert!(Agreed::takes_part(NodeId(1), false).is_err());
    }

    #[test]
    fn a_proposal_on_an_undecided_version_is_found() {
        let check = |decided, version| {
            Agreed::proposes(NodeId(1), ConfigVersion(decided), ConfigVersion(version))
        };
        assert!(check(4, 5).is_ok());
        assert!(check(4, 6).is_err());
    }
}
