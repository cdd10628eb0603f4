//! Closes a connection whose peer has stopped acknowledging packets.
//!
//! QUIC's idle timeout would need several keep-alives per timeout on every connection, so their total would grow with the
//! square of the cluster. Here silence counts only once something was sent. It is counted in checks, so that a pause of
//! this process closes nothing.

use std::time::Duration;

use futures_util::FutureExt;
use torc_ring::NodeId;

use super::Transport;
use super::error::Reason;
use super::peer::Link;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Checks without a response after which a connection is closed.
const SILENT_CHECKS_MAX: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// Packets with data or a ping that were sent, and datagrams that were received, at the last check.
    counts: (u64, u64),
    silent_checks: u32,
}

impl Watchdog {
    /// Returns for how many checks a response has been outstanding.
    fn check(&mut self, sent: u64, received: u64) -> u32 {
        let before = std::mem::replace(&mut self.counts, (sent, received));
        if received != before.1 {
            self.silent_checks = 0;
        } else if sent != before.0 || self.silent_checks > 0 {
            self.silent_checks += 1;
        }
        self.silent_checks
    }
}

impl Transport {
    /// Returns whether there is a connection with a peer, on which no response is overdue.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        let peer = self.0.peer(node).filter(|peer| !peer.is_cut());
        let link = peer.and_then(|peer| peer.chosen.borrow().clone());
        link.is_some_and(|link| link.watchdog.lock().silent_checks == 0)
    }
}

impl Link {
    /// Call it every [`CHECK_INTERVAL`].
    pub(super) fn close_if_silent(&self) {
        let stats = self.connection.stats();
        let sent = stats.frame_tx.stream + stats.frame_tx.reset_stream + stats.frame_tx.ping;
        let silent_checks = self.watchdog.lock().check(sent, stats.udp_rx.datagrams);
        match silent_checks {
            0 => {}
            // QUIC's own retransmissions back off.
            1..SILENT_CHECKS_MAX => self.probe(),
            _ => self.close(Reason::Idle, "no response"),
        }
    }

    /// Sends a packet that the peer acknowledges and otherwise ignores: the reset of an empty stream. If no stream is
    /// free, other packets are in flight.
    pub(super) fn probe(&self) {
        if let Some(Ok(mut stream)) = self.connection.open_uni().now_or_never() {
            let _ = stream.reset(0_u32.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_a_packet_until_any_response() {
        let mut watchdog = Watchdog::default();
        let counts = [(1, 1), (1, 1), (2, 1), (2, 1), (3, 1), (3, 2), (3, 2)];
        let silent = counts.map(|(sent, received)| watchdog.check(sent, received));
        assert_eq!(silent, [0, 0, 1, 2, 3, 0, 0]);
    }
}
