//! Leases, which let a publisher skip the members that have no subscriber for a message.
//!
//! Without a lease, a publisher sends a member every message. The member may respond with a summary of its subscriptions,
//! which the publisher uses for [`LEASE`] from the time of its request (Gray, Cheriton, "Leases", 1989).
//!
//! Invariant: a subscription is confirmed only once every lease that lacks it has been revoked or has expired. That
//! includes the leases of this node's previous process. After a new subscription a node grants none for the time of one,
//! so frequent subscriptions cost no messages.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use torc_ring::NodeId;
use xxhash_rust::xxh3::xxh3_64;

const LEASE: Duration = Duration::from_secs(3);
/// A publisher ends a lease this much earlier, because its clock may be slower.
const MARGIN: Duration = Duration::from_millis(100);
/// A node with more channels and patterns grants no leases.
pub(super) const TOPICS_MAX: usize = 1_024;
/// Bytes of a pattern's literal prefix that are compared.
const PREFIX_MAX: usize = 64;

/// The length of a pattern's prefix, or `None` for a channel, and the hash of that prefix or channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Fingerprint(Option<u8>, u32);

impl Fingerprint {
    pub(super) fn of_channel(channel: &[u8]) -> Self {
        Self(None, xxh3_64(channel) as u32)
    }

    pub(super) fn of_prefix(prefix: &[u8]) -> Self {
        let prefix = &prefix[..prefix.len().min(PREFIX_MAX)];
        Self(Some(prefix.len() as u8), xxh3_64(prefix) as u32)
    }
}

/// Returns whether a sorted summary may have a subscription that matches the channel.
fn may_match(mut summary: &[Fingerprint], channel: &[u8]) -> bool {
    while let Some(&Fingerprint(len, _)) = summary.first() {
        let wanted = match len {
            None => Some(Fingerprint::of_channel(channel)),
            Some(len) => channel.get(..len.into()).map(Fingerprint::of_prefix),
        };
        if wanted.is_some_and(|it| summary.binary_search(&it).is_ok()) {
            return true;
        }
        summary = &summary[summary.partition_point(|it| it.0 == len)..];
    }
    false
}

/// The lease that this node holds from one member.
#[derive(Debug, Default)]
pub(super) struct HeldLease {
    summary: Vec<Fingerprint>,
    until: Option<Instant>,
    revocations: u64,
}

/// The state at which a lease was requested.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseRequest {
    at: Instant,
    revocations: u64,
}

impl HeldLease {
    /// Returns whether the member certainly has no confirmed subscriber for the channel.
    pub(super) fn excludes(&self, channel: &[u8], now: Instant) -> bool {
        Some(now) < self.until && !may_match(&self.summary, channel)
    }

    /// Begins a request, unless the lease is valid.
    pub(super) fn request(&self, now: Instant) -> Option<LeaseRequest> {
        (Some(now) >= self.until).then_some(LeaseRequest {
            at: now,
            revocations: self.revocations,
        })
    }

    /// Takes a lease, unless a revocation has overtaken it.
    pub(super) fn accept(&mut self, request: LeaseRequest, mut summary: Vec<Fingerprint>) {
        if request.revocations == self.revocations {
            summary.sort_unstable();
            (self.summary, self.until) = (summary, Some(request.at + LEASE - MARGIN));
        }
    }

    pub(super) fn revoke(&mut self) {
        self.until = None;
        self.revocations += 1;
    }
}

/// The end of the leases that a new subscription waits for. It takes at most [`LEASE`].
#[derive(Clone, Debug)]
pub(crate) struct Revocation(watch::Receiver<()>);

impl Revocation {
    pub(crate) fn is_complete(&self) -> bool {
        self.0.has_changed().is_err()
    }

    pub(crate) async fn completion(mut self) {
        // Nothing is ever sent: it ends when all senders are dropped.
        let _ = self.0.changed().await;
    }
}

/// The leases that this node has granted. `created` is always the number of topics that it has ever created.
#[derive(Debug)]
pub(super) struct Grants(Mutex<GrantState>);

#[derive(Debug)]
struct GrantState {
    /// When each holder's lease expires.
    holders: HashMap<NodeId, Instant>,
    /// The topics for which leases have been revoked.
    created: u64,
    /// No lease is granted before this time, and all earlier ones have expired by then.
    paused_until: Instant,
    revocation: Option<Revocation>,
}

impl Grants {
    pub(super) fn new(now: Instant) -> Self {
        Self(Mutex::new(GrantState {
            holders: HashMap::new(),
            created: 0,
            paused_until: now + LEASE,
            revocation: None,
        }))
    }

    /// Grants a lease, if possible. `summarize` returns the summary, and `created` at its time.
    pub(super) fn grant(
        &self,
        to: NodeId,
        now: Instant,
        summarize: impl FnOnce() -> Option<(Vec<Fingerprint>, u64)>,
    ) -> Option<Vec<Fingerprint>> {
        let mut state = self.0.lock();
        if now < state.paused_until {
            return None;
        }
        let (summary, _) = summarize().filter(|(_, created)| *created == state.created)?;
        if !state.holders.contains_key(&to) {
            state.holders.retain(|_, until| now < *until);
        }
        let until = state.holders.entry(to).or_insert(now);
        *until = (now + LEASE).max(*until);
        Some(summary)
    }

    /// Revokes all leases if there are new topics, and returns what a confirmation must wait for. `revoke` resolves
    /// once a holder has acknowledged. `members` may have leases from the previous process.
    pub(super) fn on_subscription<F: Future<Output = ()> + Send + 'static>(
        &self,
        created: u64,
        now: Instant,
        members: impl Iterator<Item = NodeId>,
        revoke: impl Fn(NodeId) -> F,
    ) -> Option<Revocation> {
        let state = &mut *self.0.lock();
        if created > state.created {
            if state.created == 0 && now < state.paused_until {
                for member in members {
                    state.holders.entry(member).or_insert(state.paused_until);
                }
            }
            let ends = state.holders.values().copied().chain([state.paused_until]);
            (state.created, state.paused_until) = (created, ends.fold(now + LEASE, Instant::max));
            if !state.holders.is_empty() {
                let (pending, revocation) = watch::channel(());
                for (holder, until) in state.holders.drain().filter(|it| now < it.1) {
                    let (pending, acknowledged) = (pending.clone(), revoke(holder));
                    tokio::spawn(async move {
                        let _ = tokio::time::timeout_at(until, acknowledged).await;
                        drop(pending);
                    });
                }
                state.revocation = Some(Revocation(revocation));
            }
        }
        state.revocation.clone().filter(|it| !it.is_complete())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const PUBLISHER: NodeId = NodeId(1);

    fn grant(grants: &Grants, created: u64, now: Instant) -> bool {
        grants
            .grant(PUBLISHER, now, || Some((Vec::new(), created)))
            .is_some()
    }

    /// Subscribes while the publisher is unreachable.
    fn subscribe(grants: &Grants, created: u64, now: Instant) -> Option<Revocation> {
        grants.on_subscription(created, now, [PUBLISHER].into_iter(), |_| pending())
    }

    #[test]
    fn lease_excludes_only_other_channels_until_it_ends() {
        let (mut lease, now, long) = (HeldLease::default(), Instant::now(), [b'x'; 100]);
        assert!(!lease.excludes(b"other", now));
        let mut summary = [&long[..], b"news.", b"a"]
            .map(Fingerprint::of_prefix)
            .to_vec();
        summary.push(Fingerprint::of_channel(b"jobs"));
        let request = lease.request(now).unwrap();
        lease.accept(request, summary.clone());
        for channel in [&long[..], b"jobs", b"news.", b"news.1", b"ab"] {
            assert!(!lease.excludes(channel, now));
        }
        for channel in [&b""[..], b"job", b"jobs1", b"news", b"xx"] {
            assert!(lease.excludes(channel, now) && !lease.excludes(channel, now + LEASE));
        }
        lease.revoke();
        lease.accept(request, summary);
        assert!(!lease.excludes(b"other", now), "the response was overtaken");
        assert!(may_match(&[Fingerprint::of_prefix(b"")], b"any"));
    }

    #[tokio::test]
    async fn confirmations_outwait_an_unreachable_holder_also_after_a_restart() {
        for has_restarted in [false, true] {
            let now = Instant::now() - LEASE + MARGIN;
            let grants = Grants::new(if has_restarted { now } else { now - LEASE });
            assert_eq!(grant(&grants, 0, now), !has_restarted);
            assert!(subscribe(&grants, 1, now).is_some());
            assert!(subscribe(&grants, 1, now).is_some(), "the same channel");
            subscribe(&grants, 2, now).unwrap().completion().await;
            assert!(now.elapsed() >= LEASE);
            assert!(
                !grant(&grants, 3, now + LEASE),
                "a subscription is being added"
            );
            assert!(grant(&grants, 2, now + LEASE));
        }
    }

    #[tokio::test]
    async fn frequent_subscriptions_revoke_once() {
        let grants = Grants::new(Instant::now());
        let mut now = Instant::now() + 100 * LEASE;
        assert!(grant(&grants, 0, now));
        let revocation = grants.on_subscription(1, now, std::iter::empty(), |_| ready(()));
        revocation.unwrap().completion().await;
        assert!(Instant::now() < now, "the lease has not expired");
        for created in 1..10 {
            now += LEASE / 2;
            assert!(
                !grant(&grants, created, now) && subscribe(&grants, created + 1, now).is_none()
            );
        }
    }
}
