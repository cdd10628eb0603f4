//! A connection's handshake (exchanging and validating hellos) and its receiving side.
//!
//! Invariant: only membership messages are delivered from a non-member, and anything that a peer sends costs this node
//! a bounded amount of memory and, at worst, the connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use quinn::{Connection, ConnectionError, ReadError, ReadExactError, RecvStream, SendStream};
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use torc_protocol::cluster_message::ClusterMessage;
use torc_protocol::message::{PeerBody, PeerMessage};
use torc_protocol::wire::{self, MESSAGE_LEN_MAX, WIRE_VERSION, WireError};
use torc_ring::NodeId;

use super::error::{Reason, TransportError, printable};
use super::frame::{PREFIX_LEN, Splitter, TooLong};
use super::hello::Hello;
use super::peer::{Link, Peer};
use super::queue::SMALL_LEN_MAX;
use super::{Build, Inner, query, segments, tls};
use crate::logs::debug;
use crate::pki::PEER_DNS_NAME;

/// Timeout for the TLS handshake and both hellos.
pub(super) const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// DNS resolution timeout.
const RESOLVE_TIME: Duration = Duration::from_secs(2);
/// Maximum addresses tried per name.
const ADDRESSES_MAX: usize = 4;
/// Maximum chunks read from a stream at a time.
const CHUNKS: usize = 64;
/// Messages are delivered once they have expanded to this many bytes, even if the same read has more.
const EXPANDED_BYTES_MAX: usize = 256 << 10;
/// A message that expands to more bytes does so on the blocking pool.
const EXPAND_INLINE_MAX: usize = 512 << 10;
/// Maximum time that a single-message stream may stall.
const STALL_TIME: Duration = Duration::from_secs(10);
/// Maximum bytes allocated up front on the basis of a message's announced length.
const TRUST_LEN: usize = 1 << 20;
/// Maximum length of a non-member's message in bytes.
const GUEST_LEN_MAX: usize = 4 << 20;
/// Timeout for receiving a non-member's single-message stream.
const GUEST_TIME: Duration = Duration::from_secs(5);
/// Maximum gossip message length in bytes. A full digest takes 57 bytes per member, and in releases up to 0.4.0 also per
/// restart of the last few minutes.
pub(super) const GOSSIP_LEN_MAX: usize = 1 << 20;
/// First byte of a stream with a single message.
pub(super) const KIND_MESSAGE: u8 = 1;
/// First byte of a stream with a gossip message.
pub(super) const KIND_GOSSIP: u8 = 2;

/// A refusal by this node, with its details.
type Refused = (Reason, String);

/// The reason that a connection ends.
enum End {
    /// The other side closed it, or it was lost.
    Closed(ConnectionError),
    /// The other side will send no more.
    Finished,
    /// This node refuses to continue.
    Refused(Reason, String),
}

/// Connects to `addr` (`host:port`) and exchanges hellos. `expected` is the node that should respond.
pub(super) async fn dial(
    inner: &Arc<Inner>,
    addr: &str,
    expected: Option<NodeId>,
) -> Result<NodeId, TransportError> {
    let failed = |source| TransportError::Resolve {
        addr: addr.to_owned(),
        source,
    };
    let addresses = match timeout(RESOLVE_TIME, tokio::net::lookup_host(addr)).await {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(source)) => return Err(failed(source)),
        Err(_) => return Err(failed(std::io::ErrorKind::TimedOut.into())),
    };
    let mut last = TransportError::NoAddress {
        addr: addr.to_owned(),
    };
    // Shuffle, because the caller may time out after the first address, and that one may be down.
    let mut addresses: Vec<SocketAddr> = addresses.take(ADDRESSES_MAX).collect();
    crate::random::with(|rng| addresses.shuffle(rng));
    for address in addresses {
        match timeout(HANDSHAKE_TIME, dial_one(inner, address, expected)).await {
            Ok(Ok(node)) => return Ok(node),
            Ok(Err(error)) => last = error,
            Err(_) => {
                last = TransportError::Timeout {
                    addr: address,
                    seconds: HANDSHAKE_TIME.as_secs(),
                }
            }
        }
    }
    Err(last)
}

async fn dial_one(
    inner: &Arc<Inner>,
    addr: SocketAddr,
    expected: Option<NodeId>,
) -> Result<NodeId, TransportError> {
    let config = inner.credentials.lock().client.clone();
    let connecting = inner
        .endpoint
        .connect_with(config, addr, PEER_DNS_NAME)
        .map_err(|source| TransportError::Connect { addr, source })?;
    let lost = |source| handshake_error(inner, addr, source);
    let connection = connecting.await.map_err(lost)?;
    let (mut out, mut from) = connection.open_bi().await.map_err(lost)?;
    if inner.hello(expected).send(&mut out).await.is_err() {
        return Err(lost(connection.closed().await));
    }
    let hello = receive_hello(inner, &connection, &mut from).await?;
    if let Some(expected) = expected
        && expected != hello.node
        && !inner.is_missing(hello.node)
    {
        connection.close(Reason::OtherNode.code(), expected.to_string().as_bytes());
        return Err(TransportError::OtherNode {
            addr: addr.to_string(),
            expected,
            found: hello.node,
        });
    }
    let refused = |refused| refuse(inner, &connection, refused);
    check_hello(inner, &hello, &connection).map_err(refused)?;
    let node = hello.node;
    let link = new_link(inner, hello, connection.clone(), out);
    admit(inner, node, &link, from).map_err(refused)?;
    Ok(node)
}

/// Accepts an incoming connection.
pub(super) async fn receive(inner: &Arc<Inner>, incoming: quinn::Incoming) {
    let addr = incoming.remote_address();
    let error = match timeout(HANDSHAKE_TIME, receive_one(inner, incoming)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(_) => TransportError::Timeout {
            addr,
            seconds: HANDSHAKE_TIME.as_secs(),
        },
    };
    // Key by IP: a peer dials from its listener's port, but an unknown sender's port may change each time.
    inner.log_failure(&addr.ip().to_string(), &error);
}

/// Sends its hello only once it has admitted the peer, so that a refused dial never reports success.
async fn receive_one(inner: &Arc<Inner>, incoming: quinn::Incoming) -> Result<(), TransportError> {
    let addr = incoming.remote_address();
    let lost = |source| handshake_error(inner, addr, source);
    let connection = incoming.accept().map_err(lost)?.await.map_err(lost)?;
    let (out, mut from) = connection.accept_bi().await.map_err(lost)?;
    let hello = receive_hello(inner, &connection, &mut from).await?;
    let refused = |refused| refuse(inner, &connection, refused);
    check_hello(inner, &hello, &connection).map_err(refused)?;
    inner.check_incoming(&hello, addr).await.map_err(refused)?;
    let node = hello.node;
    let link = new_link(inner, hello, connection.clone(), out);
    // The lock keeps queued messages behind the hello.
    let mut out = link.out.lock().await;
    admit(inner, node, &link, from).map_err(refused)?;
    if inner.hello(None).send(&mut out).await.is_err() {
        return Err(lost(connection.closed().await));
    }
    Ok(())
}

async fn receive_hello(
    inner: &Inner,
    connection: &Connection,
    from: &mut RecvStream,
) -> Result<Hello, TransportError> {
    match Hello::receive(from).await {
        Some(Ok(hello)) => Ok(hello),
        Some(Err(reason)) => {
            let what = "cannot decode its handshake".to_owned();
            Err(refuse(inner, connection, (reason, what)))
        }
        None => {
            let source = connection.closed().await;
            Err(handshake_error(inner, connection.remote_address(), source))
        }
    }
}

/// Describes a connection that ended during its handshake, and counts it if this node's TLS refused it.
fn handshake_error(inner: &Inner, addr: SocketAddr, source: ConnectionError) -> TransportError {
    let error = TransportError::of(addr, source);
    if let TransportError::Refused { reason, .. } = &error {
        inner.metrics.refused(reason.label());
    }
    error
}

/// Counts a refusal, and then tells the peer.
pub(super) fn refuse(
    inner: &Inner,
    connection: &Connection,
    (reason, what): Refused,
) -> TransportError {
    inner.metrics.refused(reason.label());
    connection.close(reason.code(), what.as_bytes());
    let addr = connection.remote_address();
    TransportError::Refused { addr, reason, what }
}

/// Runs the checks on a hello that do not depend on the member list.
fn check_hello(inner: &Inner, hello: &Hello, connection: &Connection) -> Result<(), Refused> {
    if hello.wire != WIRE_VERSION {
        let what = format!("wire version {}, expected {WIRE_VERSION}", hello.wire);
        return Err((Reason::WireVersion, what));
    }
    let Some(certified) = tls::certified_name(connection) else {
        return Err((
            Reason::Certificate,
            "the certificate has no node name".to_owned(),
        ));
    };
    if hello.process == inner.process {
        return Err((Reason::SelfDial, "it is this process".to_owned()));
    }
    if certified != hello.name {
        let what = format!(
            "certificate of `{certified}`, but the node's name is `{}`",
            hello.name
        );
        return Err((Reason::CertificateName, what));
    }
    if hello.node == inner.settings.node {
        inner.note_duplicate(&hello.name);
        return Err((
            Reason::OwnId,
            format!("node id {}, named `{}`", hello.node, hello.name),
        ));
    }
    let state = inner.state.read();
    if let (Some(ours), Some(theirs)) = (state.cluster, hello.cluster)
        && ours != theirs
    {
        let target = hello.tail.target.as_ref();
        if target.is_some_and(|(_, name)| name == inner.settings.identity.name()) {
            inner.conflicts.lock().claimed = Some(Instant::now());
        }
        return Err((
            Reason::OtherCluster,
            format!("cluster {theirs}, expected {ours}"),
        ));
    }
    state.check(hello.node, &Build::of_peer(hello.tail.build.as_ref()))
}

fn new_link(inner: &Inner, hello: Hello, connection: Connection, out: SendStream) -> Arc<Link> {
    // Small frames have priority; large values use the remaining bandwidth.
    let _ = out.set_priority(1);
    Arc::new(Link {
        id: inner.next_link.fetch_add(1, Ordering::Relaxed),
        dialled: connection.side().is_client(),
        connection,
        process: hello.process,
        name: hello.name,
        advertise: hello.advertise,
        build: Build::of_peer(hello.tail.build.as_ref()),
        serves_queries: hello.tail.queries,
        streams: (hello.tail.streams).clamp(tls::UNI_STREAMS_MAX, tls::WAN_UNI_STREAMS_MAX),
        out: tokio::sync::Mutex::new(out),
        active_ms: AtomicU64::new(inner.clock_ms()),
        counted: parking_lot::Mutex::default(),
        watchdog: parking_lot::Mutex::default(),
    })
}

/// Puts a connection with `node` into use.
fn admit(
    inner: &Arc<Inner>,
    node: NodeId,
    link: &Arc<Link>,
    from: RecvStream,
) -> Result<(), Refused> {
    let peer = inner.add_link(node, link)?;
    tokio::spawn(receive_all(inner.clone(), peer, link.clone(), from));
    Ok(())
}

/// Receives until the connection ends, then cleans up.
async fn receive_all(inner: Arc<Inner>, peer: Arc<Peer>, link: Arc<Link>, from: RecvStream) {
    let mut streams = JoinSet::new();
    let end = tokio::select! {
        end = receive_small(&inner, &peer, &link, from) => end,
        end = receive_streams(&inner, &peer, &link, &mut streams) => end,
    };
    let addr = link.connection.remote_address();
    match end {
        End::Closed(error) => match Reason::of(&error) {
            Some(reason) if !reason.is_ordinary() => {
                inner.log_failure(&link.name, &TransportError::of(addr, error));
            }
            _ => debug!(peer = %link.name, %addr, %error, "peer connection closed"),
        },
        End::Finished => {
            // Stop sending on it, but read what the peer has already sent.
            peer.remove(inner.settings.node, link.id);
            let _ = timeout(STALL_TIME, receive_rest(&inner, &peer, &link, &mut streams)).await;
            link.close(Reason::Stopping, "the peer closed its stream");
        }
        End::Refused(reason, what) => inner.refuse_link(&link, reason, what),
    }
    inner.count_traffic(&peer, &link);
    if peer.remove(inner.settings.node, link.id) && !peer.is_member() {
        inner.forget(&peer);
    }
}

async fn receive_small(inner: &Inner, peer: &Peer, link: &Link, mut from: RecvStream) -> End {
    let mut splitter = Splitter::new(SMALL_LEN_MAX + PREFIX_LEN);
    let mut chunks: [Bytes; CHUNKS] = std::array::from_fn(|_| Bytes::new());
    loop {
        let count = match from.read_chunks(&mut chunks).await {
            Ok(Some(count)) => count,
            Ok(None) if splitter.is_between_frames() => return End::Finished,
            Ok(None) => {
                return End::Refused(
                    Reason::MalformedFrame,
                    "the stream ends inside a frame".into(),
                );
            }
            Err(error) => return lost(link, error).await,
        };
        link.active_ms.store(inner.clock_ms(), Ordering::Relaxed);
        let mut messages = Vec::with_capacity(count.saturating_mul(2));
        let (mut bytes, mut expanded) = (0, 0);
        let mut bad = None;
        for chunk in &mut chunks[..count] {
            let chunk = std::mem::take(chunk);
            bytes += chunk.len();
            let result = splitter.push(chunk, |frame| {
                expanded += segments::expanded_len(&frame).unwrap_or(0);
                messages.push(decode(&frame, SMALL_LEN_MAX)?);
                if expanded >= EXPANDED_BYTES_MAX {
                    expanded = 0;
                    deliver(inner, peer, link, std::mem::take(&mut messages))?;
                }
                Ok::<_, End>(())
            });
            if let Err(error) = result {
                bad = Some(error);
                break;
            }
        }
        inner.metrics.received(peer.counted(), bytes as u64);
        // Complete messages before a bad frame are still valid.
        if let Err(end) = deliver(inner, peer, link, messages) {
            return end;
        }
        if let Some(bad) = bad {
            return bad;
        }
    }
}

/// Decodes a frame, which may expand to `limit` bytes.
fn decode(frame: &Bytes, limit: usize) -> Result<PeerMessage, End> {
    match segments::expanded_len(frame) {
        None => Ok(wire::decode(frame)?),
        Some(len) if len > limit => Err(TooLong { len }.into()),
        Some(_) => {
            let what = || "a compressed frame cannot be expanded".to_owned();
            let expanded = segments::expand(frame, limit);
            let expanded = expanded.ok_or_else(|| End::Refused(Reason::MalformedFrame, what()))?;
            Ok(wire::decode(&expanded)?)
        }
    }
}

async fn receive_streams(
    inner: &Arc<Inner>,
    peer: &Arc<Peer>,
    link: &Arc<Link>,
    streams: &mut JoinSet<()>,
) -> End {
    loop {
        // QUIC's stream limit bounds the number of concurrent streams.
        tokio::select! {
            stream = link.connection.accept_uni() => match stream {
                Ok(stream) => start_stream(inner, peer, link, stream, streams),
                Err(error) => return End::Closed(error),
            },
            Ok(stream) = link.connection.accept_bi() => {
                streams.spawn(query::serve(inner.clone(), peer.clone(), stream));
            }
            Some(_) = streams.join_next() => {}
        }
    }
}

/// Receives the streams that are already open.
async fn receive_rest(
    inner: &Arc<Inner>,
    peer: &Arc<Peer>,
    link: &Arc<Link>,
    streams: &mut JoinSet<()>,
) {
    loop {
        while let Some(Ok(stream)) = link.connection.accept_uni().now_or_never() {
            start_stream(inner, peer, link, stream, streams);
        }
        if streams.join_next().await.is_none() {
            return;
        }
    }
}

fn start_stream(
    inner: &Arc<Inner>,
    peer: &Arc<Peer>,
    link: &Arc<Link>,
    stream: RecvStream,
    streams: &mut JoinSet<()>,
) {
    let (inner, peer, link) = (inner.clone(), peer.clone(), link.clone());
    streams.spawn(async move {
        match receive_stream(&inner, &peer, &link, stream).await {
            Ok(()) | Err(End::Closed(_) | End::Finished) => {}
            // Closing the connection ends its receive task, which cleans up.
            Err(End::Refused(reason, what)) => inner.refuse_link(&link, reason, what),
        }
    });
}

/// Receives a stream that carries a single message.
async fn receive_stream(
    inner: &Inner,
    peer: &Peer,
    link: &Link,
    mut from: RecvStream,
) -> Result<(), End> {
    let mut kind = [0; 1];
    exact(link, &mut from, &mut kind).await?;
    link.active_ms.store(inner.clock_ms(), Ordering::Relaxed);
    match kind[0] {
        KIND_MESSAGE => {
            let mut len = [0; PREFIX_LEN];
            exact(link, &mut from, &mut len).await?;
            let len = u32::from_le_bytes(len) as usize;
            let limit = if peer.is_member() || peer.is_finishing() {
                MESSAGE_LEN_MAX
            } else {
                GUEST_LEN_MAX
            };
            if len > limit {
                return Err(TooLong { len }.into());
            }
            let head = &mut [0; segments::HEAD_LEN][..len.min(segments::HEAD_LEN)];
            exact(link, &mut from, head).await?;
            let expanded = segments::expanded_len(head).unwrap_or(0);
            if expanded > limit {
                return Err(TooLong { len: expanded }.into());
            }
            let whole = async {
                let room = inner
                    .bulk_room
                    .acquire_many((len + expanded).div_ceil(1024) as u32);
                // Closed when this node stops.
                let Ok(room) = room.await else {
                    return Err(End::Finished);
                };
                Ok((room, body(link, &mut from, head, len).await?))
            };
            // A member may be slow as long as it makes progress, but a guest must not hold the memory budget for long.
            let (_room, frame) = if peer.is_member() {
                whole.await?
            } else {
                timeout(GUEST_TIME, whole).await.map_err(|_| {
                    let what = format!("{len} bytes from a node that is not a member");
                    End::Refused(Reason::Stalled, what)
                })??
            };
            inner
                .metrics
                .received(peer.counted(), (len + PREFIX_LEN + 1) as u64);
            let message = if expanded > EXPAND_INLINE_MAX {
                let decoded = tokio::task::spawn_blocking(move || decode(&frame, limit));
                // It is cancelled when this node stops.
                decoded.await.map_err(|_| End::Finished)??
            } else {
                decode(&frame, limit)?
            };
            link.active_ms.store(inner.clock_ms(), Ordering::Relaxed);
            deliver(inner, peer, link, vec![message])
        }
        KIND_GOSSIP => {
            let bytes = match timeout(STALL_TIME, rest(&mut from, GOSSIP_LEN_MAX)).await {
                Ok(Ok(Some(bytes))) => bytes,
                Ok(Ok(None)) => {
                    return Err(End::Refused(Reason::FrameTooLong, "gossip".to_owned()));
                }
                Ok(Err(error)) => return Err(lost(link, error).await),
                Err(_) => return Err(End::Refused(Reason::Stalled, "gossip".to_owned())),
            };
            inner
                .metrics
                .received(peer.counted(), bytes.len() as u64 + 1);
            if peer.is_cut() {
                return Ok(());
            }
            if peer.is_member() {
                inner.inbound.on_gossip(link.advertise, bytes);
            } else {
                inner.metrics.refused(Reason::Guest.label());
            }
            Ok(())
        }
        kind => Err(End::Refused(
            Reason::MalformedFrame,
            format!("stream of unknown kind {kind}"),
        )),
    }
}

async fn exact(link: &Link, from: &mut RecvStream, buffer: &mut [u8]) -> Result<(), End> {
    match timeout(STALL_TIME, from.read_exact(buffer)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(ReadExactError::FinishedEarly(_))) => Err(cut_off()),
        Ok(Err(ReadExactError::ReadError(error))) => Err(lost(link, error).await),
        Err(_) => Err(End::Refused(
            Reason::Stalled,
            "a message on its own stream".to_owned(),
        )),
    }
}

/// Reads the rest of a frame of `len` bytes. Memory is allocated as data arrives, so announcing a large length alone
/// costs little.
async fn body(link: &Link, from: &mut RecvStream, head: &[u8], len: usize) -> Result<Bytes, End> {
    let mut body = BytesMut::with_capacity(len.min(TRUST_LEN));
    body.extend_from_slice(head);
    while body.len() < len {
        let chunk = match timeout(STALL_TIME, from.read_chunk(len - body.len(), true)).await {
            Ok(Ok(Some(chunk))) => chunk.bytes,
            Ok(Ok(None)) => return Err(cut_off()),
            Ok(Err(error)) => return Err(lost(link, error).await),
            Err(_) => {
                return Err(End::Refused(
                    Reason::Stalled,
                    "a message on its own stream".to_owned(),
                ));
            }
        };
        if body.len() + chunk.len() > body.capacity() {
            body.reserve(len - body.len());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

/// Reads the rest of a stream; `None` if that exceeds `most` bytes.
///
/// Reads in order, like the stream's beginning. quinn's `read_to_end` reads out of order, and after an ordered read it
/// returns bytes twice if the network delivered them twice (quinn-proto 0.11.19).
pub(super) async fn rest(from: &mut RecvStream, most: usize) -> Result<Option<Bytes>, ReadError> {
    let mut rest = BytesMut::new();
    while let Some(chunk) = from.read_chunk(most + 1 - rest.len(), true).await? {
        rest.extend_from_slice(&chunk.bytes);
        if rest.len() > most {
            return Ok(None);
        }
    }
    Ok(Some(rest.freeze()))
}

fn cut_off() -> End {
    End::Refused(
        Reason::MalformedFrame,
        "the stream ends inside a message".to_owned(),
    )
}

/// Maps a read error to the connection's end. A stream reset by its sender affects only that stream.
async fn lost(link: &Link, error: ReadError) -> End {
    match error {
        ReadError::ConnectionLost(error) => End::Closed(error),
        ReadError::Reset(_) => End::Finished,
        // Nothing else closes these streams, so our own connection must be closing.
        _ => End::Closed(link.connection.closed().await),
    }
}

/// Delivers the messages that their sender is allowed to send. A join under a name other than the certificate's is
/// refused, because members' certificates are bound to their names.
fn deliver(
    inner: &Inner,
    peer: &Peer,
    link: &Link,
    mut messages: Vec<PeerMessage>,
) -> Result<(), End> {
    if peer.is_cut() {
        return Ok(());
    }
    let joiner = messages.iter().find_map(|message| match &message.body {
        PeerBody::Cluster(
            ClusterMessage::Join { member, .. } | ClusterMessage::JoinRegion { member, .. },
        ) => Some(member),
        _ => None,
    });
    if let Some(joiner) = joiner.filter(|joiner| joiner.name != link.name) {
        let what = format!(
            "certificate of `{}`, but the node is joining as `{}`",
            link.name,
            printable(&joiner.name)
        );
        return Err(End::Refused(Reason::CertificateName, what));
    }
    if !peer.is_member() {
        let before = messages.len();
        messages.retain(|message| match message.body {
            PeerBody::Cluster(_) => true,
            PeerBody::Request(_) | PeerBody::Reply(_) | PeerBody::Relay(_) => peer.is_finishing(),
            PeerBody::Sync(_) | PeerBody::Floor(_) => false,
        });
        for _ in messages.len()..before {
            inner.metrics.refused(Reason::Guest.label());
        }
    }
    if !messages.is_empty() {
        inner.inbound.on_messages(peer.node, messages);
    }
    Ok(())
}

impl From<TooLong> for End {
    fn from(TooLong { len }: TooLong) -> Self {
        Self::Refused(Reason::FrameTooLong, format!("a frame of {len} bytes"))
    }
}

impl From<WireError> for End {
    fn from(error: WireError) -> Self {
        let reason = match &error {
            WireError::Version { .. } => Reason::WireVersion,
            WireError::TooLong { .. } => Reason::FrameTooLong,
            _ => Reason::MalformedFrame,
        };
        Self::Refused(reason, error.to_string())
    }
}
