//! Graceful shutdown.

use std::future::Future;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use torc_protocol::shard_io::Input;
use torc_storage::Store;

use super::NodeError;
use crate::logs::{info, warn};
use crate::runtime::shard_task::{Mail, ShardSenders};
use crate::service::Handle;
use crate::transport::Transport;

/// Minimum time for operations in flight to finish after their clients are disconnected.
const DRAIN_TIME_MIN: Duration = Duration::from_millis(500);
/// Minimum time for the shards to save their Merkle trees. Without those, the next start has to scan all partitions to
/// rebuild them.
const SAVE_TIME_MIN: Duration = Duration::from_secs(1);
/// The longest that a watch waits on a node that is stopping.
const END_WATCHES_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node that has left the ring waits for the queue to accept its remaining change events.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits until a node that has left the ring has published its remaining change events, which no other node will
/// publish. Gives up on `stop` or after `FLUSH_TIMEOUT`.
pub(super) async fn flush_change_feed(
    handle: &Handle,
    stop: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    let Some(outbox) = &handle.side().outbox else {
        return Ok(());
    };
    let published = async {
        while outbox.waiting().0 > 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = published => return Ok(()),
        () = stop => {}
        () = tokio::time::sleep(FLUSH_TIMEOUT) => {}
    }
    let count = outbox.waiting().0;
    Err(NodeError::Untold { count })
}

/// Runs `work` and meanwhile responds to all watches, so that a closing listener does not wait for them to time out.
/// It does so repeatedly, because a connection's last request may be a new watch.
pub(super) async fn ending_watches<T>(inlets: &[ShardSenders], work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        for inlet in inlets {
            let _ = inlet.mail.send(Mail::Control(Input::Stop));
        }
        if let Ok(done) = tokio::time::timeout(END_WATCHES_INTERVAL, &mut work).await {
            return done;
        }
    }
}

/// The components to shut down.
pub(super) struct Stopping {
    pub(super) handle: Handle,
    pub(super) listeners: Vec<JoinHandle<()>>,
    pub(super) inlets: Vec<ShardSenders>,
    pub(super) transport: Transport,
    pub(super) store: Store,
}

impl Stopping {
    /// Stops accepting requests, drains those in flight, stops peer traffic, and then closes the store.
    pub(super) async fn stop(self, limit: Duration, end_cluster: impl FnOnce()) {
        info!("stopping");
        self.handle.update_state(|state| state.stopping = true);
        let until = tokio::time::Instant::now() + limit;
        let listeners = futures_util::future::join_all(self.listeners);
        let listeners = ending_watches(&self.inlets, listeners);
        if tokio::time::timeout_at(until, listeners).await.is_err() {
            warn!("timed out stopping the listeners");
        }
        // The listeners may have used up the whole timeout, so the remaining steps get a minimum time.
        drain(&self.inlets, until.max(soon(DRAIN_TIME_MIN))).await;
        end_cluster();
        self.transport.stop().await;
        // No more input can arrive, so the shards can save their Merkle trees.
        for inlet in &self.inlets {
            let _ = inlet.mail.send(Mail::Control(Input::Save));
        }
        drain(&self.inlets, until.max(soon(SAVE_TIME_MIN))).await;
        let store = self.store;
        let closed = tokio::task::spawn_blocking(move || store.close()).await;
        if let Ok(Err(error)) = closed {
            warn!(%error, "failed to close the store cleanly; it will recover at the next start");
        }
        if let Some(exporter) = self.handle.trace_exporter() {
            exporter.stop().await;
        }
        info!("stopped");
    }
}

async fn drain(inlets: &[ShardSenders], until: tokio::time::Instant) {
    let waits: Vec<oneshot::Receiver<()>> = inlets
        .iter()
        .filter_map(|inlet| {
            let (done, wait) = oneshot::channel();
            inlet.mail.send(Mail::Drain(done)).ok().map(|()| wait)
        })
        .collect();
    let all = futures_util::future::join_all(waits);
    if tokio::time::timeout_at(until, all).await.is_err() {
        warn!("shutdown timed out with requests still in flight");
    }
}

fn soon(time: Duration) -> tokio::time::Instant {
    tokio::time::Instant::now() + time
}
