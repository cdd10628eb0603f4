//! Reads this node's copies of a peer's records, before that peer discards its own to heal without disk space.
//!
//! Invariant: this node confirms a request only after it has read all those records since the request, and found no damage.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use torc_protocol::fitness;
use torc_ring::NodeId;
use torc_ring::spans::Span;
use torc_storage::Store;

use super::RuntimeHandle;
use crate::logs::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Serves the peers' requests, one at a time, for as long as it is polled.
pub(super) async fn serve(handle: &RuntimeHandle, store: &Store) {
    loop {
        sleep(POLL_INTERVAL).await;
        let state = handle.state();
        for (&peer, checks) in &state.peer_checks {
            if let Some(request) = checks
                .requested
                .filter(|it| !state.checks.passed.contains(it))
                && is_sound(handle, store, peer, request).await
            {
                info!(%peer, "checked the records that a damaged peer will discard; all are sound");
                handle.update_state(|state| {
                    let open = || state.peer_checks.values().filter_map(|it| it.requested);
                    state
                        .checks
                        .passed
                        .retain(|&old| open().any(|it| it == old));
                    state.checks.passed.insert(request);
                });
            }
        }
    }
}

/// Returns whether all records that `peer` may discard can be read here. Gives up once the peer has withdrawn its `request`.
async fn is_sound(handle: &RuntimeHandle, store: &Store, peer: NodeId, request: u64) -> bool {
    let Some(view) = handle.view() else {
        return false;
    };
    let spans: Arc<[Span]> = fitness::shared_spares(&view, [handle.node(), peer]).collect();
    let mut done = 0;
    while done < spans.len() {
        let checks = handle.state().peer_checks.remove(&peer);
        if checks.and_then(|it| it.requested) != Some(request)
            || store.damage().is_some()
            || store.is_unreadable()
        {
            return false;
        }
        let (store, spans, began) = (store.clone(), Arc::clone(&spans), Instant::now());
        let result = spawn_blocking(move || store.check_records(&spans[done..])).await;
        let Ok(Ok(checked)) = result else {
            warn!(?result, "failed to check the records of a damaged peer");
            return false;
        };
        done += checked;
        // The pause leaves the disk to requests.
        sleep(began.elapsed()).await;
    }
    store.damage().is_none()
}
