//! Commits changes of the config, and retries those that collide with another change.
//!
//! Invariant: a change is retried only if it certainly had no effect, and each attempt is built anew.

use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};
use torc_protocol::cluster_admin::{AdminError, AdminReply, AdminRequest, NodeStatus};
use torc_ring::auth::Credential;
use torc_ring::{Config, ConfigVersion, Extensions};

use super::Handle;

/// A change waits this long at most for others to be decided.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// A change waits this long for a majority, which may have just returned: a reconnection and some rounds of pings.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(4);
/// A majority that is reachable decides some change within this time.
const DECISION_TIME_MAX: Duration = Duration::from_secs(1);
const MAJORITY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A member that was heard from within this time counts as reachable, in microseconds.
const SILENCE_MAX: u64 = 3_000_000;
/// Maximum changes that wait on one node.
const WAITING_MAX: usize = 1_024;

/// The origin of a config change. The default is the node itself.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Requester {
    /// Each attempt is authorized against the config that it changes.
    pub credential: Option<Credential>,
    /// The time at which the client stops waiting for a response.
    pub deadline: Option<Instant>,
}

/// Orders a node's config changes, so that only the first one competes with those of other nodes.
#[derive(Debug)]
pub(super) struct ChangeQueue {
    slots: Semaphore,
    turn: Mutex<()>,
}

impl Default for ChangeQueue {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(WAITING_MAX),
            turn: Mutex::default(),
        }
    }
}

/// Commits the request that `build` returns, and returns the reply with the value that was built along with it.
/// `build` runs again after each collision, and must not commit a change itself.
pub(super) async fn commit<T, E, F>(
    handle: &Handle,
    client: Requester,
    build: impl Fn() -> F,
) -> Result<(AdminReply, T), E>
where
    E: From<AdminError>,
    F: Future<Output = Result<(AdminRequest, T), E>>,
{
    let (began, first_version) = (Instant::now(), applied_version(handle));
    // The last attempt needs time too, or its outcome would be unknown.
    let budget = client.deadline.map(|at| (at - began) * 3 / 4);
    let give_up_at = began + budget.map_or(RETRY_TIMEOUT, |it| it.min(RETRY_TIMEOUT));
    let cause_of_timeout = || {
        if began.elapsed() >= DECISION_TIME_MAX && applied_version(handle) == first_version {
            AdminError::NoMajority
        } else {
            AdminError::Contended
        }
    };
    let queue = &handle.0.config_changes;
    let _slot = queue.slots.try_acquire().map_err(|_| AdminError::TooMany)?;
    let majority_by = give_up_at.min(began + MAJORITY_TIMEOUT);
    await_majority(handle, majority_by).await?;
    let turn = timeout_at(give_up_at, queue.turn.lock()).await;
    let turn = turn.map_err(|_| cause_of_timeout())?;
    loop {
        let (request, value) = build().await?;
        // The client chose the version of a ring commit, so a newer one is not a collision.
        let is_pinned = matches!(request, AdminRequest::Commit { .. });
        match submit(handle, client, request).await {
            Ok(reply) => {
                drop(turn);
                if let AdminReply::Committed { version, .. } = reply {
                    await_applied(handle, version, give_up_at).await;
                }
                return Ok((reply, value));
            }
            Err(AdminError::Contended | AdminError::Overtaken { .. }) => {}
            Err(AdminError::Moved { .. }) if !is_pinned => {}
            Err(error) => return Err(error.into()),
        }
        // A random pause keeps competing nodes from colliding again.
        sleep(Duration::from_millis(crate::random::in_range(2..30))).await;
        if Instant::now() >= give_up_at {
            return Err(cause_of_timeout().into());
        }
        await_majority(handle, majority_by).await?;
    }
}

fn applied_version(handle: &Handle) -> ConfigVersion {
    let view = handle.view();
    view.map_or(ConfigVersion(0), |view| view.config.version)
}

/// Waits until this node serves with this version, so that the client's next request sees its change. The version
/// before it may still be waiting for the disk. The change stands after `deadline` too.
async fn await_applied(handle: &Handle, version: ConfigVersion, deadline: Instant) {
    while applied_version(handle) < version && Instant::now() < deadline {
        sleep(APPLY_POLL_INTERVAL).await;
    }
}

/// Makes one attempt. Its outcome is unknown if it is undecided at the client's deadline.
async fn submit(
    handle: &Handle,
    client: Requester,
    request: AdminRequest,
) -> Result<AdminReply, AdminError> {
    let version = ConfigVersion(applied_version(handle).0 + 1);
    let reply = handle.admin(request.by(client.credential));
    let Some(deadline) = client.deadline else {
        return reply.await;
    };
    let reply = timeout_at(deadline, reply).await;
    reply.unwrap_or(Err(AdminError::Unknown { version }))
}

/// Fails unless a majority is reachable by `deadline`. A proposal without one could be decided much later.
async fn await_majority(handle: &Handle, deadline: Instant) -> Result<(), AdminError> {
    while lacks_majority(handle).await {
        if Instant::now() >= deadline {
            return Err(AdminError::NoMajority);
        }
        sleep(MAJORITY_POLL_INTERVAL).await;
    }
    Ok(())
}

async fn lacks_majority(handle: &Handle) -> bool {
    let dead = handle.state().dead;
    let is_minority = |config: &Config, alive: usize| 2 * alive <= config.voters().count();
    let is_suspected = handle.view().is_some_and(|view| {
        let alive = view.config.voters().filter(|it| !dead.contains(&it.id));
        is_minority(&view.config, alive.count())
    });
    if !is_suspected {
        return false;
    }
    // Pings notice sooner than gossip that a member is back.
    let Ok(AdminReply::Status(status)) = handle.admin(AdminRequest::Status).await else {
        return false;
    };
    let is_heard = |node: &&NodeStatus| node.silent_us.is_some_and(|it| it < SILENCE_MAX);
    let is_voter = |node: &&NodeStatus| status.config.voters().any(|it| it.id == node.member.id);
    let heard = status.nodes.iter().filter(is_heard).filter(is_voter);
    is_minority(&status.config, heard.count())
}

/// Applies `edit` to the newest config's extensions and returns its result once a majority has stored the
/// change. `edit` runs again when another change was decided first. The change is the node's own: no token
/// is checked.
///
/// # Errors
/// The error of `edit`, or the reason why the change was not agreed.
pub async fn update_extensions<T, E: From<AdminError>>(
    handle: &Handle,
    edit: impl FnMut(&Config, &mut Extensions) -> Result<T, E>,
) -> Result<T, E> {
    update_extensions_by(handle, Requester::default(), edit).await
}

/// Like [`update_extensions`], on behalf of `client`.
pub(super) async fn update_extensions_by<T, E: From<AdminError>>(
    handle: &Handle,
    client: Requester,
    edit: impl FnMut(&Config, &mut Extensions) -> Result<T, E>,
) -> Result<T, E> {
    let edit = parking_lot::Mutex::new(edit);
    let build = || async {
        let request = AdminRequest::Status.by(client.credential);
        let AdminReply::Status(status) = handle.admin(request).await? else {
            return Err(E::from(AdminError::NotServing));
        };
        let mut extensions = Box::new(status.config.extensions.clone());
        let result = edit.lock()(&status.config, &mut extensions)?;
        let request = AdminRequest::SetExtensions {
            version: status.config.version,
            extensions,
        };
        Ok((request, result))
    };
    Ok(commit(handle, client, build).await?.1)
}
