//! Queries between members, for monitoring and pub/sub: one request and one response on a bidirectional stream.
//!
//! Invariant: a query is sent only to a peer whose hello offers it, so it needs no cluster version. QUIC's stream limit
//! bounds the queries in progress. The transport does not interpret their content.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use torc_ring::NodeId;

use super::connection::rest;
use super::error::Reason;
use super::peer::Peer;
use super::{Inner, Transport};

/// Timeout of a query, on both sides.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Room for a batch of pub/sub messages that ends with the largest. Nodes before 0.4.0 take 1 KiB.
const REQUEST_BYTES_MAX: usize = 12 << 20;
const RESPONSE_BYTES_MAX: usize = 2 << 20;
/// Maximum queries that wait for the task that responds.
const QUEUED_MAX: usize = 64;
/// How often [`Transport::silence`] looks at a connection within its patience.
const SILENCE_CHECKS: u32 = 10;

/// A request, and the channel for its response. An empty response means that the request is not understood.
#[doc(hidden)]
pub type Query = (Bytes, oneshot::Sender<Bytes>);

/// The reason that a query has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum QueryError {
    Unreachable,
    Timeout,
    Unsupported,
}

/// Changes whenever a datagram arrives from a peer. A process that runs acknowledges every packet, however busy it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Activity {
    link: u64,
    datagrams: u64,
}

impl Transport {
    /// Returns whether there is a connection on which a query could reach this peer.
    #[doc(hidden)]
    pub fn is_linked(&self, node: NodeId) -> bool {
        let peer = self.0.peer(node);
        peer.is_some_and(|peer| !peer.is_cut() && peer.chosen.borrow().is_some())
    }

    /// Returns a peer's activity and round trip; `None` without a connection.
    #[doc(hidden)]
    pub fn activity(&self, node: NodeId) -> Option<(Activity, Duration)> {
        let link = self.0.peer(node)?.chosen.borrow().clone()?;
        let stats = link.connection.stats();
        let activity = Activity {
            link: link.id,
            datagrams: stats.udp_rx.datagrams,
        };
        Some((activity, stats.path.rtt))
    }

    /// Resolves once nothing has arrived from a connected peer for `patience` and two round trips, and returns its
    /// activity then. The caller must have sent it something. A pause of this process does not count as silence.
    #[doc(hidden)]
    pub async fn silence(&self, node: NodeId, patience: Duration) -> Activity {
        let (mut last, mut silent_for) = (None, Duration::ZERO);
        let interval = patience / SILENCE_CHECKS;
        loop {
            sleep(interval).await;
            match self.activity(node) {
                Some((activity, round_trip)) if Some(activity) == last => {
                    silent_for += interval;
                    if silent_for >= patience + 2 * round_trip {
                        return activity;
                    }
                }
                other => (last, silent_for) = (other.map(|it| it.0), Duration::ZERO),
            }
        }
    }

    /// Returns the queries that arrive from now on. Only the first caller gets any.
    pub(crate) fn queries(&self) -> mpsc::Receiver<Query> {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let _ = self.0.queries.set(sender);
        receiver
    }

    /// Sends a query to a member, or to this node itself.
    #[doc(hidden)]
    pub async fn query(&self, to: NodeId, request: Bytes) -> Result<Bytes, QueryError> {
        let inner = &self.0;
        let exchange = async {
            if to == inner.settings.node {
                return inner.ask_locally(request).await;
            }
            let peer = inner.peer(to).filter(|peer| !peer.is_cut())?;
            let link = peer.chosen.borrow().clone()?;
            if !link.serves_queries {
                return Some(Bytes::new());
            }
            let (out, mut from) = link.connection.open_bi().await.ok()?;
            inner.write_whole(&peer, out, request).await?;
            inner.read_whole(&peer, &mut from, RESPONSE_BYTES_MAX).await
        };
        match timeout(TIMEOUT, exchange).await {
            Ok(Some(response)) if response.is_empty() => Err(QueryError::Unsupported),
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(QueryError::Unreachable),
            Err(_) => Err(QueryError::Timeout),
        }
    }
}

impl Inner {
    async fn ask_locally(&self, request: Bytes) -> Option<Bytes> {
        let (reply, response) = oneshot::channel();
        self.queries.get()?.send((request, reply)).await.ok()?;
        response.await.ok()
    }

    async fn write_whole(&self, peer: &Peer, mut out: SendStream, bytes: Bytes) -> Option<()> {
        self.metrics.sent(peer.counted(), bytes.len() as u64);
        out.write_chunk(bytes).await.ok()?;
        out.finish().ok()
    }

    async fn read_whole(&self, peer: &Peer, from: &mut RecvStream, most: usize) -> Option<Bytes> {
        let bytes = rest(from, most).await.ok()??;
        self.metrics.received(peer.counted(), bytes.len() as u64);
        Some(bytes)
    }
}

/// Responds to a query of a member, or resets its stream.
pub(super) async fn serve(inner: Arc<Inner>, peer: Arc<Peer>, stream: (SendStream, RecvStream)) {
    let (mut out, mut from) = stream;
    let respond = async {
        if !peer.is_member() {
            inner.metrics.refused(Reason::Guest.label());
            return None;
        }
        let request = inner.read_whole(&peer, &mut from, REQUEST_BYTES_MAX);
        let request = request.await.filter(|_| !peer.is_cut())?;
        inner.ask_locally(request).await
    };
    if let Ok(Some(response)) = timeout(TIMEOUT, respond).await {
        let _ = timeout(TIMEOUT, inner.write_whole(&peer, out, response)).await;
    } else {
        let _ = out.reset(0_u32.into());
    }
}
