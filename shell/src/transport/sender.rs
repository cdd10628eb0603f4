//! A peer's sending side: one task writes batches of small messages, one sends large messages on their own streams, and
//! one keeps a member connected.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::SendStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Inner;
use super::connection::{self, KIND_GOSSIP, KIND_MESSAGE};
use super::error::Reason;
use super::peer::{Link, Peer, Role};
use super::queue::Large;
use super::tls::{BULK_WINDOW, STREAM_WINDOW, WAN_UNI_STREAMS_MAX};
use crate::logs::error;
use crate::scheduling::yield_to_others;

/// Initial and maximum delay between connection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A connection that lived for less counts as a failed attempt.
const LIVED: Duration = Duration::from_secs(5);
/// Head start of the node whose connection wins, so that two nodes seldom dial each other at once.
const HEAD_START: Duration = Duration::from_millis(100);
/// Interval for dropping old messages from a disconnected peer's queue.
const DISCARD_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for sending a gossip message; the next one supersedes it.
const GOSSIP_TIME: Duration = Duration::from_secs(2);

/// Starts a peer's tasks; they end when it is retired.
pub(super) fn start(inner: &Arc<Inner>, peer: &Arc<Peer>) {
    tokio::spawn(write_small(inner.clone(), peer.clone()));
    tokio::spawn(write_large(inner.clone(), peer.clone()));
    tokio::spawn(keep_connected(inner.clone(), peer.clone()));
}

/// Writes small messages to the chosen connection, and reports when the link goes up or down.
async fn write_small(inner: Arc<Inner>, peer: Arc<Peer>) {
    let mut chosen = peer.chosen.subscribe();
    let mut role = peer.role.subscribe();
    let mut announced = None;
    loop {
        let link = chosen.borrow_and_update().clone();
        announce(&inner, &peer, &mut announced, link.as_deref());
        let Some(link) = link else {
            if *role.borrow_and_update() == Role::Retired {
                return;
            }
            tokio::select! {
                _ = chosen.changed() => {}
                _ = role.changed() => {}
                () = sleep(DISCARD_INTERVAL) => inner.shed(peer.queue.discard_old(Instant::now())),
            }
            continue;
        };
        let mut out = link.out.lock().await;
        let broken = loop {
            if !drain(&inner, &peer, &mut out).await {
                break true;
            }
            tokio::select! {
                biased;
                _ = chosen.changed() => break false,
                () = peer.queue.small.notified() => {}
            }
            if inner.settings.has_many_senders {
                // This task runs right after the shard that woke it, and so before the other runnable ones.
                yield_to_others().await;
            }
        };
        drop(out);
        if broken {
            // Usually the connection is already closed. If only the stream is, it cannot be reopened either.
            link.close(Reason::Idle, "the stream for small messages is closed");
            wait_for_other(&mut chosen, &link).await;
        }
    }
}

/// Writes until the queue is empty; false when the connection is broken.
async fn drain(inner: &Inner, peer: &Peer, out: &mut SendStream) -> bool {
    loop {
        let (batch, dropped) = peer.queue.take(Instant::now());
        inner.shed(dropped);
        let Some(batch) = batch else { return true };
        let len = batch.bytes.len() as u64;
        if out.write_chunk(batch.bytes).await.is_err() {
            inner.metrics.lost(peer.node, u64::from(batch.frames));
            return false;
        }
        inner.metrics.sent(peer.counted(), len);
    }
}

fn announce(inner: &Inner, peer: &Peer, announced: &mut Option<u64>, link: Option<&Link>) {
    let process = link.map(|link| link.process);
    if *announced == process {
        return;
    }
    if announced.is_some() {
        inner.inbound.on_link(peer.node, false);
    }
    if process.is_some() {
        inner.inbound.on_link(peer.node, true);
    }
    *announced = process;
}

/// Waits until the broken `link` is no longer chosen; its receive task will remove it.
async fn wait_for_other(chosen: &mut watch::Receiver<Option<Arc<Link>>>, link: &Link) {
    let other = chosen.wait_for(|now| now.as_ref().is_none_or(|now| now.id != link.id));
    let _ = timeout(Duration::from_secs(1), other).await;
}

/// Returns the bytes of [`BULK_WINDOW`] that a message holds until it is acknowledged. Messages use at most half of the
/// streams that the peer allows, so that gossip always gets one.
pub(super) fn window_share(peer: &Peer, link: &Link, payload: usize) -> usize {
    let streams = if peer.is_remote() {
        WAN_UNI_STREAMS_MAX
    } else {
        link.streams
    };
    let least = BULK_WINDOW / (streams / 2);
    payload.clamp(least as usize, STREAM_WINDOW as usize)
}

/// Hands large messages to streams of their own, as far as the window allows.
async fn write_large(inner: Arc<Inner>, peer: Arc<Peer>) {
    let mut chosen = peer.chosen.subscribe();
    let mut role = peer.role.subscribe();
    loop {
        let link = chosen.borrow_and_update().clone();
        let Some(link) = link else {
            if *role.borrow_and_update() == Role::Retired {
                return;
            }
            tokio::select! {
                _ = chosen.changed() => {}
                _ = role.changed() => {}
            }
            continue;
        };
        let Ok(mut slot) = peer.bulk.clone().acquire_many_owned(STREAM_WINDOW).await else {
            return;
        };
        let (next, dropped) = peer.queue.take_large(Instant::now());
        inner.shed(dropped);
        let Some((message, payload)) = next else {
            drop(slot);
            tokio::select! {
                _ = chosen.changed() => {}
                () = peer.queue.large.notified() => {}
            }
            continue;
        };
        drop(slot.split(STREAM_WINDOW as usize - window_share(&peer, &link, payload)));
        let (inner, peer) = (inner.clone(), peer.clone());
        tokio::spawn(async move {
            match send_large(&link, message, payload).await {
                Some(len) => inner.metrics.sent(peer.counted(), len),
                None => inner.metrics.lost(peer.node, 1),
            }
            drop(slot);
        });
    }
}

/// Sends one message on its own stream, and returns the bytes sent.
async fn send_large(link: &Link, message: Large, payload: usize) -> Option<u64> {
    let (bytes, _transit) = match message {
        Large::Encoded(bytes) => (bytes, None),
        Large::Message(message, transit) => {
            let is_slow = message.is_slow();
            let encode = move || {
                let mut out = BytesMut::with_capacity(payload + (payload >> 3));
                message.encode(&mut out).map(|_| out.freeze())
            };
            let encoded = if is_slow {
                tokio::task::spawn_blocking(encode).await.ok()?
            } else {
                encode()
            };
            match encoded {
                Ok(bytes) => (bytes, Some(transit)),
                Err(error) => {
                    error!(%error, "dropped a message to a peer");
                    return None;
                }
            }
        }
    };
    let len = bytes.len() as u64 + 1;
    let mut out = link.connection.open_uni().await.ok()?;
    let mut chunks = [Bytes::from_static(&[KIND_MESSAGE]), bytes];
    out.write_all_chunks(&mut chunks).await.ok()?;
    out.finish().ok()?;
    // Hold the slot until the peer has the message, which bounds what QUIC buffers for this peer.
    out.stopped()
        .await
        .ok()
        .filter(Option::is_none)
        .map(|_| len)
}

/// Sends one gossip message on its own stream, or drops it if the previous few are still in flight.
pub(super) fn send_gossip(inner: &Arc<Inner>, peer: &Arc<Peer>, bytes: Bytes) {
    let link = peer.chosen.borrow().clone();
    let (Some(link), Ok(slot)) = (link, peer.gossip.clone().try_acquire_owned()) else {
        return;
    };
    let (inner, counted) = (inner.clone(), peer.counted());
    tokio::spawn(async move {
        let len = bytes.len() as u64 + 1;
        let send = async {
            let mut out = link.connection.open_uni().await.ok()?;
            // Liveness must not wait behind values.
            let _ = out.set_priority(1);
            out.write_all_chunks(&mut [Bytes::from_static(&[KIND_GOSSIP]), bytes])
                .await
                .ok()?;
            out.finish().ok()
        };
        if let Ok(Some(())) = timeout(GOSSIP_TIME, send).await {
            inner.metrics.sent(counted, len);
        }
        drop(slot);
    });
}

/// Dials a member whenever there is no connection with it.
async fn keep_connected(inner: Arc<Inner>, peer: Arc<Peer>) {
    let mut chosen = peer.chosen.subscribe();
    let mut role = peer.role.subscribe();
    let mut backoff = BACKOFF_MIN;
    let mut linked_at = None;
    loop {
        let addr = match &*role.borrow_and_update() {
            Role::Retired => return,
            Role::Guest => None,
            Role::Member { addr, .. } => Some(addr.clone()),
        };
        let linked = chosen.borrow_and_update().is_some();
        let Some(addr) = addr.filter(|_| !linked) else {
            if linked {
                linked_at.get_or_insert_with(Instant::now);
            }
            tokio::select! {
                _ = chosen.changed() => {}
                _ = role.changed() => {}
            }
            continue;
        };
        let lived = linked_at.take().map(|at| at.elapsed());
        let wait = match lived {
            Some(lived) if lived < LIVED => grow(&mut backoff),
            Some(_) | None if inner.settings.node > peer.node && backoff == BACKOFF_MIN => {
                HEAD_START
            }
            Some(_) => Duration::ZERO,
            None if backoff == BACKOFF_MIN => Duration::ZERO,
            None => backoff,
        };
        let turn = async {
            sleep(wait).await;
            inner.dial_turns.wait().await
        };
        let turn = tokio::select! {
            _ = chosen.changed() => continue,
            _ = role.changed() => continue,
            turn = turn => turn,
        };
        match turn
            .run(connection::dial(&inner, &addr, Some(peer.node)))
            .await
        {
            Ok(_) => backoff = BACKOFF_MIN,
            Err(error) => {
                if let Some(reason) = error.reason().filter(|reason| !reason.is_ordinary()) {
                    peer.note_refusal(reason);
                }
                inner.log_failure(&peer.node.to_string(), &error);
                grow(&mut backoff);
            }
        }
    }
}

/// Doubles the backoff, with jitter, so that disconnected nodes do not redial in lockstep.
fn grow(backoff: &mut Duration) -> Duration {
    let next = backoff.mul_f64(crate::random::in_range(1.5..2.5));
    *backoff = next.min(BACKOFF_MAX);
    *backoff
}
