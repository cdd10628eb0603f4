//! QUIC settings: mutual TLS 1.3 with the cluster's CA, no 0-RTT (it can be replayed), and flow control windows that
//! bound memory.
//!
//! Small frames must never wait behind large values. The bulk streams together have at most [`BULK_WINDOW`] bytes in
//! flight, less than the connection's window, which leaves flow control credit for the higher-priority stream of small frames.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, ClientConfig, EndpointConfig, IdleTimeout, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::CertificateDer;
use socket2::{Domain, Protocol, Socket, Type};

use super::congestion;
use super::error::TransportError;
use crate::pki::{self, Identity};

/// Identifies the handshake version, so that TLS itself refuses an incompatible peer.
pub(super) const ALPN: &[u8] = b"torc-peer/1";
/// Silence after which a keep-alive is sent. Linux forgets a UDP flow through a firewall after 30 s or more.
const KEEP_ALIVE: Duration = Duration::from_secs(25);
/// The longest time that a peer may delay an acknowledgement. A lost packet that no other follows is resent after this
/// and a round trip, so QUIC's default of 25 ms would set the tail latency on a lossy link.
const ACK_DELAY_MAX: Duration = Duration::from_millis(3);
/// Idle timeout in milliseconds; `watchdog` closes a dead peer's connection much sooner. Releases up to 0.4.0 negotiate
/// 3 s, and send the keep-alives for that.
const IDLE_MS_MAX: u32 = 60_000;
/// Bytes that one stream may have in flight: a value of the default maximum size needs no window update.
pub(super) const STREAM_WINDOW: u32 = 2 << 20;
/// Bytes that all streams of large messages to one peer may have in flight.
pub(super) const BULK_WINDOW: u32 = 4 * STREAM_WINDOW;
/// Streams of single values and gossip that a guest may have open at a time. Releases up to 0.5.0 allow a member no more.
pub(super) const UNI_STREAMS_MAX: u32 = 16;
/// The same for a member. Each stream stays open for a round trip.
pub(super) const MEMBER_UNI_STREAMS_MAX: u32 = 256;
/// The same for a member in another region, where that is long.
pub(super) const WAN_UNI_STREAMS_MAX: u32 = 1_024;
/// The stream of small frames, and queries. Pub/sub has one query in flight for each bucket.
const BIDI_STREAMS_MAX: u32 = 8;
/// Bytes that a connection may have in flight, in each direction.
const CONNECTION_WINDOW: u32 = 20 << 20;
/// Requested socket buffer size; the kernel caps it at `net.core.[rw]mem_max`.
const SOCKET_BUFFER: usize = 4 << 20;
/// Maximum handshakes waiting to be accepted.
const INCOMING_MAX: usize = 256;

const _: () = assert!(CONNECTION_WINDOW >= 2 * BULK_WINDOW + STREAM_WINDOW);

/// Creates an endpoint that listens on `listen`, and can dial peers that use the same `alpn`.
pub(super) fn endpoint(
    listen: SocketAddr,
    identity: &Identity,
    alpn: &[u8],
) -> Result<quinn::Endpoint, TransportError> {
    let server = server_config(identity, alpn)?;
    let client = client_config(identity, alpn)?;
    let socket = socket(listen).map_err(|source| TransportError::Listen {
        addr: listen,
        source,
    })?;
    let runtime = Arc::new(TokioRuntime);
    let mut endpoint =
        quinn::Endpoint::new(EndpointConfig::default(), Some(server), socket, runtime).map_err(
            |source| TransportError::Listen {
                addr: listen,
                source,
            },
        )?;
    endpoint.set_default_client_config(client);
    Ok(endpoint)
}

/// Returns the node name in the peer's verified certificate.
pub(super) fn certified_name(connection: &quinn::Connection) -> Option<String> {
    pki::node_name(peer_chain(connection)?.first()?)
}

pub(super) fn peer_chain(connection: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    Some(*connection.peer_identity()?.downcast().ok()?)
}

fn socket(listen: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(listen),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    // Best effort: small buffers cost retransmissions, nothing else.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

pub(super) fn server_config(
    identity: &Identity,
    alpn: &[u8],
) -> Result<ServerConfig, TransportError> {
    let provider = pki::provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(identity.roots()?, provider.clone())
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain().to_vec(), identity.key())?;
    tls.alpn_protocols = vec![alpn.to_vec()];
    // No session resumption: every connection presents its certificate again.
    tls.send_tls13_tickets = 0;
    let tls = QuicServerConfig::try_from(tls).map_err(|_| TransportError::NoInitialCipher)?;
    let mut config = ServerConfig::with_crypto(Arc::new(tls));
    config.transport_config(transport_config());
    config.migration(false);
    config.max_incoming(INCOMING_MAX);
    config.incoming_buffer_size(64 << 10);
    config.incoming_buffer_size_total(4 << 20);
    Ok(config)
}

pub(super) fn client_config(
    identity: &Identity,
    alpn: &[u8],
) -> Result<ClientConfig, TransportError> {
    let mut tls = rustls::ClientConfig::builder_with_provider(pki::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(identity.roots()?)
        .with_client_auth_cert(identity.chain().to_vec(), identity.key())?;
    tls.alpn_protocols = vec![alpn.to_vec()];
    tls.resumption = rustls::client::Resumption::disabled();
    let tls = QuicClientConfig::try_from(tls).map_err(|_| TransportError::NoInitialCipher)?;
    let mut config = ClientConfig::new(Arc::new(tls));
    config.transport_config(transport_config());
    Ok(config)
}

fn transport_config() -> Arc<TransportConfig> {
    let mut acks = AckFrequencyConfig::default();
    // A gap is reported at once, as it is without this extension.
    acks.max_ack_delay(Some(ACK_DELAY_MAX))
        .reordering_threshold(VarInt::from_u32(1));
    let mut config = TransportConfig::default();
    config
        .ack_frequency_config(Some(acks))
        .max_concurrent_bidi_streams(VarInt::from_u32(BIDI_STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .congestion_controller_factory(Arc::new(congestion::Factory))
        .datagram_receive_buffer_size(None)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_MS_MAX))));
    Arc::new(config)
}
