//! Carries chitchat's messages over the peer connections.
//!
//! An exchange gives each side the other's heartbeat, whichever began it. In a small cluster every pair would have two
//! in each round, so this skips those with a peer that was just heard. A silent peer is never skipped.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport as ChitchatTransport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::Arrivals;
use crate::transport::Transport;

/// Adapts the peer connections to chitchat's transport interface.
#[derive(Clone)]
pub(super) struct Carrier {
    transport: Transport,
    /// Outlives a restart of chitchat.
    arrivals: Arc<tokio::sync::Mutex<mpsc::Receiver<(SocketAddr, Bytes)>>>,
    recent: Arc<Mutex<RecentExchanges>>,
}

impl Carrier {
    pub(super) fn new(transport: Transport, arrivals: Arrivals, interval: Duration) -> Self {
        Self {
            transport,
            arrivals: Arc::new(tokio::sync::Mutex::new(arrivals.0)),
            recent: Arc::new(Mutex::new(RecentExchanges::new(interval))),
        }
    }

    /// Lets the next round reach every peer, because this node has something new to tell.
    pub(super) fn on_change(&self) {
        self.recent.lock().until.clear();
    }
}

#[async_trait]
impl ChitchatTransport for Carrier {
    async fn open(&self, _listen: SocketAddr) -> Result<Box<dyn Socket>, anyhow::Error> {
        Ok(Box::new(self.clone()))
    }
}

#[async_trait]
impl Socket for Carrier {
    async fn send(
        &mut self,
        to: SocketAddr,
        message: ChitchatMessage,
    ) -> Result<(), anyhow::Error> {
        let is_needless = matches!(message, ChitchatMessage::Syn { .. })
            && self.recent.lock().contains(to, Instant::now());
        if !is_needless {
            self.transport
                .send_gossip(to, message.serialize_to_vec().into());
        }
        Ok(())
    }

    async fn recv(&mut self) -> Result<(SocketAddr, ChitchatMessage), anyhow::Error> {
        let mut arrivals = self.arrivals.lock().await;
        loop {
            let Some((from, bytes)) = arrivals.recv().await else {
                // The node is shutting down; `stop` will end this task.
                return std::future::pending().await;
            };
            match ChitchatMessage::deserialize(&mut &bytes[..]) {
                Ok(message) => {
                    if let ChitchatMessage::Syn { .. } | ChitchatMessage::SynAck { .. } = message {
                        self.recent.lock().insert(from, Instant::now());
                    }
                    return Ok((from, message));
                }
                Err(error) => tracing::debug!(%from, %error, "failed to decode a gossip message"),
            }
        }
    }
}

/// The peers whose heartbeats arrived within the last one and a half rounds.
struct RecentExchanges {
    lifetime: Duration,
    until: BTreeMap<SocketAddr, Instant>,
}

impl RecentExchanges {
    fn new(interval: Duration) -> Self {
        Self {
            lifetime: interval * 3 / 2,
            until: BTreeMap::new(),
        }
    }

    fn insert(&mut self, peer: SocketAddr, now: Instant) {
        self.until.retain(|_, until| now < *until);
        self.until.insert(peer, now + self.lifetime);
    }

    fn contains(&self, peer: SocketAddr, now: Instant) -> bool {
        self.until.get(&peer).is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_skipped_for_one_round() {
        let (interval, start) = (Duration::from_millis(100), Instant::now());
        let [peer, other] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut recent = RecentExchanges::new(interval);
        recent.insert(peer, start);
        assert!(recent.contains(peer, start + interval));
        assert!(!recent.contains(other, start + interval));
        assert!(!recent.contains(peer, start + 2 * interval));
        recent.insert(other, start + 2 * interval);
        assert_eq!(recent.until.len(), 1);
    }
}
