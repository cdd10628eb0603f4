//! Two listeners, their connections, and how they stop.
//!
//! HTTP/1.1 and HTTP/2 (by ALPN or prior knowledge) on the same port. What hyper decides alone: an HTTP/2 client
//! that breaks the protocol is told so by frames, not by a document (a header list above its limit gets a
//! bare 431), and a malformed head that follows another request whose answer the client does not take gets
//! hyper's own bare line.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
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
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;

use super::conn::{Conn, Guarded, Health};
use super::tls::Tls;
use super::{Facade, Guard, Side, access, problem, router};
use crate::config::{Limits, Settings};
use crate::error::HttpError;
use crate::metrics::Shed;
use crate::service::Handle;

/// An idle connection is closed after this long; longer than what proxies keep theirs for.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// How long a closing socket waits for its peer to have read the last answer.
const LINGER: Duration = Duration::from_secs(1);
/// Refusals of connections that may linger at a time; beyond it they are dropped without a word.
const REFUSALS_MAX: usize = 64;
/// Streams of one HTTP/2 connection.
const STREAMS_MAX: u32 = 256;

/// Where the facade listens; differs from the settings where they say port 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundAddresses {
    /// Data listener.
    pub http: SocketAddr,
    /// Admin listener.
    pub admin: SocketAddr,
}

/// The running facade.
#[derive(Debug)]
pub struct Servers {
    /// Where it listens.
    pub addresses: BoundAddresses,
    /// Ends when both listeners have stopped and their connections are closed, at the latest
    /// `limits.shutdown` after the stop.
    pub done: JoinHandle<()>,
}

/// Both listeners, whose connections wait until somebody serves them.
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
    pub async fn bind(settings: &Settings) -> Result<Self, HttpError> {
        let tls = settings.security.tls.clone().map(Tls::load).transpose()?;
        if tls.is_none()
            && !settings.insecure
            && !(settings.http.ip().is_loopback() && settings.admin.ip().is_loopback())
        {
            tracing::warn!(
                "TLS is disabled: tokens and values are sent unencrypted; set --tls-cert and --tls-key"
            );
        }
        Ok(Self {
            tls,
            data: bind("data", "http", settings.http).await?,
            admin: bind("admin", "admin", settings.admin).await?,
        })
    }

    /// Serves until `stop` is true or its sender is gone. Then no connection is accepted any more, requests in
    /// work are finished, and at `limits.shutdown` what is left is cut off.
    #[must_use]
    pub fn serve(self, handle: Handle, stop: watch::Receiver<bool>) -> Servers {
        let Self { data, admin, tls } = self;
        let acceptor = tls.as_ref().map(Tls::acceptor);
        let reload = tls.map(|tls| tokio::spawn(tls.reload(handle.clone())));
        let addresses = BoundAddresses {
            http: data.1,
            admin: admin.1,
        };
        let facade = Arc::new(Facade::new(handle));
        let data = tokio::spawn(listen(
            data.0,
            acceptor.clone(),
            Side::Data,
            Arc::clone(&facade),
            stop.clone(),
        ));
        let admin = tokio::spawn(listen(admin.0, acceptor, Side::Admin, facade, stop));
        let done = tokio::spawn(async move {
            // A listener that panicked has said so; the other one still ends in order.
            let _ = data.await;
            let _ = admin.await;
            if let Some(reload) = reload {
                reload.abort();
            }
        });
        Servers { addresses, done }
    }
}

async fn bind(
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
    let socket = TcpListener::bind(address).await.map_err(fail)?;
    let bound = socket.local_addr().map_err(fail)?;
    Ok((socket, bound))
}

/// Counts something that is open, and one less when it is dropped.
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
    facade: Arc<Facade>,
    mut stop: watch::Receiver<bool>,
) {
    let limits = &facade.handle.settings().limits;
    let open = Arc::new(AtomicUsize::new(0));
    let refusals = Arc::new(AtomicUsize::new(0));
    // Every connection holds a sender; when the last one is gone, so are they all.
    let (alive, mut all_gone) = mpsc::channel::<Infallible>(1);
    loop {
        let accepted = tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            accepted = socket.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, for one: without a pause this loop would take a whole core.
                tracing::warn!(%error, "failed to accept a connection; pausing for 50 ms");
                sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        // Where Nagle's algorithm cannot be turned off, answers are merely slower.
        let _ = stream.set_nodelay(true);
        let accepted = Accepted {
            stream,
            conn: Arc::new(Conn::new(peer)),
            tls: tls.clone(),
        };
        let Some(counted) = Counted::below(&open, limits.connections) else {
            facade.handle.metrics().on_shed(Shed::Connections);
            refuse(
                accepted,
                Counted::below(&refusals, REFUSALS_MAX),
                limits.connections,
            );
            continue;
        };
        let (facade, stop, alive) = (Arc::clone(&facade), stop.clone(), alive.clone());
        facade
            .handle
            .metrics()
            .on_connections(side == Side::Admin, 1);
        tokio::spawn(async move {
            connection(accepted, side, &facade, stop).await;
            facade
                .handle
                .metrics()
                .on_connections(side == Side::Admin, -1);
            drop((counted, alive));
        });
    }
    drop((socket, alive));
    // Connections cut themselves off at the deadline; the margin is for a machine that is very busy.
    let _ = timeout(
        limits.shutdown + LINGER + Duration::from_secs(1),
        all_gone.recv(),
    )
    .await;
}

/// Accepted, told that it is one too many, and closed: better than a connection that hangs in the backlog.
fn refuse(accepted: Accepted, lingering: Option<Counted>, limit: usize) {
    let Some(lingering) = lingering else { return };
    tokio::spawn(async move {
        if let Ok(Some(io)) = timeout(LINGER, accepted.open(0)).await {
            io.close(Some(problem::for_connection_limit(limit)), LINGER)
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
            |error| tracing::debug!(peer = %conn.peer, %error, "TLS handshake failed"),
        );
        Some(Guarded::new(Box::new(stream.ok()?), conn, header_bytes))
    }
}

/// Waits until the node is to stop, or whoever could say so is gone.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// hyper is through with it, for better or worse.
    Done,
    /// A head took too long.
    HeadTooSlow,
    /// The peer takes nothing, or the node stops.
    Cut,
}

async fn connection(
    accepted: Accepted,
    side: Side,
    facade: &Arc<Facade>,
    mut stop: watch::Receiver<bool>,
) {
    let limits = &facade.handle.settings().limits;
    let conn = Arc::clone(&accepted.conn);
    let opened = tokio::select! {
        () = stopped(&mut stop) => return,
        opened = timeout(limits.header_timeout, accepted.open(limits.header_bytes)) => opened,
    };
    let Ok(Some(mut io)) = opened else { return };
    let http2 = tokio::select! {
        biased;
        () = stopped(&mut stop) => return,
        sniffed = timeout(limits.header_timeout, io.speaks_http2()) => match sniffed {
            Ok(Ok(http2)) => http2,
            Ok(Err(_)) => return,
            Err(_) if io.is_silent() => return,
            Err(_) => return io.close(Some(problem::for_slow_head(limits.header_timeout)), LINGER).await,
        },
    };
    let requests = service_fn(|request: http::Request<_>| {
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        let caller = access::identify(&facade.handle, side, authorization);
        let guard = Guard::new(Arc::clone(facade), Arc::clone(&conn), caller);
        router::serve(guard, side, request).map(Ok::<_, Infallible>)
    });
    let mut watched = Watched {
        conn: &conn,
        limits,
        stop,
    };
    let end = if http2 {
        conn.set_http2();
        let served = http2_builder(limits).serve_connection(TokioIo::new(&mut io), requests);
        tokio::pin!(served);
        watched
            .drive(served, http2::Connection::graceful_shutdown)
            .await
    } else {
        let served = http1_builder(limits).serve_connection(TokioIo::new(&mut io), requests);
        tokio::pin!(served);
        watched
            .drive(served, http1::Connection::graceful_shutdown)
            .await
    };
    match end {
        End::HeadTooSlow => {
            io.close(Some(problem::for_slow_head(limits.header_timeout)), LINGER)
                .await;
        }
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
    // Time-outs are the watchdog's: hyper's own takes a timer for each request and closes without a word.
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

/// Runs a connection and looks after its deadlines.
struct Watched<'a> {
    conn: &'a Conn,
    limits: &'a Limits,
    stop: watch::Receiver<bool>,
}

impl Watched<'_> {
    async fn drive<C>(&mut self, mut served: Pin<&mut C>, graceful: fn(Pin<&mut C>)) -> End
    where
        C: Future<Output = hyper::Result<()>>,
    {
        let watchdog = sleep_until(Instant::now() + self.limits.header_timeout);
        tokio::pin!(watchdog);
        let mut cut_at = None;
        let mut idle = Idle {
            since: Instant::now(),
            served: 0,
        };
        loop {
            tokio::select! {
                biased;
                // What went wrong was between hyper and the client; the log of requests has the rest.
                _ = served.as_mut() => return End::Done,
                () = stopped(&mut self.stop), if cut_at.is_none() => {
                    graceful(served.as_mut());
                    let at = Instant::now() + self.limits.shutdown;
                    cut_at = Some(at);
                    let next = at.min(watchdog.deadline());
                    watchdog.as_mut().reset(next);
                }
                () = watchdog.as_mut() => {
                    let now = Instant::now();
                    if cut_at.is_some_and(|at| now >= at) {
                        return End::Cut;
                    }
                    let next = match self.conn.health(self.limits.header_timeout, self.limits.body_timeout) {
                        Health::Fine(time) => time,
                        Health::HeadTooSlow => return End::HeadTooSlow,
                        // Other answers of the connection may be taken all the time: as at a stop they have a while to
                        // get to their end.
                        Health::Untaken => {
                            let cut = *cut_at.get_or_insert_with(|| {
                                graceful(served.as_mut());
                                now + self.limits.shutdown
                            });
                            cut.saturating_duration_since(now)
                        }
                        Health::Stalled => return End::Cut,
                        Health::Idle if idle.is_over(self.conn, now) => return End::Done,
                        Health::Idle => self.limits.header_timeout,
                    };
                    let at = now + next.max(Duration::from_millis(1));
                    watchdog.as_mut().reset(cut_at.map_or(at, |cut| cut.min(at)));
                }
            }
        }
    }
}

/// Since when a connection has had no request, to the watchdog's step.
struct Idle {
    since: Instant,
    served: u32,
}

impl Idle {
    fn is_over(&mut self, conn: &Conn, now: Instant) -> bool {
        if conn.served() != self.served {
            *self = Self {
                since: now,
                served: conn.served(),
            };
        }
        now.duration_since(self.since) >= IDLE_MAX
    }
}
