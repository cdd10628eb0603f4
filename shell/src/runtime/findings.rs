//! Detects conditions that an operator should know of. Gossip spreads them, so that any node shows all.
//!
//! A message names its node and the remedy, and stays the same while the condition lasts. Kinds are listed
//! in `status::FINDING_KINDS`.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use torc_client::api::Finding;
use torc_protocol::shard_io::ClockFault;
use torc_protocol::transaction::{IntentStatus, StuckIntent};
use torc_ring::{Bucket, ClusterVersion, Config, Feature, NodeId};

use super::RuntimeHandle;
use super::fitness::DISK_STALLED_AFTER;
use super::healing;
use super::links::{LinkMonitor, PeerState};
use super::published::STALLED_AFTER;
use super::slow_disk::{self, SlowDisk};
use crate::logs::warn;
use crate::status::{
    COLLECTION_DAMAGED, DAMAGED_HEADING, INTENTS_STUCK, KEYS_HEADING, Load, NotReady, QueueFault,
    Report, STORE_CORRUPT, STORE_DAMAGED, State,
};
use crate::transport::gossip::GossipView;
use crate::transport::{Reason, Transport};
use crate::{logs, regions, zones};

/// A node that is not ready for less than this is only starting or stopping.
const NOT_READY_GRACE: Duration = Duration::from_secs(3);
/// How long a refused handshake is reported.
const CONFLICT_SHOWN: Duration = Duration::from_secs(60);
/// How long refused requests are reported.
const REFUSED_SHOWN: Duration = Duration::from_secs(10);
/// How long before its expiry a certificate or the last admin token is reported.
const EXPIRY_NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);
/// Refusals that one node reports, which bounds its gossip.
const REFUSALS_MAX: usize = 8;
/// Unreachable members that one node names, likewise.
const UNREACHABLE_MAX: usize = 8;
/// Buckets that one node names for each kind, likewise.
const BUCKETS_MAX: usize = 5;
/// Stuck intents that one node names, likewise.
const INTENTS_MAX: usize = 3;
/// Damaged keys that one node names for a bucket, likewise.
const DAMAGED_KEYS_MAX: usize = 10;
/// Scripts that one node names for a bucket, likewise.
const SCRIPTS_MAX: usize = 2;
/// Bytes of a key that a message shows.
const KEY_SHOWN_MAX: usize = 48;
/// How long dropped log lines are reported.
const LOG_DROPS_SHOWN: Duration = Duration::from_secs(60);
/// How long a healing is reported, so that an operator checks the disk.
const HEALED_SHOWN: Duration = Duration::from_secs(24 * 3600);
/// Kinds that are logged when they appear. The others are logged where they are detected.
const LOGGED_KINDS: [&str; 11] = [
    "data-lost",
    "disk-unreadable",
    STORE_CORRUPT,
    STORE_DAMAGED,
    "admin-token-expired",
    "admin-token-expiring",
    "disk-slow",
    Finding::DISK_STALLED,
    Finding::PEER_UNREACHABLE,
    Finding::REGION_UNREACHABLE,
    "zone-missing",
];

/// The state that detection keeps between checks.
pub(super) struct FindingChecks {
    /// When this node was last ready, or started.
    ready_at: Instant,
    links: LinkMonitor,
    disk: SlowDisk,
}

impl FindingChecks {
    pub(super) fn new() -> Self {
        Self {
            ready_at: Instant::now(),
            links: LinkMonitor::default(),
            disk: SlowDisk::default(),
        }
    }

    /// Records when `peer` was last reached directly.
    pub(super) fn heard(&mut self, peer: NodeId, at: Instant) {
        self.links.heard(peer, at);
    }

    /// Compares a new sample of this node's load with those of the other live members.
    pub(super) fn on_load(&mut self, own: Load, seen: &GossipView) {
        let others = seen.live.iter().filter_map(|node| seen.loads.get(node));
        self.disk
            .on_sample(own.commit_micros, others.map(|it| it.commit_micros));
    }

    /// Returns the members that gossip hears, but that this node cannot reach. Call it at least once a second.
    pub(super) fn unreachable(
        &mut self,
        handle: &RuntimeHandle,
        transport: &Transport,
        config: &Config,
        dead: &[NodeId],
    ) -> Vec<NodeId> {
        let links = transport.peers();
        let peer_state = |id| PeerState {
            id,
            alive: !dead.contains(&id),
            connected: links
                .binary_search_by_key(&id, |link| link.node)
                .is_ok_and(|at| links[at].rtt.is_some()),
        };
        let peers = config.all_members().map(|member| member.id);
        let peers = peers.filter(|&id| id != handle.node() && !config.is_excluded(id));
        let peers: Vec<_> = peers.map(peer_state).collect();
        let gossip_interval = handle.settings().gossip_interval;
        self.links.check(&peers, gossip_interval, Instant::now())
    }

    /// Returns this node's findings. `reports` are those of the other live members.
    pub(super) fn check(
        &mut self,
        handle: &RuntimeHandle,
        transport: &Transport,
        config: &Config,
        reports: &BTreeMap<NodeId, Report>,
    ) -> Vec<Finding> {
        if handle.ready().is_ok() {
            self.ready_at = Instant::now();
        }
        let state = handle.state();
        let mut silent = state.unreachable.clone();
        // A stalled disk can block a node's messages too, and is the better explanation.
        silent.retain(|id| {
            let mut findings = reports.get(id).into_iter().flat_map(|it| &it.findings);
            !findings.any(|finding| finding.kind == Finding::DISK_STALLED)
        });

        let mut found = local(handle, transport, config, self.ready_at);
        unreachable(&mut found, config, &silent);
        // Only a note: quorums do not need this node, and waiting for a healthy cluster would block the restart that may cure it.
        if self.disk.is_slow() {
            let (node, factor) = (found.node, slow_disk::FACTOR);
            found.notice("disk-slow", format!("The disk of {node} is slow: its commits have taken at least {factor} times as long as those of \
                other nodes. Requests wait for it only if their quorum needs it. Check its volume, or replace the node."));
        }
        for finding in &found.all {
            if LOGGED_KINDS.contains(&finding.kind.as_str()) && !state.findings.contains(finding) {
                warn!(finding = finding.kind, "{}", finding.message);
            }
        }
        found.all
    }
}

struct Findings<'a> {
    node: &'a str,
    all: Vec<Finding>,
}

impl Findings<'_> {
    fn push(&mut self, kind: &str, unhealthy: bool, message: String) {
        debug_assert!(crate::status::FINDING_KINDS.contains(&kind));
        self.all.push(Finding {
            kind: kind.to_owned(),
            node: self.node.to_owned(),
            message,
            unhealthy,
        });
    }

    fn problem(&mut self, kind: &str, message: String) {
        self.push(kind, true, message);
    }

    fn notice(&mut self, kind: &str, message: String) {
        self.push(kind, false, message);
    }
}

/// Returns the findings that need no other member's report.
fn local<'a>(
    handle: &'a RuntimeHandle,
    transport: &Transport,
    config: &Config,
    ready_at: Instant,
) -> Findings<'a> {
    let (settings, state) = (handle.settings(), handle.state());
    let node = settings.name.as_str();
    let mut found = Findings {
        node,
        all: Vec::new(),
    };
    if let Err(reason) = handle.ready() {
        let lasting = ready_at.elapsed() > NOT_READY_GRACE;
        found.push(
            Finding::NOT_READY,
            lasting,
            format!("{node} is not ready: {reason}."),
        );
        if 2 * state.alive(&config.current) <= config.current.len() && !config.is_forced() {
            majority_lost(&mut found, &state, config, handle.node());
        }
    }
    disk(&mut found, handle, &state, config);
    if let Some(warning) = zones::missing_zone_warning(config) {
        found.notice("zone-missing", warning);
    }
    if config.cluster_version < ClusterVersion::LATEST {
        found.notice("upgrade-not-finalized", format!("The upgrade from cluster version {} to {} is not finalized: once every node runs the new binary, run `torc upgrade finalize --yes`.", config.cluster_version, ClusterVersion::LATEST));
    }
    let recorded = config.member(handle.node());
    if recorded
        .is_some_and(|m| m.peer != settings.advertise_peer || m.http != settings.advertise_http)
    {
        found.notice("address-not-recorded", format!("The ring still lists the old addresses of {node}: recording new ones needs a majority and a finalized upgrade (`torc upgrade status`)."));
    }
    if handle
        .tenants()
        .common
        .memory
        .was_full_within(REFUSED_SHOWN)
    {
        found.problem("memory-exhausted", format!("{node} refuses large values because slow or numerous clients fill `limits.bodies`: restart it with a higher TORC_LIMITS_BODIES, or a lower TORC_LIMITS_BODY_TIMEOUT."));
    }
    if handle.tenants().keyspace_subscriptions.count() > 0 {
        found.notice("keyspace-notifications", format!("A Redis client of {node} waits for keyspace notifications, which torc does not send. The node's log has its address: make it poll, or use the change stream."));
    }
    overload(&mut found, &handle.tenants().overloaded_buckets());
    quotas(&mut found, &state.full_buckets);
    stopped_scripts(&mut found, handle);
    lost_buckets(&mut found, &state.lost_buckets);
    damaged_keys(&mut found, &state);
    queue(&mut found, &state.queue_faults);
    region_findings(&mut found, &state, config, handle.node());
    writes(&mut found, &state, config);
    intents(&mut found, &handle.intents(), config);
    certificates(&mut found, &state, transport);
    admin_tokens(&mut found, config);
    identities(&mut found, transport);
    log_output(&mut found);
    found
}

fn disk(found: &mut Findings<'_>, handle: &RuntimeHandle, state: &State, config: &Config) {
    let (node, seconds) = (found.node, DISK_STALLED_AFTER.as_secs());
    match handle.ailment() {
        Some(NotReady::DiskStalled) => found.problem(Finding::DISK_STALLED, format!("The disk of {node} is stalled: a write, fsync or read has not completed within {seconds} s. Check its volume and kernel log; the node resumes when the disk does.")),
        Some(NotReady::DiskUnreadable) => found.problem("disk-unreadable", format!("{node} cannot read its disk, and counts as down. Check its volume and kernel log; the node resumes when the disk does. If the disk is lost, start a new node with `--join ADDRESS --replace {node}`.")),
        _ => {}
    }
    if let Some(damage) = &state.damage {
        let kind = if state.disk_corrupt {
            STORE_CORRUPT
        } else {
            STORE_DAMAGED
        };
        found.problem(kind, damage.message.clone());
    }
    if let Some((_, cause)) = state
        .healed
        .as_ref()
        .filter(|it| Instant::from_std(it.0).elapsed() < HEALED_SHOWN)
    {
        found.notice(
            "store-healed",
            format!("{node} has healed damaged files ({cause}): check its disk and its memory."),
        );
    }
    // It names no node, so that `torc status` shows it once.
    if let Some(message) = healing::loss_message(config) {
        found.problem("data-lost", message);
    }
}

/// Only a note, because any client can cause it.
fn stopped_scripts(found: &mut Findings<'_>, handle: &RuntimeHandle) {
    let scripts = handle
        .tenants()
        .stopped_scripts
        .repeated(SCRIPTS_MAX, Instant::now());
    for (bucket, script) in scripts.iter().take(BUCKETS_MAX) {
        let (sha, reason) = (&script.sha, &script.reason);
        found.notice("script-limit", format!("Script {sha} in bucket `{bucket}` keeps exceeding a limit ({reason}): give it less work \
            per call. Most limits on size grow with `memory`."));
    }
}

fn quotas(found: &mut Findings<'_>, full_buckets: &[String]) {
    for name in full_buckets.iter().take(BUCKETS_MAX) {
        found.notice("quota-reached", format!("Bucket {name} has reached its quota and refuses new data: delete keys, or run `torc bucket update {name} --quota SIZE`."));
    }
}

/// Only a note: the config does not record why a bucket is read-only, and a restore may wait for a healthy cluster.
fn lost_buckets(found: &mut Findings<'_>, names: &[String]) {
    for name in names.iter().take(BUCKETS_MAX) {
        found.notice("bucket-lost", format!("Bucket `{name}` is empty and read-only. If it has lost its region, run `torc restore DEST -b {name} \
            --replicas REGIONS`, or start it empty with `torc bucket update {name} --read-only false`."));
    }
    if let more @ 1.. = names.len().saturating_sub(BUCKETS_MAX) {
        found.notice(
            "bucket-lost",
            format!(
                "Further buckets that are empty and read-only: {more}. See `torc bucket list`."
            ),
        );
    }
}

pub(super) fn shown(key: &[u8]) -> String {
    match key.split_at_checked(KEY_SHOWN_MAX) {
        Some((start, [_, ..])) => format!("`{}`…", start.escape_ascii()),
        _ => format!("`{}`", key.escape_ascii()),
    }
}

/// Only a note, because a restore may wait for a healthy cluster.
fn damaged_keys(found: &mut Findings<'_>, state: &State) {
    for (bucket, keys) in state.damaged_keys.iter().take(BUCKETS_MAX) {
        let mut names: Vec<_> = keys
            .iter()
            .take(DAMAGED_KEYS_MAX)
            .map(|key| shown(key))
            .collect();
        names.extend((keys.len() > names.len()).then(|| "and more in the nodes' logs".to_owned()));
        let count = torc_client::plural(keys.len(), "damaged collection");
        found.notice(COLLECTION_DAMAGED, format!("Bucket `{bucket}` has at least {count}, with lost pages: run `torc restore DEST -b {bucket} \
            --only-missing`, or delete the keys.{DAMAGED_HEADING}{}.", names.join(", ")));
    }
}

/// A fault that all nodes share names no node, so that `torc status` shows it once.
fn queue(found: &mut Findings<'_>, faults: &[QueueFault]) {
    let node = found.node;
    for fault in faults {
        let (kind, message) = match fault {
            QueueFault::Unreachable => ("queue-unreachable", format!("{node} reaches no queue broker and refuses asynchronous writes: check the brokers and its `queue` settings.")),
            QueueFault::Blocked => ("queue-blocked", "A queue broker has a memory or disk alarm, so asynchronous writes are refused: see `rabbitmq-diagnostics alarms`.".to_owned()),
            QueueFault::Full => ("queue-full", "The write queue is full, so asynchronous writes are refused: start more workers, or raise `queue.length`.".to_owned()),
            QueueFault::Stalled => ("queue-stalled", "The write queue has no worker, so accepted writes are not applied: start `torc worker`, or read the log of a running one.".to_owned()),
            QueueFault::NoWorker => ("queue-no-worker", "The write queue has no worker: start `torc worker` before sending asynchronous writes.".to_owned()),
            QueueFault::DeadLetters => ("queue-dead-letters", "The write queue has dead letters, which are accepted writes that failed: see the workers' logs, fix the cause, and run `torc worker --redrive`.".to_owned()),
        };
        found.push(kind, fault.affects_writes(), message);
    }
}

fn overload(found: &mut Findings<'_>, buckets: &[String]) {
    let (named, rest) = buckets.split_at(buckets.len().min(BUCKETS_MAX));
    let (node, names) = (found.node, named.join(", "));
    let buckets = match (named, rest.len()) {
        ([], _) => return,
        ([_], _) => format!("bucket {names}"),
        (_, 0) => format!("buckets {names}"),
        (_, more) => format!("buckets {names} and {more} more"),
    };
    found.problem("overloaded", format!("{node} is overloaded and refuses some requests to {buckets}: reduce that load (`torc top` shows it), or add nodes."));
}

/// A region that is cut off looks dead but keeps acknowledging writes, so with regions this advises no recovery.
fn majority_lost(found: &mut Findings<'_>, state: &State, config: &Config, id: NodeId) {
    let node = found.node;
    if !config.has_regions() {
        found.problem(
            "majority-lost",
            format!(
                "{node} cannot reach a majority. Ask another member first, because this one may be \
            cut off. Otherwise start the missing members (with --join if addresses have changed), or, if they are permanently \
            lost, run `torc ring recover --keep NODE[,NODE...] --unsafe`."
            ),
        );
    } else if !config.has_serving_majority(id, |id| !state.dead.contains(&id)) {
        found.problem(
            "majority-lost",
            format!(
                "{node} can reach a majority of neither the cluster nor its region: start the \
            missing members (with --join if addresses have changed), or restore the network."
            ),
        );
    }
}

/// These messages name no node, so that `torc status` shows each once.
fn region_findings(found: &mut Findings<'_>, state: &State, config: &Config, id: NodeId) {
    let own = config.region_of(id).unwrap_or_default();
    let is_unreachable = |region: &&str| {
        let mut members = config.all_members().filter(|it| it.region == *region);
        members.all(|it| state.dead.contains(&it.id))
    };
    let unreachable: Vec<&str> = config
        .regions()
        .into_iter()
        .filter(is_unreachable)
        .collect();
    for region in unreachable.iter().take(UNREACHABLE_MAX) {
        found.problem(Finding::REGION_UNREACHABLE, format!("No member of region {region} is reachable from region {own}: check the network \
            and its nodes. It may still be serving its clients, and catches up by itself when it is back."));
    }
    let is_cut_off = |bucket: &&Bucket| {
        !unreachable.is_empty()
            && config
                .placement(bucket)
                .iter()
                .all(|(it, _)| unreachable.contains(&it))
    };
    for Bucket { name, .. } in config.buckets.iter().filter(is_cut_off).take(BUCKETS_MAX) {
        found.problem("bucket-unreachable", format!("Bucket `{name}` has replicas only in regions that are unreachable from region {own}: \
            bring one back. Removing their nodes would lose all of its keys."));
    }
    if let Some(warning) = regions::shortage_warning(config)
        && config.all_members().count() > 1
    {
        found.problem("region-replicas", warning);
    }
    if let Some(warning) = regions::majority_warning(config) {
        found.notice("region-majority", warning);
    }
}

fn unreachable(found: &mut Findings<'_>, config: &Config, silent: &[NodeId]) {
    let node = found.node;
    let named = silent.iter().take(UNREACHABLE_MAX);
    for peer in named.filter_map(|&id| config.member(id)) {
        found.all.push(Finding::peer_unreachable(node, &peer.name));
    }
    if let more @ 1.. = silent.len().saturating_sub(UNREACHABLE_MAX) {
        let more = torc_client::plural(more, "more member");
        found.problem(
            Finding::PEER_UNREACHABLE,
            format!("{node} cannot reach {more}."),
        );
    }
}

fn log_output(found: &mut Findings<'_>) {
    let (node, stats) = (found.node, logs::stats());
    if stats
        .writing_since
        .is_some_and(|at| at.elapsed().as_secs() >= STALLED_AFTER)
        || stats
            .dropped_at
            .is_some_and(|at| at.elapsed() < LOG_DROPS_SHOWN)
    {
        found.notice("log-stalled", format!("{node} cannot write its log, so log and audit lines may be lost: check the reader of its standard error."));
    }
}

/// Reports what keeps a ready node from coordinating writes.
fn writes(found: &mut Findings<'_>, state: &State, config: &Config) {
    let node = found.node;
    match state.clock_faults.values().min() {
        Some(ClockFault::Untrusted) => found.problem("clock-untrusted", format!("{node} refuses writes because its clock has jumped or differs from the majority's: correct it (`chronyc makestep`); writes resume within 15 s. A clock that stays at its new time needs a majority of the members to confirm it.")),
        Some(ClockFault::IssuedAhead(_)) => {
            let remedy = if config.supports(Feature::ClockOffset) {
                "it recovers once a majority of the members runs with correct clocks (`chronyc makestep`)"
            } else {
                "correct all clocks, upgrade every node, and run `torc upgrade finalize --yes`"
            };
            found.problem("clock-ahead", format!("{node} cannot write because it has issued timestamps far ahead of its clock: {remedy}."));
        }
        // These have reports of their own.
        _ if state.disk_full || state.disk_corrupt => {}
        Some(ClockFault::BoundNotStored) => found.problem("writes-refused", format!("{node} cannot write because its storage is \
            failing: see its log, and repair the disk or replace the node (`--replace {node}`).")),
        None => {
            if let Some((_, reasons)) = state.write_refused.filter(|&(at, _)| Instant::from_std(at).elapsed() < REFUSED_SHOWN) {
                found.problem("writes-refused", format!("Writes through {node} fail: {reasons}. `torc status` shows the findings of the replicas."));
            }
        }
    }
}

fn intents(found: &mut Findings<'_>, intents: &IntentStatus, config: &Config) {
    if intents.stuck == 0 {
        return;
    }
    let describe = |intent: &StuckIntent| {
        let bucket = config.buckets.iter().find(|it| it.id == intent.bucket);
        let bucket = bucket.map_or("?", |bucket| &bucket.name);
        let (key, primary) = (shown(&intent.key), shown(&intent.primary));
        format!("{key} in bucket {bucket} (primary {primary})")
    };
    let oldest: Vec<_> = intents
        .oldest
        .iter()
        .take(INTENTS_MAX)
        .map(describe)
        .collect();
    let (node, keys) = (found.node, torc_client::plural(intents.stuck, "key"));
    found.problem(INTENTS_STUCK, format!("{node} cannot finish the transactions on {keys}, which may stay locked: restore a majority of the replicas of each key and its primary (`torc ring owners KEY`).{KEYS_HEADING}{}.", oldest.join(", ")));
}

fn certificates(found: &mut Findings<'_>, state: &State, transport: &Transport) {
    let node = found.node;
    let remedy = format!("renew it with `torc pki issue {node}`");
    expiry(found, "peer", transport.certificate_end(), &remedy);
    if let Some(error) = transport.certificate_reload_error() {
        found.problem("certificate-invalid", format!("{node} keeps its previous peer certificates, because the files are unusable: {error}."));
    }
    let Some(https) = &state.https_certificate else {
        return;
    };
    let remedy = format!(
        "replace the files of --tls-cert and --tls-key (`torc pki issue {node}` if they are the node's own)"
    );
    expiry(found, "HTTPS", https.expires, &remedy);
    if let Some(error) = &https.reload_error {
        found.problem("certificate-invalid", format!("{node} keeps its previous HTTPS certificate, because the files are unusable: {error}."));
    }
}

fn expiry(found: &mut Findings<'_>, purpose: &str, end: SystemTime, remedy: &str) {
    let node = found.node;
    let message = |verb| {
        format!(
            "The {purpose} certificate of {node} {verb} at {}: {remedy}; no restart is needed.",
            humantime::format_rfc3339_seconds(end)
        )
    };
    match end.duration_since(SystemTime::now()) {
        Err(_) => found.problem("certificate-expired", message("expired")),
        Ok(left) if left < EXPIRY_NOTICE => {
            found.notice("certificate-expiring", message("expires"));
        }
        Ok(_) => {}
    }
}

/// These messages name no node, so that `torc status` shows each once.
fn admin_tokens(found: &mut Findings<'_>, config: &Config) {
    let Some(end_ms) = config.extensions.auth.lockout_ms() else {
        return;
    };
    let end = UNIX_EPOCH + Duration::from_millis(end_ms);
    let date = humantime::format_rfc3339_seconds(end);
    match end.duration_since(SystemTime::now()) {
        Err(_) => found.problem("admin-token-expired", format!("The last admin token expired at {date}: restart one node with a new secret in `--admin-token-file FILE`.")),
        Ok(left) if left < EXPIRY_NOTICE => found.notice("admin-token-expiring", format!("The last admin token expires at {date}, which locks all operators out: run `torc token create NAME --role admin`.")),
        Ok(_) => {}
    }
}

fn identities(found: &mut Findings<'_>, transport: &Transport) {
    let node = found.node;
    let is_recent = |at: Instant| at.elapsed() < CONFLICT_SHOWN;
    let refusals = transport.refusals();
    for refusal in refusals
        .iter()
        .filter(|r| is_recent(r.last))
        .take(REFUSALS_MAX)
    {
        let member = &refusal.member;
        match refusal.reason {
            Reason::OtherCluster => found.problem("identity-conflict", format!("Another cluster responded at the address of \
                {member}: if {member} has lost its data, empty its data directory and start it \
                with `--join ADDRESS --replace {member}`.")),
            Reason::Certificate => found.problem("peer-refused", format!("{node} and {member} reject each other's certificates: check ca.pem, and renew an expired one with `torc pki issue NAME`.")),
            Reason::OtherNode | Reason::SelfDial => {}
            reason => found.problem("peer-refused", format!("{node} cannot connect to {member}: {reason}.")),
        }
    }
    let conflicts = transport.conflicts();
    if conflicts.claimed.is_some_and(is_recent) {
        found.problem(
            "identity-conflict",
            format!(
                "Another cluster treats {node} as its own member: \
            stop the cluster that was created by mistake, and join its nodes to the other with \
            --replace."
            ),
        );
    }
    if let Some((_, name)) = conflicts.duplicate.filter(|(at, _)| is_recent(*at)) {
        found.notice("identity-conflict", format!("A second process with the identity of {name} was refused: delete the copy of its data directory."));
    }
}
