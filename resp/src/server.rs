//! The listener, its connection limit, TLS, and graceful shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use torc_redis::{Error, Protocol};
use torc_shell::config::Settings;
use torc_shell::error::HttpError;
use torc_shell::log_rate_limiter::LogRateLimiter;
use torc_shell::logs::{debug, error, info, warn};
use torc_shell::metrics::Shed;
use torc_shell::service::Handle;
use torc_shell::service::databases::Databases;
use torc_shell::service::keys::KeyError;
use torc_shell::status::NotReady;
use torc_shell::tcp;

use super::client_list::ClientList;
use super::pauses::{Pauses, TICK};
use super::request::TLS_HANDSHAKE;
use super::session::Session;
use super::socket::{LINGER, Socket, Stream};
use super::{Shared, State, connection};

/// Maximum refused connections lingering at a time; further ones are dropped without a reply.
const REFUSALS_MAX: usize = 64;
/// Connections have no idle timeout, so TCP keepalive detects dead clients.
const KEEPALIVE_TIME: Duration = Duration::from_secs(120);
/// A shorter time without readiness keeps the connections, because reconnecting would take as long.
const NOT_READY_GRACE: Duration = Duration::from_secs(2);
const WARNINGS_PER_SECOND: u64 = 10;

/// The bound listener. Connections wait in the backlog until [`Self::spawn`].
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    tls: Option<TlsAcceptor>,
}

impl Listener {
    /// Listens on the `resp` address, if there is one.
    ///
    /// # Errors
    /// If the port cannot be opened.
    pub fn bind(settings: &Settings, tls: Option<TlsAcceptor>) -> Result<Option<Self>, HttpError> {
        let Some(address) = settings.resp else {
            return Ok(None);
        };
        if tls.is_none() && !settings.insecure && !address.ip().is_loopback() {
            warn!(
                "TLS is disabled: Redis clients send tokens and values unencrypted; set --tls-cert and --tls-key"
            );
        }
        let socket = tcp::listen(address).map_err(|source| HttpError::Bind {
            listener: "Redis protocol",
            flag: "resp",
            address,
            source,
        })?;
        Ok(Some(Self {
            socket,
            address,
            tls,
        }))
    }

    /// Serves until `stop` is true or its sender is dropped. Then the connections get `limits.shutdown` to end in
    /// order. While the node is not ready, it closes its connections and does not listen: Redis clients have no
    /// readiness probe, and a TCP load balancer tries another node only if a connection is refused.
    #[must_use]
    pub fn spawn(
        self,
        handle: Handle,
        state: Arc<State>,
        stop: watch::Receiver<bool>,
    ) -> JoinHandle<()> {
        tokio::spawn(self.serve(handle, state, stop))
    }

    async fn serve(self, handle: Handle, state: Arc<State>, stop: watch::Receiver<bool>) {
        let limits = &handle.settings().limits;
        info!(resp = %self.address, "serving the Redis protocol");
        let databases = Databases::new(handle.clone());
        let shared = Arc::new(Shared {
            keys: handle.keys().clone(),
            state,
            clients: ClientList::default(),
            accepted: 0.into(),
            metrics: handle.shared_metrics(),
            route: handle.metrics().route("resp"),
            address: self.address,
            started: Instant::now(),
            pauses: Pauses::new(Instant::now()),
            pipelines: Arc::default(),
            blocked: 0.into(),
            after_pop_until: 0.into(),
            counters: databases.names().iter().map(|_| Arc::default()).collect(),
            databases,
            warnings: LogRateLimiter::new(WARNINGS_PER_SECOND),
        });
        let open = Arc::new(Semaphore::new(limits.connections));
        let refusals = Arc::new(Semaphore::new(REFUSALS_MAX));
        let (mut tasks, mut is_checked) = (JoinSet::new(), false);
        let (closing, _) = watch::channel(false);
        let mut port = Port {
            address: self.socket.local_addr().unwrap_or(self.address),
            socket: Some(self.socket),
            unready_for: Duration::ZERO,
        };
        let mut checks = interval(TICK);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                biased;
                () = stopped(stop.clone()) => break,
                Some(_) = tasks.join_next() => continue,
                _ = checks.tick() => {
                    if shared.pauses.on_tick(Instant::now()) {
                        shared.state.channels.disconnect_subscribers();
                    }
                    is_checked = is_checked || check_database(&handle);
                    let is_closed = !port.follow(handle.ready());
                    if closing.send_if_modified(|it| std::mem::replace(it, is_closed) != is_closed) {
                        handle.update_state(|state| state.resp_closed = is_closed);
                    }
                    continue;
                }
                accepted = port.accept() => accepted,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    warn!(%error, "failed to accept a connection; pausing for 50 ms");
                    sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let (shared, tls, stop) = (Arc::clone(&shared), self.tls.clone(), closing.subscribe());
            if let Ok(permit) = Arc::clone(&open).try_acquire_owned() {
                tasks.spawn(async move {
                    shared.metrics.on_resp_connections(1);
                    let session = Session::new(Arc::clone(&shared), peer, stop.clone());
                    accept(stream, tls, session, stop).await;
                    shared.metrics.on_resp_connections(-1);
                    drop(permit);
                });
                continue;
            }
            shared.metrics.on_shed(Shed::Connections);
            if let Ok(permit) = Arc::clone(&refusals).try_acquire_owned() {
                tasks.spawn(async move {
                    if let Ok(Some(stream)) = timeout(LINGER, handshake(stream, tls, &shared)).await
                    {
                        refuse(stream, &shared, "max number of clients reached").await;
                    }
                    drop(permit);
                });
            }
        }
        drop((port, closing));
        let finished = async { while tasks.join_next().await.is_some() {} };
        let _ = timeout(limits.shutdown, finished).await;
    }
}

/// Warns unless database 0 has all commands. Returns false while the node has no config.
fn check_database(handle: &Handle) -> bool {
    let bucket = &handle.settings().resp_buckets[0];
    match handle.keys().bucket(bucket) {
        Err(KeyError::NotReady(_)) => return false,
        Ok(open) if open.supports_conditions() => {}
        _ => warn!(
            bucket,
            "Redis database 0 is not a linearizable bucket, so INCR, EXPIRE, MULTI, scripts and collections are refused; run `torc bucket create redis --conflict linearizable`, and start every node with `--resp-buckets redis`"
        ),
    }
    true
}

/// The listening socket, which is open only while the node is ready.
struct Port {
    address: SocketAddr,
    socket: Option<TcpListener>,
    /// How long the node has not been ready. It counts ticks, so that a frozen node gets time to find its peers again.
    unready_for: Duration,
}

impl Port {
    async fn accept(&self) -> std::io::Result<(TcpStream, SocketAddr)> {
        match &self.socket {
            Some(socket) => socket.accept().await,
            None => std::future::pending().await,
        }
    }

    /// Opens or closes the socket by the node's readiness, and returns whether it is open.
    fn follow(&mut self, readiness: Result<(), NotReady>) -> bool {
        self.unready_for = match readiness {
            Ok(()) => Duration::ZERO,
            Err(_) => self.unready_for + TICK,
        };
        match (readiness, &self.socket) {
            (Err(reason), Some(_)) if self.unready_for >= NOT_READY_GRACE => {
                warn!(%reason, "refusing Redis connections until this node is ready");
                self.socket = None;
            }
            (Ok(()), None) => match tcp::listen(self.address) {
                Ok(socket) => {
                    info!("accepting Redis connections again");
                    self.socket = Some(socket);
                }
                Err(error) => {
                    error!(%error, resp = %self.address, "cannot listen for Redis connections; retrying");
                }
            },
            _ => {}
        }
        self.socket.is_some()
    }
}

pub(super) async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

async fn accept(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    session: Session,
    stop: watch::Receiver<bool>,
) {
    tcp::configure(&stream);
    // Without it, a dead connection is only noticed later.
    let _ =
        SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME));
    let time_max = session.keys().settings().limits.header_timeout;
    let opened = tokio::select! {
        () = stopped(stop.clone()) => return,
        opened = timeout(time_max, handshake(stream, tls, &session.shared)) => opened,
    };
    if let Ok(Some(stream)) = opened {
        let socket = Socket::new(stream, session.keys().clone());
        connection::serve(session, socket, stop).await;
    }
}

/// Completes the TLS handshake, if there is one. Tells a client that sent plain text to use TLS.
async fn handshake(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    shared: &Shared,
) -> Option<Box<dyn Stream>> {
    let Some(tls) = tls else {
        return Some(Box::new(stream));
    };
    let mut first = [0];
    stream.peek(&mut first).await.ok()?;
    if first != [TLS_HANDSHAKE] {
        let message = "this port serves only TLS: use a rediss:// URL, or redis-cli --tls";
        refuse(Box::new(stream), shared, message).await;
        return None;
    }
    let stream = Box::pin(tls.accept(stream)).await;
    let stream = stream.inspect_err(|error| debug!(%error, "TLS handshake failed"));
    Some(Box::new(stream.ok()?))
}

async fn refuse(stream: Box<dyn Stream>, shared: &Shared, message: &str) {
    let mut socket = Socket::new(stream, shared.keys.clone());
    let error = Error::invalid(message);
    socket.output.push(error.into(), Protocol::Resp2);
    Box::pin(socket.close()).await;
}
