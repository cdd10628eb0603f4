//! Keeps the progress of a long audit across failures and restarts. `docs/internals/format.md` has the stored layout.
//!
//! Invariant: an audit resumes only while every voter from its start is still a member. Losing a checkpoint only
//! repeats work, so its writes are neither synced nor awaited.

use std::collections::HashMap;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use torc_protocol::store::{Batch, CommitId, StateKey, Sync, Write};
use torc_redis::upkeep::{Audit, Orphans, Stage};
use torc_ring::{BucketId, Config, Feature, NodeId};
use torc_storage::States;

use super::{Goal, Job, Keys};
use crate::logs::warn;
use crate::side::changes::COMMIT_INDEX;

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::service::keys::upkeep::checkpoint";
/// The time between two saves, and from the start of an audit to its first.
pub(super) const INTERVAL: Duration = Duration::from_secs(30);
/// By their stored numbers.
const STAGES: [Stage; 4] = [
    Stage::Survey,
    Stage::RepairKeys,
    Stage::RepairUploads,
    Stage::Delete,
];

/// An unfinished audit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub(super) goal: Goal,
    voters: Vec<NodeId>,
    pub(super) audit: Audit,
}

impl Checkpoint {
    pub(super) fn of(job: &Job, audit: Audit) -> Self {
        let config = &job.bucket.view.config;
        let voters = config.voters().map(|it| it.id);
        let voters = voters.filter(|id| !config.is_excluded(*id)).collect();
        let goal = job.goal;
        Self {
            goal,
            voters,
            audit,
        }
    }

    pub(super) fn is_valid(&self, config: &Config) -> bool {
        let is_member = |id: &NodeId| config.member(*id).is_some() && !config.is_excluded(*id);
        self.voters.iter().all(is_member)
    }

    fn encode(&self) -> Bytes {
        let put_bytes = |out: &mut Vec<u8>, bytes: &[u8]| {
            out.put_u32(bytes.len() as u32);
            out.put_slice(bytes);
        };
        let stage = STAGES.iter().position(|it| *it == self.audit.stage);
        let mut out = vec![
            u8::from(self.goal == Goal::FindDamage),
            stage.expect("all stages are listed") as u8,
            u8::from(self.audit.has_more),
        ];
        out.put_u32(self.voters.len() as u32);
        for voter in &self.voters {
            out.put_u64(voter.0);
        }
        put_bytes(&mut out, self.audit.position.as_deref().unwrap_or_default());
        for (generation, key) in &self.audit.orphans {
            out.put_u128(*generation);
            put_bytes(&mut out, key);
        }
        out.into()
    }

    fn decode(mut bytes: Bytes) -> Option<Self> {
        let get_bytes = |bytes: &mut Bytes| {
            let len = bytes.try_get_u32().ok()? as usize;
            (len <= bytes.len()).then(|| bytes.split_to(len))
        };
        let goal = *[Goal::Collect, Goal::FindDamage].get(usize::from(bytes.try_get_u8().ok()?))?;
        let stage = *STAGES.get(usize::from(bytes.try_get_u8().ok()?))?;
        let has_more = bytes.try_get_u8().ok()? != 0;
        let voters = (0..bytes.try_get_u32().ok()?).map(|_| bytes.try_get_u64().ok().map(NodeId));
        let voters = voters.collect::<Option<_>>()?;
        let position = Some(get_bytes(&mut bytes)?).filter(|it| !it.is_empty());
        let mut orphans = Orphans::new();
        while bytes.has_remaining() {
            orphans.insert(bytes.try_get_u128().ok()?, get_bytes(&mut bytes)?);
        }
        let audit = Audit {
            stage,
            position,
            orphans,
            has_more,
        };
        Some(Self {
            goal,
            voters,
            audit,
        })
    }
}

/// Returns the stored checkpoints, with `None` for one that is malformed.
pub(super) async fn load(node: &Keys) -> HashMap<BucketId, Option<Checkpoint>> {
    let Some(store) = node.runtime().parts().map(|it| it.store.clone()) else {
        return HashMap::new();
    };
    let read = move || {
        store.states(States::PageAudit).unwrap_or_else(|error| {
            warn!(target: LOG_TARGET, %error, "cannot read the progress of the audit of collections; it starts again");
            Vec::new()
        })
    };
    let states = tokio::task::spawn_blocking(read).await.unwrap_or_default();
    let decode = |(key, value)| match key {
        StateKey::PageAudit(bucket) => Some((bucket, Checkpoint::decode(value))),
        _ => None,
    };
    states.into_iter().filter_map(decode).collect()
}

pub(super) fn save(job: &Job, audit: &Audit) {
    // A node forgets damage when it stops, so it must then find it again.
    let has_damage = job.goal == Goal::FindDamage && job.keys.damage().has_any(job.bucket.id());
    if !has_damage {
        let key = StateKey::PageAudit(job.bucket.id());
        let value = Checkpoint::of(job, audit.clone()).encode();
        submit(&job.keys, Write::StatePut { key, value });
    }
}

pub(super) fn delete(node: &Keys, bucket: BucketId) {
    let key = StateKey::PageAudit(bucket);
    submit(node, Write::StateDelete { key });
}

fn submit(node: &Keys, write: Write) {
    let (runtime, writes) = (node.runtime(), vec![write]);
    let is_allowed = runtime
        .view()
        .is_some_and(|it| it.config.supports(Feature::LargeNodes));
    if let Some(parts) = runtime.parts().filter(|_| is_allowed) {
        let batch = Batch {
            writes,
            sync: Sync::Lazy,
        };
        let _ = parts.committer.submit(COMMIT_INDEX, CommitId(0), batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_round_trips() {
        for (stage, goal) in STAGES
            .into_iter()
            .zip([Goal::Collect, Goal::FindDamage].repeat(2))
        {
            let checkpoint = Checkpoint {
                goal,
                voters: vec![NodeId(1), NodeId(u64::MAX)],
                audit: Audit {
                    stage,
                    position: (goal == Goal::Collect).then(|| "position".into()),
                    orphans: [(7, "page".into()), (u128::MAX, "anchor".into())].into(),
                    has_more: stage == Stage::Delete,
                },
            };
            let bytes = checkpoint.encode();
            assert_eq!(Checkpoint::decode(bytes.slice(..bytes.len() - 1)), None);
            assert_eq!(Checkpoint::decode(bytes), Some(checkpoint));
        }
    }
}
