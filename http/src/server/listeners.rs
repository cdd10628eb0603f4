//! The two HTTP listeners, their connections and graceful shutdown.
//!
//! Each port serves HTTP/1.1 and HTTP/2 (by ALPN or prior knowledge). Some errors come from hyper, without a problem
//! document: HTTP/2 protocol violations get error frames (an oversized header list gets a bare 431), and malformed
//! headers pipelined after a request whose response the client has not read get hyper's bare status line.
//!
//! Invariant: the listener closes before any connection learns of a stop. So a client that is told to reconnect is
//! refused, and knows that it has sent nothing.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use torc_shell::config::{Limits, Settings};
use torc_shell::error::HttpError;
use torc_shell::logs::{debug, warn};
use torc_shell::metrics::Shed;
use torc_shell::service::Handle;

use super::access;
use super::router::{self, Router};
use super::socket::Guarded;
use super::tls::Tls;
use super::watchdog::{End, Watchdog, grace_over, stopped};
use crate::context::conn::Conn;
use crate::context::{Guard, Side};
use crate::render::problem;

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::http::server";

/// How long a closing socket waits for its peer to read the last response.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum rejected connections lingering at a time; further ones are dropped without a response.
const REFUSALS_MAX: usize = 64;
/// Maximum concurrent streams per HTTP/2 connection.
const STREAMS_MAX: u32 = 256;

/// The bound addresses, which differ from the settings if those use port 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundAddresses {
    /// Data listener.
    pub http: SocketAddr,
    /// Admin listener.
    pub admin: SocketAddr,
}

/// The running HTTP servers.
#[derive(Debug)]
pub struct Servers {
    /// Where it listens.
    pub addresses: BoundAddresses,
    /// Completes when both listeners have stopped and their connections are closed. Requests are cut off
    /// `limits.shutdown` after the stop signal.
    pub done: JoinHandle<()>,
}

/// Both bound listeners. Connections wait in the backlog until `serve` is called.
#[derive(Debug)]
pub struct Listeners {
    data: (TcpListener, SocketAddr),
    admin: (TcpListener, SocketAddr),
    tls: Option<Tls>,
}

impl Listeners {
    /// Listens on both addresses.
    ///
    /// # Errors
    /// When one cannot be listened on, or the TLS certificate cannot be used.
    #[allow(clippy::unused_async, reason = "a released signature")]
    pub async fn bind(settings: &Settings) -> Result<Self, HttpError> {
        let tls = settings.security.tls.clone().map(Tls::load).transpose()?;
        if tls.is_none()
            && !settings.insecure
            && !(settings.http.ip().is_loopback() && settings.admin.ip().is_loopback())
        {
            warn!(
                target: LOG_TARGET,
                "TLS is disabled: tokens and values are sent unencrypted; set --tls-cert and --tls-key"
            );
        }
        Ok(Self {
            tls,
            data: bind("data", "http", settings.http)?,
            admin: bind("admin", "admin", settings.admin)?,
        })
    }

    /// Returns the TLS settings for a listener of another protocol. Its certificate is reloaded with that of HTTP.
    #[must_use]
    pub fn shared_tls(&self) -> Option<TlsAcceptor> {
        self.tls.as_ref().map(Tls::acceptor_without_alpn)
    }

    /// Serves until `stop` is true or its sender is dropped. Then stops accepting connections, finishes the requests in
    /// flight, tells each client to leave, and closes whatever remains after `limits.shutdown`.
    #[must_use]
    pub fn serve(self, handle: Handle, stop: watch::Receiver<bool>) -> Servers {
        self.serve_separately(handle, stop.clone(), stop)
    }

    /// Like [`Self::serve`], with a stop signal for each listener.
    #[must_use]
    pub fn serve_separately(
        self,
        handle: Handle,
        stop_data: watch::Receiver<bool>,
        stop_admin: watch::Receiver<bool>,
    ) -> Servers {
        let Self { data, admin, tls } = self;
        let acceptor = tls.as_ref().map(Tls::acceptor);
        let reload = tls.map(|tls| tokio::spawn(tls.reload(handle.clone())));
        let addresses = BoundAddresses {
            http: data.1,
            admin: admin.1,
        };
        let router = Arc::new(Router::new(handle));
        let data = tokio::spawn(listen(
            data.0,
            acceptor.clone(),
            Side::Data,
            Arc::clone(&router),
            stop_data,
        ));
        let admin = tokio::spawn(listen(admin.0, acceptor, Side::Admin, router, stop_admin));
        let done = tokio::spawn(async move {
            // A listener's panic has already been reported; the other listener still shuts down gracefully.
            let _ = data.await;
            let _ = admin.await;
            if let Some(reload) = reload {
                reload.abort();
            }
        });
        Servers { addresses, done }
    }
}

fn bind(
    listener: &'static str,
    flag: &'static str,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), HttpError> {
    let fail = |source| HttpError::Bind {
        listener,
        flag,
        address,
        source,
    };
    let socket = torc_shell::tcp::listen(address).map_err(fail)?;
    let bound = socket.local_addr().map_err(fail)?;
    Ok((socket, bound))
}

/// Increments a counter, and decrements it when dropped.
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn below(count: &Arc<AtomicUsize>, limit: usize) -> Option<Self> {
        if count.fetch_add(1, Ordering::Relaxed) >= limit {
            count.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        Some(Self(Arc::clone(count)))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn listen(
    socket: TcpListener,
    tls: Option<TlsAcceptor>,
    side: Side,
    router: Arc<Router>,
    mut stop: watch::Receiver<bool>,
) {
    let limits = &router.handle.settings().limits;
    let open = Arc::new(AtomicUsize::new(0));
    let refusals = Arc::new(AtomicUsize::new(0));
    // Every connection holds a sender, so the channel closes when the last connection does.
    let (alive, mut all_gone) = mpsc::channel::<Infallible>(1);
    let (close, closing) = watch::channel(false);
    let admit = |stream: TcpStream, peer| {
        torc_shell::tcp::configure(&stream);
        let accepted = Accepted {
            stream,
            conn: Arc::new(Conn::new(peer)),
            tls: tls.clone(),
        };
        let Some(counted) = Counted::below(&open, limits.connections) else {
            router.handle.metrics().on_shed(Shed::Connections);
            refuse(
                accepted,
                Counted::below(&refusals, REFUSALS_MAX),
                limits.connections,
            );
            return;
        };
        let (router, stop, alive) = (Arc::clone(&router), closing.clone(), alive.clone());
        router
            .handle
            .metrics()
            .on_connections(side == Side::Admin, 1);
        tokio::spawn(async move {
            connection(accepted, side, &router, stop).await;
            router
                .handle
                .metrics()
                .on_connections(side == Side::Admin, -1);
            drop((counted, alive));
        });
    };
    loop {
        let accepted = tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            accepted = socket.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => admit(stream, peer),
            Err(error) => {
                // For example, out of file descriptors. Without a pause this loop would spin.
                warn!(target: LOG_TARGET, %error, "failed to accept a connection; pausing for 50 ms");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
    let backlog = torc_shell::tcp::close(socket, limits.connections);
    close.send_replace(true);
    for (stream, peer) in backlog {
        admit(stream, peer);
    }
    drop(alive);
    // Connections close themselves at the deadline; the margin is for an overloaded machine.
    let _ = timeout(
        limits.shutdown + LINGER + Duration::from_secs(1),
        all_gone.recv(),
    )
    .await;
}

/// Sends an error on a connection over the limit and closes it, rather than leaving it to hang in the backlog.
fn refuse(accepted: Accepted, lingering: Option<Counted>, limit: usize) {
    let Some(lingering) = lingering else { return };
    tokio::spawn(async move {
        if let Ok(Some(mut io)) = timeout(LINGER, accepted.open(0)).await {
            let is_keyed = io.mentions_idempotency_key().await;
            io.close(Some(problem::for_connection_limit(limit, is_keyed)), LINGER)
                .await;
        }
        drop(lingering);
    });
}

/// A connection before its TLS handshake.
struct Accepted {
    stream: TcpStream,
    conn: Arc<Conn>,
    tls: Option<TlsAcceptor>,
}

impl Accepted {
    /// Completes the handshake, if there is one. Tells a client that sent plain HTTP to use TLS.
    async fn open(self, header_bytes: usize) -> Option<Guarded> {
        const TLS_HANDSHAKE: u8 = 0x16;
        let Self { stream, conn, tls } = self;
        let Some(tls) = tls else {
            return Some(Guarded::new(Box::new(stream), conn, header_bytes));
        };
        let mut first = [0];
        stream.peek(&mut first).await.ok()?;
        if first != [TLS_HANDSHAKE] {
            let io = Guarded::new(Box::new(stream), conn, header_bytes);
            io.close(Some(problem::for_plain_http()), LINGER).await;
            return None;
        }
        let stream = Box::pin(tls.accept(stream)).await.inspect_err(
            |error| debug!(target: LOG_TARGET, peer = %conn.peer, %error, "TLS handshake failed"),
        );
        Some(Guarded::new(Box::new(stream.ok()?), conn, header_bytes))
    }
}

async fn connection(
    accepted: Accepted,
    side: Side,
    router: &Arc<Router>,
    mut stop: watch::Receiver<bool>,
) {
    let limits = &router.handle.settings().limits;
    let conn = Arc::clone(&accepted.conn);
    let opened = tokio::select! {
        () = grace_over(&mut stop, limits) => return,
        opened = timeout(limits.header_timeout, accepted.open(limits.header_bytes)) => opened,
    };
    let Ok(Some(mut io)) = opened else { return };
    let http2 = tokio::select! {
        biased;
        sniffed = timeout(limits.header_timeout, io.speaks_http2()) => match sniffed {
            Ok(Ok(http2)) => http2,
            Ok(Err(_)) => return,
            Err(_) if io.is_silent() => return,
            Err(_) => return io.close(Some(problem::for_slow_head(limits.header_timeout)), LINGER).await,
        },
        () = grace_over(&mut stop, limits) => return,
    };
    let requests = service_fn(|request: http::Request<_>| {
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        let caller = access::identify(router.handle.keys(), side, conn.peer.ip(), authorization);
        let guard = Guard::new(router.handle.clone(), Arc::clone(&conn), caller);
        router::serve(Arc::clone(router), guard, side, request).map(Ok::<_, Infallible>)
    });
    let mut watched = Watchdog {
        conn: &conn,
        limits,
        stop,
    };
    let end = if http2 {
        conn.set_http2();
        let served = http2_builder(limits).serve_connection(TokioIo::new(&mut io), requests);
        tokio::pin!(served);
        // Sends GOAWAY without a last stream, and again with one after a round trip.
        watched
            .drive(served, http2::Connection::graceful_shutdown)
            .await
    } else {
        let served = http1_builder(limits).serve_connection(TokioIo::new(&mut io), requests);
        tokio::pin!(served);
        // hyper's graceful shutdown would close a connection between two requests. The next response says `close`.
        watched.drive(served, |_| {}).await
    };
    match end {
        End::HeadTooSlow(waited) => io.close(Some(problem::for_slow_head(waited)), LINGER).await,
        // Nothing is unread, so there is no need to wait for the peer.
        End::Idle => io.close(None, Duration::ZERO).await,
        // A refused upload gets as long to finish as an accepted one, unless the node stops.
        End::Done if !io.at_eof() => tokio::select! {
            () = io.close(None, limits.body_timeout.max(LINGER)) => {}
            () = stopped(&mut watched.stop).then(|()| sleep(LINGER)) => {}
        },
        End::Done | End::Cut => {}
    }
}

fn http1_builder(limits: &Limits) -> http1::Builder {
    let mut builder = http1::Builder::new();
    // The watchdog enforces timeouts: hyper's own needs a timer per request and closes without a response.
    builder
        .header_read_timeout(None)
        // A connection keeps its buffer, which an upload would otherwise grow to 400 KiB.
        .max_buf_size(limits.header_bytes + (32 << 10))
        .max_header_size(limits.header_bytes);
    builder
}

fn http2_builder(limits: &Limits) -> http2::Builder<TokioExecutor> {
    const STREAM_WINDOW: u32 = 1 << 20;
    const CONNECTION_WINDOW: u32 = 4 << 20;
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(u32::try_from(limits.header_bytes).unwrap_or(u32::MAX))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    builder
}
