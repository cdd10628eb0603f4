//! The causes that justify a gap in the change stream. They follow from the decided configs alone, not from the log
//! history that cursors consult.

use std::collections::BTreeSet;

use torc_ring::{BucketId, Config, ConflictMode, Feature, Member, NodeId, Quorum, Replicas};

/// The reason why a consumer may have missed a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A log that it depends on was trimmed past its cursor.
    Trimmed,
    /// Too many of those logs are gone.
    Lost,
}

/// What has happened since a consumer took its first cursor.
pub struct History<'a> {
    /// The configs, oldest first.
    pub configs: Vec<&'a Config>,
    /// The bucket.
    pub bucket: BucketId,
    /// The region of the nodes that the consumer uses.
    pub region: &'a str,
    /// The members that its cursor has had no position for.
    pub unreached: &'a BTreeSet<NodeId>,
    /// Whether a member's log was trimmed past the cursor.
    pub is_trimmed: &'a dyn Fn(NodeId) -> bool,
}

/// A region, or `None` for all.
type Scope = Option<String>;

impl History<'_> {
    /// Returns the cause, if there is one.
    #[must_use]
    pub fn cause(&self) -> Option<Cause> {
        let mut scopes = self.scopes();
        if !self.configs[0].supports(Feature::LogHistory) {
            if self.exceeds_counts() {
                return Some(Cause::Lost);
            }
            // Such a cursor does not tell which regions it has read.
            let members = self.configs.iter().flat_map(|it| it.all_members());
            scopes.extend(
                members
                    .map(|it| Some(it.region.clone()))
                    .filter(|it| !self.members(it).is_empty()),
            );
        }
        let is_trimmed = |scope| self.members(scope).into_iter().any(self.is_trimmed);
        if scopes.iter().any(is_trimmed) {
            return Some(Cause::Trimmed);
        }
        let mut configs = self.configs.iter();
        let is_reset = configs.any(|it| it.change_log(self.bucket).is_none());
        (is_reset || scopes.iter().any(|it| self.has_lost(it))).then_some(Cause::Lost)
    }

    /// Applies the stricter rule of 0.3.0, whose cursors only count: no replica count may fall, and fewer members than a
    /// majority of the smallest region may be lost or begin to leave.
    fn exceeds_counts(&self) -> bool {
        let (mut lost, mut smallest) = (self.unreached.len(), u8::MAX);
        for config in &self.configs {
            let [current, target] = self.placed(config);
            if current.iter().any(|(region, n)| target.get(region) < n) {
                return true;
            }
            smallest = current
                .iter()
                .chain(target.iter())
                .fold(smallest, |least, (_, n)| least.min(n));
            lost += config.departing().count() + config.abandoned.len() + config.recovering.len();
        }
        lost > usize::from(smallest) / 2
    }

    fn placed(&self, config: &Config) -> [Replicas; 2] {
        let bucket = config.bucket_by_id(self.bucket).expect("the bucket stays");
        config.placed(bucket).into()
    }

    /// Returns the sets of replicas whose majority the consumer may have read.
    fn scopes(&self) -> BTreeSet<Scope> {
        let mut scopes = BTreeSet::new();
        let began_in_one = self.placed(self.configs[0])[0].len() == 1;
        for config in &self.configs {
            let bucket = config.bucket_by_id(self.bucket).expect("the bucket stays");
            for replicas in self.placed(config) {
                let is_local = bucket.r == Quorum::LOCAL && replicas.get(self.region) > 0;
                let regions: Vec<_> = replicas.iter().map(|(it, _)| it.to_owned()).collect();
                match &regions[..] {
                    _ if bucket.conflict == ConflictMode::Linearizable => scopes.extend([None]),
                    [only] => scopes.extend([Some(only.clone())]),
                    _ if is_local => {
                        scopes.insert(Some(self.region.to_owned()));
                        // A first scan keeps its quorum.
                        scopes.extend(began_in_one.then_some(None));
                    }
                    _ => scopes.extend([None]),
                }
            }
        }
        scopes
    }

    fn holds(&self, config: &Config, scope: &Scope, member: &Member) -> bool {
        let placed = self.placed(config);
        placed.iter().any(|it| it.get(&member.region) > 0)
            && scope.as_ref().is_none_or(|it| *it == member.region)
    }

    fn members(&self, scope: &Scope) -> BTreeSet<NodeId> {
        let mut members = BTreeSet::new();
        for config in &self.configs {
            let inside = config.all_members();
            let inside = inside.filter(|it| self.holds(config, scope, it));
            members.extend(inside.map(|it| it.id));
        }
        members
    }

    /// Returns whether the logs that are left of a scope can all belong to a minority that some read left out.
    fn has_lost(&self, scope: &Scope) -> bool {
        let count = |it: &Replicas| scope.as_ref().map_or(it.total(), |region| it.get(region));
        let counts = self.configs.iter().map(|it| count(&self.placed(it)[0]));
        let counts: Vec<_> = counts.map(usize::from).collect();
        let minority = counts.iter().max().map_or(0, |n| n.saturating_sub(1) / 2);
        let mut lost = BTreeSet::new();
        for (before, after) in self.configs.iter().zip(&self.configs[1..]) {
            let stays = |it: &Member| {
                after.member(it.id).is_some()
                    && self.holds(after, scope, it)
                    && !after.abandoned.contains(&it.id)
                    // A member that is recovering may report another loss, which looks like any new ring version.
                    && !(after.recovers(it.id) && after.ring_version > before.ring_version)
            };
            let inside = before.all_members();
            let inside = inside.filter(|it| self.holds(before, scope, it));
            lost.extend(inside.filter(|it| !stays(it)).map(|it| it.id));
        }
        let skipped = self.members(scope).intersection(self.unreached).count();
        let fewest = counts.iter().min().copied().unwrap_or(0);
        minority + skipped + lost.len() >= fewest
    }
}
