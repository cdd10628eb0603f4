//! Detects conditions that an operator should know of. Gossip spreads them, so that any node shows all.
//!
//! A message names its node and the remedy, and stays the same while the condition lasts. Kinds are listed
//! in `status::FINDING_KINDS`.

use std::time::{Duration, Instant, SystemTime};

use torc_client::api::Finding;
use torc_protocol::shard_io::ClockFault;
use torc_ring::{ClusterVersion, Config, Feature};

use super::RuntimeHandle;
use crate::status::State;
use crate::transport::{Reason, Transport};

/// A node that is not ready for less than this is only starting or stopping.
const NOT_READY_GRACE: Duration = Duration::from_secs(3);
/// How long a refused handshake is reported.
const CONFLICT_SHOWN: Duration = Duration::from_secs(60);
/// How long refused requests are reported.
const REFUSED_SHOWN: Duration = Duration::from_secs(10);
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);
/// Refusals that one node reports, which bounds its gossip.
const REFUSALS_MAX: usize = 8;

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

/// Returns this node's findings. `ready_at` is when it was last ready, or started.
pub(super) fn local(
    handle: &RuntimeHandle,
    transport: &Transport,
    config: &Config,
    ready_at: Instant,
) -> Vec<Finding> {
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
            found.problem(
                "majority-lost",
                format!(
                    "{node} cannot reach a majority: start the missing \
                members (with --join if addresses have changed), or, if they are permanently \
                lost, run `torc ring recover --keep NODE[,NODE...] --unsafe`."
                ),
            );
        }
    }
    if state.disk_corrupt {
        found.problem("store-corrupt", format!("{node} has corrupt data and refuses writes: empty its data directory and start it with `--join ADDRESS --replace {node}`."));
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
    if handle.values().room().was_full_within(REFUSED_SHOWN) {
        found.problem("memory-exhausted", format!("{node} refuses large values because slow or numerous clients fill `limits.bodies`: restart it with a higher TORC_LIMITS_BODIES, or a lower TORC_LIMITS_BODY_TIMEOUT."));
    }
    writes(&mut found, &state, config);
    certificates(&mut found, &state, transport);
    identities(&mut found, transport);
    found.all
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
            if let Some((_, reasons)) = state.write_refused.filter(|(at, _)| at.elapsed() < REFUSED_SHOWN) {
                found.problem("writes-refused", format!("Writes through {node} fail: {reasons}. `torc status` shows the findings of the replicas."));
            }
        }
    }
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
        Ok(left) if left < CERTIFICATE_NOTICE => {
            found.notice("certificate-expiring", message("expires"));
        }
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
