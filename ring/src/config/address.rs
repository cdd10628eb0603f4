//! Address changes. Placement does not depend on addresses, so they move no data.

use crate::config::version::Feature;
use crate::config::{Config, ConfigVersion, Member};

impl Config {
    /// Returns the next config, in which `moved` has its new addresses. Returns `None` when it is not a
    /// member, the addresses are already recorded, or the cluster version does not allow the change.
    #[must_use]
    pub fn with_addresses(&self, moved: &Member) -> Option<Self> {
        let recorded = self.member(moved.id)?;
        let unchanged = recorded.peer == moved.peer && recorded.http == moved.http;
        if unchanged || !self.supports(Feature::MembershipRepair) {
            return None;
        }
        let mut next = self.clone();
        next.version = ConfigVersion(self.version.0 + 1);
        let members = next
            .current
            .iter_mut()
            .chain(next.target.iter_mut().flatten());
        for member in members.filter(|member| member.id == moved.id) {
            member.peer.clone_from(&moved.peer);
            member.http.clone_from(&moved.http);
        }
        Some(next)
    }
}

pub(crate) fn is_address_change(decided: &Config, next: &Config) -> bool {
    let changed = next.all_members().find_map(|m| decided.with_addresses(m));
    changed.as_ref() == Some(next)
}
