//! The timeouts of a connection, and how the node ends one.
//!
//! Invariant: the node closes no connection that is in use without saying so first. A request that crossed the close
//! would get no response, and its client could not know whether it took effect. HTTP/2 has GOAWAY for this. HTTP/1 can
//! say it only in a response, so a connection gets time for one more request (RFC 9112, section 9.6).

use std::pin::Pin;
use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderName, HeaderValue, Response, Version};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use torc_shell::config::Limits;

use crate::context::conn::{Conn, Health};

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
/// The idle timeout that clients are told; longer than that of typical proxies.
const IDLE_ANNOUNCED: HeaderValue = HeaderValue::from_static("timeout=120");
/// The real idle timeout, which leaves time for a request that was sent at the last moment.
const IDLE_MAX: Duration = Duration::from_secs(125);
/// An HTTP/1 connection is in use for this long after a response. Our clients and Nginx keep it no longer.
const IN_USE: Duration = Duration::from_secs(5);
/// How long a closing connection waits for its client's next request, or for the acknowledgement of GOAWAY.
const GRACE_MAX: Duration = Duration::from_secs(1);
/// How often a closing connection is checked.
const CLOSING_INTERVAL: Duration = Duration::from_millis(100);

/// Tells an HTTP/1 client how long it may use the connection after this response.
pub(super) fn announce<B>(conn: &Conn, version: Version, response: &mut Response<B>) {
    if conn.is_http2() {
        return;
    }
    if conn.is_closing() {
        // Otherwise hyper would add `keep-alive` for an HTTP/1.0 client.
        *response.version_mut() = version;
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    } else {
        response.headers_mut().insert(KEEP_ALIVE, IDLE_ANNOUNCED);
    }
}

/// Waits for the stop signal, or until its sender is dropped.
pub(super) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Waits for the stop signal, and then for as long as a new connection may take to send its request.
pub(super) async fn grace_over(stop: &mut watch::Receiver<bool>, limits: &Limits) {
    stopped(stop).await;
    sleep(grace(limits)).await;
}

/// Leaves at least half of the shutdown timeout to the last request.
fn grace(limits: &Limits) -> Duration {
    GRACE_MAX.min(limits.shutdown / 2)
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// hyper has finished with it, successfully or not.
    Done,
    /// The client sent no further request in time.
    Idle,
    /// The request headers were incomplete after this time.
    HeadTooSlow(Duration),
    /// The peer stopped reading, or the shutdown timeout expired.
    Cut,
}

/// Drives a connection and enforces its timeouts.
pub(super) struct Watchdog<'a> {
    pub(super) conn: &'a Conn,
    pub(super) limits: &'a Limits,
    pub(super) stop: watch::Receiver<bool>,
}

impl Watchdog<'_> {
    /// Runs `served` to its end. `go_away` tells the client at once that the connection is closing, if the protocol can.
    pub(super) async fn drive<C>(
        &mut self,
        mut served: Pin<&mut C>,
        go_away: fn(Pin<&mut C>),
    ) -> End
    where
        C: Future<Output = hyper::Result<()>>,
    {
        let (conn, limits) = (self.conn, self.limits);
        let timer = sleep_until(Instant::now() + limits.header_timeout.min(IDLE_MAX));
        tokio::pin!(timer);
        let (mut closing_since, mut cut_at) = (None, None);
        loop {
            let is_stop = tokio::select! {
                biased;
                () = stopped(&mut self.stop), if cut_at.is_none() => true,
                // Errors here are between hyper and the client; the request log covers the rest.
                _ = served.as_mut() => return End::Done,
                () = timer.as_mut() => false,
            };
            let now = Instant::now();
            if cut_at.is_some_and(|at| now >= at) {
                return End::Cut;
            }
            let check = if is_stop {
                Check::Drain
            } else {
                self.check(closing_since.map(|since| now.duration_since(since)))
            };
            let next = match check {
                Check::End(end) => return end,
                Check::Again(next) => next,
                Check::Close | Check::Drain => {
                    if check == Check::Drain {
                        cut_at.get_or_insert(now + limits.shutdown);
                    }
                    let is_first = closing_since.is_none();
                    if is_first {
                        closing_since = Some(now);
                        conn.begin_closing();
                        go_away(served.as_mut());
                    }
                    if is_first {
                        Duration::ZERO
                    } else {
                        CLOSING_INTERVAL
                    }
                }
            };
            let at = now + next.max(Duration::from_millis(1));
            timer.as_mut().reset(cut_at.map_or(at, |cut| cut.min(at)));
        }
    }

    /// Decides what follows for a connection, which may have been closing for some time.
    fn check(&self, closing_for: Option<Duration>) -> Check {
        let (limits, grace) = (self.limits, grace(self.limits));
        let head_timeout = match closing_for {
            Some(time) if time >= grace => grace.min(limits.header_timeout),
            _ => limits.header_timeout,
        };
        let health = self.conn.health(head_timeout, limits.body_timeout);
        match (health, closing_for) {
            (Health::HeadTooSlow, _) => Check::End(End::HeadTooSlow(head_timeout)),
            (Health::Stalled, _) => Check::End(End::Cut),
            // Other responses on the connection may still be making progress, so give them time to finish.
            (Health::Unread, _) => Check::Drain,
            (Health::Fine(next), None) => Check::Again(next.min(IDLE_MAX)),
            (Health::Fine(next), Some(_)) => Check::Again(next.min(CLOSING_INTERVAL)),
            (Health::Idle(idle), None) => match IDLE_MAX.checked_sub(idle) {
                Some(left) => Check::Again(left.min(limits.header_timeout)),
                None => Check::Close,
            },
            (Health::Idle(idle), Some(closing)) => {
                let was_in_use = idle < closing + IN_USE;
                let left = grace.checked_sub(idle.min(closing));
                left.filter(|_| was_in_use || self.conn.is_http2())
                    .map_or(Check::End(End::Idle), Check::Again)
            }
        }
    }
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    /// Check again after this time.
    Again(Duration),
    /// Tell the client to leave.
    Close,
    /// Tell it to leave, and cut it off after `limits.shutdown`.
    Drain,
    End(End),
}
