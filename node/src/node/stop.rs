//! Stops a node's parts in order.

use std::future::Future;
use std::time::Duration;

use tokio::sync::oneshot;
use torc_protocol::shard_io::Input;
use torc_storage::Store;
use tracing::{info, warn};

use super::NodeError;
use crate::http::Servers;
use crate::runtime::shard_task::{Inlets, Mail};
use crate::service::Handle;
use crate::transport::Transport;

/// Time that requests have at least to end when no client waits for them any more.
const DRAIN_LEAST: Duration = Duration::from_millis(500);
/// Time that the shards have at least to write down what they know of their partitions; without that, the next start
/// reads all of them.
const SAVE_LEAST: Duration = Duration::from_secs(1);
/// How long a node that has left waits for the queue to take what it has to tell.
const TELL_MAX: Duration = Duration::from_secs(600);

/// A node that has left is the only one that tells of its last changes: it goes when it has, or when it is told to
/// stop, or when the queue has not taken them for long.
pub(super) async fn tell_rest(
    handle: &Handle,
    stop: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    let Some(outbox) = &handle.side().outbox else {
        return Ok(());
    };
    let told = async {
        while outbox.waiting().0 > 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = told => return Ok(()),
        () = stop => {}
        () = tokio::time::sleep(TELL_MAX) => {}
    }
    let count = outbox.waiting().0;
    Err(NodeError::Untold { count })
}

/// What is stopped in order.
pub(super) struct Stopping {
    pub(super) handle: Handle,
    pub(super) servers: Servers,
    pub(super) inlets: Vec<Inlets>,
    pub(super) transport: Transport,
    pub(super) store: Store,
}

impl Stopping {
    /// No new request, then no open one, then no message, then no write.
    pub(super) async fn stop(self, limit: Duration, end_cluster: impl FnOnce()) {
        info!("stopping");
        self.handle.update_state(|state| state.stopping = true);
        let until = tokio::time::Instant::now() + limit;
        // Watches are answered now: nobody must wait for the end of theirs.
        for inlet in &self.inlets {
            let _ = inlet.mail.send(Mail::Control(Input::Stop));
        }
        if tokio::time::timeout_at(until, self.servers.done)
            .await
            .is_err()
        {
            warn!("timed out stopping the HTTP listeners");
        }
        // Connections are cut when the time is over: what is left of it is not enough for the rest.
        drain(&self.inlets, until.max(soon(DRAIN_LEAST))).await;
        end_cluster();
        self.transport.stop().await;
        // Nothing comes any more: what the shards know of their partitions is written down.
        for inlet in &self.inlets {
            let _ = inlet.mail.send(Mail::Control(Input::Save));
        }
        drain(&self.inlets, until.max(soon(SAVE_LEAST))).await;
        let store = self.store;
        let closed = tokio::task::spawn_blocking(move || store.close()).await;
        if let Ok(Err(error)) = closed {
            warn!(%error, "failed to close the store cleanly; it will recover at the next start");
        }
        info!("stopped");
    }
}

async fn drain(inlets: &[Inlets], until: tokio::time::Instant) {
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
