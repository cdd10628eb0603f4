//! The node's state as the types of the HTTP API.
//!
//! The ring includes the seed of the key hash, which clients need for routing. No view may include the cluster secret.

use std::collections::BTreeMap;
use std::time::Duration;

use torc_client::{
    Agreement, BucketView, ChangeNode, ChangeView, CopyView, LastView, LayoutView, NodePlanView,
    Owner, OwnersView, PlanView, ProgressView, RingBucket, RingMember, Text, VerifyView,
    WaitingView, api,
};
use torc_protocol::client::{Held, Holding};
use torc_protocol::cluster_admin::{NodeStatus, Role, Status};
use torc_protocol::message::Refusal;
use torc_protocol::shard_io::View;
use torc_ring::config::DEFAULT_BUCKET;
use torc_ring::{Bucket, Config, Member, NodeId, Plan};

use super::{Handle, regions};
use crate::config::{format_duration, format_size};
use crate::status::State;

/// Returns bytes as JSON carries them, and the `encoding` field that goes with them.
pub fn text(bytes: &[u8]) -> (String, Option<String>) {
    let Text { text, is_base64 } = Text::of(bytes);
    (text, is_base64.then(|| "base64".to_owned()))
}

/// Returns the JSON name of a unit variant.
fn word(variant: impl serde::Serialize) -> String {
    serde_json::json!(variant)
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

fn default_replicas(config: &Config) -> u8 {
    config.bucket(DEFAULT_BUCKET).map_or(0, |bucket| bucket.n)
}

pub fn ring(handle: &Handle, view: &View) -> api::RingDetails {
    let (config, state) = (&view.config, handle.state());
    let moved = handle.progress(config.ring_version);
    // A client that knows no regions would apply a region's table to all members.
    let tables = config.tables.iter().filter(|_| !config.has_regions());
    let ring = api::Ring {
        cluster: config.cluster.to_string(),
        node: handle.node().to_string(),
        config_version: config.version.0,
        ring_version: config.ring_version.0,
        partition_bits: config.partition_bits,
        token_seed: format!("{:016x}", config.seed),
        changing: config.target.is_some(),
        transfer: config.target.is_some().then_some(api::Transfer {
            done: moved.done,
            total: moved.total,
            bytes: moved.bytes,
        }),
        members: config
            .all_members()
            .map(|m| member(m, view, &state))
            .collect(),
        buckets: config
            .buckets
            .iter()
            .map(|it| bucket_brief(config, it))
            .collect(),
        tables: tables.map(regions::table).collect(),
    };
    api::RingDetails::new(ring, regions::of_ring(handle, config))
}

pub fn cluster_details(handle: &Handle, view: &View) -> api::ClusterDetails {
    let mut details = api::ClusterDetails::default();
    details.cluster = cluster(handle, view);
    details.regions = regions::overview(handle, &view.config);
    let quorums = |it| bucket_quorums(handle, &view.config, it);
    details.quorums = view.config.buckets.iter().map(quorums).collect();
    details.target_ring = target_ring(handle, view);
    details.ownership = ownership(view);
    details
}

fn bucket_quorums(handle: &Handle, config: &Config, it: &Bucket) -> api::BucketQuorums {
    let mut quorums = api::BucketQuorums::from(bucket(handle, config, it));
    for &node in &config.recovering {
        if let Some(holes) = config.extensions.holes.of(node)
            && !config.recovers_all(node)
        {
            let runs = holes.partitions(it.id, config.partition_bits).into_iter();
            let runs = runs.map(|(first, last)| [first.0, last.0]);
            quorums.holes.insert(node.to_string(), runs.collect());
        }
    }
    quorums
}

fn ownership(view: &View) -> Vec<api::Ownership> {
    let mut groups = BTreeMap::new();
    for bucket in &view.config.buckets {
        let group = groups.entry(view.config.placement(bucket));
        let group = group.or_insert_with(|| {
            let (mut group, loads) = (api::Ownership::default(), view.ring.loads_of(bucket).iter());
            group.partitions = view.ring.partitions();
            group.replicas = loads.map(|it| (it.node.to_string(), it.replicas)).collect();
            group
        });
        group.buckets.push(bucket.name.clone());
    }
    groups.into_values().collect()
}

/// Returns the members of the target ring of `joint`.
pub(crate) fn planned_members(joint: &Config) -> Vec<api::PlannedMember> {
    let planned = |member: &Member| {
        let mut planned = api::PlannedMember::default();
        planned.id = member.id.to_string();
        (planned.zone, planned.region) = (member.zone.clone(), member.region.clone());
        planned
    };
    joint.target.iter().flatten().map(planned).collect()
}

fn target_ring(handle: &Handle, view: &View) -> Option<api::TargetRing> {
    let (next, state) = (view.config.switched()?, handle.state());
    let members = next.current.iter().map(|it| RingMember {
        state: "member".to_owned(),
        ..member(it, view, &state)
    });
    let mut target = api::TargetRing::default();
    target.members = members.collect();
    target.regions = regions::ring_regions(&next);
    target.recovering = view
        .config
        .recovering
        .iter()
        .map(NodeId::to_string)
        .collect();
    Some(target)
}

pub(crate) fn cluster(handle: &Handle, view: &View) -> api::ClusterView {
    let (config, state) = (&view.config, handle.state());
    let nodes = config.all_members().map(|m| {
        let drift = state.drift.iter().find(|(id, _)| *id == m.id);
        let hints = state.hints.iter().find(|(id, ..)| *id == m.id);
        let load = handle.load(m.id);
        api::ClusterNode {
            member: member(m, view, &state),
            clock_offset_us: drift.map(|&(_, micros)| micros),
            hints_waiting: hints.map_or(0, |hint| hint.1),
            hint_bytes: hints.map_or(0, |hint| hint.2),
            requests_per_second: load
                .filter(|_| !state.dead.contains(&m.id))
                .map(|load| load.requests),
            agreement_age_seconds: load.map(|load| load.agreement_age),
            disk_bytes: load.map(|load| load.disk_bytes),
            disk_free_bytes: load.map(|load| load.free_bytes),
            disk_full: load.map(|load| load.disk_full),
        }
    });
    let (ready, replicas) = (handle.ready_for_clients(), default_replicas(config));
    api::ClusterView {
        cluster: config.cluster.to_string(),
        config_version: config.version.0,
        ring_version: config.ring_version.0,
        seen_from: api::SeenFrom {
            id: handle.node().to_string(),
            name: handle.settings().name.clone(),
        },
        ready: ready.is_ok(),
        not_ready: ready.err().map(|reason| reason.to_string()),
        members: config.current.len(),
        alive: state.alive(&config.current),
        replicas,
        under_replicated: config.current.len() < usize::from(replicas),
        disk_full: state.disk_full,
        clock_trusted: Some(state.clock_trusted),
        findings: [&state.findings[..], &state.peer_findings].concat(),
        recoveries: config
            .extensions
            .recoveries
            .0
            .iter()
            .map(super::recovery::record)
            .collect(),
        nodes: nodes.collect(),
        buckets: config
            .buckets
            .iter()
            .map(|it| bucket_brief(config, it))
            .collect(),
    }
}

pub(super) fn member(member: &Member, view: &View, state: &State) -> RingMember {
    let config = &view.config;
    let in_target = config
        .target
        .as_ref()
        .is_none_or(|target| target.iter().any(|m| m.id == member.id));
    let phase = match (config.is_current(member.id), in_target) {
        (true, true) if config.recovers(member.id) => "recovering",
        (true, true) => "member",
        (true, false) => "leaving",
        (false, _) => "joining",
    };
    RingMember {
        id: member.id.to_string(),
        name: member.name.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        share: config
            .bucket(DEFAULT_BUCKET)
            .map_or(0.0, |it| view.ring.share_of(it, member.id)),
        peer: member.peer.clone(),
        http: member.http.clone(),
        alive: !state.dead.contains(&member.id),
        state: phase.to_owned(),
    }
}

pub fn agreement(handle: &Handle) -> Agreement {
    let agreement = handle.agreement();
    Agreement {
        node: handle.node().to_string(),
        pairs: agreement.pairs,
        doubts: agreement.doubts,
        age_seconds: agreement.age.as_secs_f64(),
        target_seconds: handle.settings().antientropy.age_target.as_secs_f64(),
    }
}

pub fn bucket(handle: &Handle, config: &Config, bucket: &Bucket) -> api::BucketDetails {
    let has_revisions = bucket.conflict == torc_ring::ConflictMode::Linearizable;
    let mut details = api::BucketDetails::from(api::Bucket {
        ordered: config.is_ordered(bucket.id),
        colocate: config.layout(bucket.id).colocate,
        index_percent: None,
        revision_floor: has_revisions.then(|| config.extensions.revision_floors.of(bucket.id)),
        revision_offset: Some(config.extensions.clock.offset())
            .filter(|&offset| has_revisions && offset > 0),
        settings: BucketView {
            name: bucket.name.clone(),
            id: Some(bucket.id.0),
            config_version: None,
            n: bucket.n,
            r: bucket.r.to_string(),
            w: bucket.w.to_string(),
            conflict: word(bucket.conflict),
            ttl: bucket
                .ttl_ms
                .map(|ms| format_duration(Duration::from_millis(ms))),
            read_repair: word(bucket.read_repair),
            sloppy: bucket.sloppy,
        },
    });
    details.replicas = crate::regions::are_named(config).then(|| config.placement(bucket));
    details.read_only = config.is_read_only(bucket.id);
    details.quota = config.extensions.quotas.of(bucket.id).map(format_size);
    details.last_backup_ms = handle.backups().last_ms(config, bucket.id);
    details.changes = config
        .change_log(bucket.id)
        .map(|log| format_size(log.bytes_max));
    details
}

fn bucket_brief(config: &Config, bucket: &Bucket) -> api::BucketBrief {
    api::BucketBrief {
        ordered: config.is_ordered(bucket.id),
        colocate: config.layout(bucket.id).colocate,
        bucket: RingBucket {
            name: bucket.name.clone(),
            id: bucket.id.0,
            n: bucket.n,
        },
        conflict: word(bucket.conflict),
    }
}

pub fn owners(view: &View, state: &State, bucket: &Bucket, key: &[u8]) -> api::Owners {
    let token = view.ring.token(bucket.id, key);
    let partition = view.ring.partition(token);
    let list = |nodes: &[NodeId]| nodes.iter().map(|&id| owner(id, view, state)).collect();
    let (key, encoding) = text(key);
    api::Owners {
        current: OwnersView {
            bucket: bucket.name.clone(),
            key,
            encoding,
            n: bucket.n,
            token: format!("{:016x}", token.0),
            partition: partition.0.into(),
            owners: list(view.ring.owners_of(bucket, partition).current),
            stand_ins: list(view.ring.stand_ins_of(bucket, partition)),
        },
        next_owners: view.ring.target_owners_of(bucket, partition).map(list),
    }
}

fn owner(id: NodeId, view: &View, state: &State) -> Owner {
    let member = view.config.member(id);
    Owner {
        id: id.to_string(),
        name: member.map(|m| m.name.clone()),
        http: member.map(|m| m.http.clone()),
        zone: member.map(|m| m.zone.clone()),
        alive: !state.dead.contains(&id),
    }
}

pub fn verified(
    view: &View,
    state: &State,
    bucket: &Bucket,
    key: &[u8],
    held: &[Held],
) -> VerifyView {
    let replica = |held: &Held| {
        let (answer, digest) = match held.holding {
            Holding::State(Some(digest)) => ("holds", Some(digest)),
            Holding::State(None) => ("nothing", None),
            Holding::Refused(refusal) => (reason(refusal), None),
            Holding::Silent => ("silent", None),
        };
        CopyView {
            owner: owner(held.node, view, state),
            answer: answer.to_owned(),
            version: digest.map(|digest| digest.version.to_string()),
            hash: digest.map(|digest| format!("{:016x}", digest.hash)),
            floor_micros: (held.floor.0 > 0).then(|| held.floor.micros()),
        }
    };
    let partition = view.ring.partition(view.ring.token(bucket.id, key));
    let (key, encoding) = text(key);
    VerifyView {
        bucket: bucket.name.clone(),
        key,
        encoding,
        n: bucket.n,
        partition: partition.0.into(),
        agree: agree(held),
        owners: held.iter().map(replica).collect(),
    }
}

/// Returns whether all replicas responded with the same state.
fn agree(held: &[Held]) -> bool {
    let answered = |held: &Held| matches!(held.holding, Holding::State(_));
    held.iter().all(answered) && held.windows(2).all(|two| two[0].holding == two[1].holding)
}

/// Returns the label for a replica's refusal to report its state.
fn reason(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::RingVersion { .. } => "ring_version",
        Refusal::NotOwner => "not_owner",
        Refusal::Storage => "storage",
        Refusal::Expired => "silent",
        Refusal::DiskFull
        | Refusal::Overloaded
        | Refusal::ClockDrift
        | Refusal::Closed
        | Refusal::TooManySiblings
        | Refusal::Inheriting => "not_ready",
    }
}

/// Converts a plan, omitting which partitions move: there may be thousands.
pub(super) fn plan(plan: &Plan) -> PlanView {
    let layouts = plan.layouts.iter().map(|layout| {
        let nodes = layout.nodes.iter().map(|node| NodePlanView {
            id: node.node.to_string(),
            name: node.name.clone(),
            before: node.before,
            after: node.after,
            gains: node.gains,
            loses: node.loses,
        });
        LayoutView {
            n_before: layout.n_before,
            n_after: layout.n_after,
            buckets: layout.buckets.clone(),
            partitions_moving: layout.moves.len() as u32,
            partitions_majority_abandoned: layout.majority_abandoned,
            replicas_before: layout.replicas_before,
            replicas_after: layout.replicas_after,
            replicas_moved: layout.moved,
            unavoidable: layout.unavoidable,
            fullest_before: layout.fullest_before,
            fullest_after: layout.fullest_after,
            nodes: nodes.collect(),
        }
    });
    PlanView {
        config_version: 0,
        partitions: plan.partitions,
        estimated_bytes: None,
        layouts: layouts.collect(),
    }
}

pub(super) fn change(handle: &Handle, status: &Status, moves: Option<&Plan>) -> ChangeView {
    let nodes = status.nodes.iter().map(|node| ChangeNode {
        id: node.member.id.to_string(),
        name: node.member.name.clone(),
        role: node.role.name().to_owned(),
        silent_ms: node.silent_us.map(|micros| micros / 1_000),
        config_version: node.version.0,
        progress: progress(status, node),
    });
    let waiting = status.waiting.iter().map(|member| WaitingView {
        id: member.id.to_string(),
        name: member.name.clone(),
        peer: member.peer.clone(),
    });
    let running = handle.changes_for(status.config.ring_version);
    ChangeView {
        phase: status.phase.name().to_owned(),
        config_version: status.config.version.0,
        ring_version: status.config.ring_version.0,
        running_seconds: running.map(|since| since.as_secs_f64()),
        nodes: nodes.collect(),
        plan: moves.map(plan),
        last: status.last.map(|last| LastView {
            ring_version: last.ring.0,
            end: word(last.end),
        }),
        waiting: waiting.collect(),
    }
}

/// Returns a member's progress. One that is down gains nothing unless the change waits for it, and so is complete.
fn progress(status: &Status, node: &NodeStatus) -> Option<ProgressView> {
    let id = node.member.id;
    let is_skipped = status.config.is_amendable()
        && node.role == Role::Stays
        && status.absent.contains(&id)
        && status.waits.iter().all(|wait| wait.node() != id);
    let progress = node.progress.or(is_skipped.then(Default::default))?;
    Some(ProgressView {
        covered: progress.covered || is_skipped,
        done: progress.done,
        total: progress.total,
        bytes: progress.bytes,
    })
}
