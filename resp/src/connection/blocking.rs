//! The wait of a blocking command that has found nothing.
//!
//! Invariant: an attempt to pop begins only while the client is connected, and a timeout never interrupts one. The first
//! attempt has found nothing, so null is a true reply at the timeout, whatever has failed since.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::time::{sleep, sleep_until};
use torc_redis::{Blocked, Error, Reply};
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::service::keys::{KeyError, Request, Slot};

use super::{CHECK_INTERVAL, Connection, End};
use crate::commands::{Command, Kind};
use crate::error::closing;
use crate::server::stopped;
use crate::session::args_bytes;
use crate::socket::SocketError;

/// The pause before an attempt that was refused is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A command without a watch slot polls at this interval, plus [`POLL_PER_KEY`] for each key.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_PER_KEY: Duration = Duration::from_millis(20);
/// Longer timeouts would overflow a clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Counts a connection in `blocked_clients`.
struct Counted<'a>(&'a AtomicUsize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    /// Waits, and returns the command's reply.
    pub(super) async fn block(
        &mut self,
        command: &'static Command,
        blocked: Blocked,
    ) -> Result<Reply, End> {
        let end = self.session.began
            + blocked
                .timeout
                .map_or(TIMEOUT_MAX, |it| it.min(TIMEOUT_MAX));
        if self.ending.is_some() {
            return self.stop_blocking(&blocked);
        }
        self.flush().await?;
        let (keys, shared) = (
            self.session.keys().clone(),
            Arc::clone(&self.session.shared),
        );
        let (caller, slot) = (self.session.caller.clone(), Slot::new(keys.clone()));
        let request = Request {
            caller: &caller,
            trace: &Bytes::new(),
            timeout: keys.settings().deadline,
        };
        let (bucket, _arguments) = match (self.session.bucket().await, self.reserve(&blocked)) {
            (Ok(bucket), Ok(share)) => (bucket, share),
            (Err(error), _) | (_, Err(error)) => return Ok(error.into()),
        };
        let state = Arc::clone(&self.session.shared.state);
        let wakes = state
            .waiters
            .wakes(&keys, request, &slot, &bucket, &blocked);
        let mut wakes = match wakes.map_err(Error::from) {
            Ok(wakes) => wakes.boxed(),
            Err(error) if error.is_transient() => {
                let interval = POLL_INTERVAL + POLL_PER_KEY * blocked.keys.len() as u32;
                stream::repeat(interval).then(sleep).boxed()
            }
            Err(error) => return Ok(error.into()),
        };
        shared.blocked.fetch_add(1, Ordering::Relaxed);
        let (_counted, mut timeout) = (Counted(&shared.blocked), pin!(sleep_until(end)));
        let (bytes_max, mut is_refused) = (self.command_bytes_max(), false);
        loop {
            tokio::select! {
                biased;
                () = stopped(self.stop.clone()) => return self.stop_blocking(&blocked),
                () = self.socket.ended(bytes_max) => return Err(SocketError::Closed.into()),
                () = &mut timeout => return Ok(Reply::NullArray),
                _ = wakes.next() => {}
                () = sleep(RETRY_PAUSE), if is_refused => {}
                () = sleep(CHECK_INTERVAL) => {
                    self.session.refresh().map_err(End::Refused)?;
                    continue;
                }
            }
            if self.socket.has_ended(bytes_max)? {
                return Err(SocketError::Closed.into());
            }
            self.session.begin_command().map_err(End::Refused)?;
            let Kind::Key(access, data) = command.kind else {
                return Ok(Reply::NullArray);
            };
            let attempt = async {
                self.session
                    .run_blocking(access, data.parse(&blocked.args)?)
                    .await
            };
            is_refused = match attempt.await {
                Ok((reply, None)) => {
                    self.stall.on_write();
                    self.session.on_pop();
                    return Ok(reply);
                }
                Ok((_, Some(_))) => false,
                Err(error) if error.is_transient() || error.is_out_of_space() => true,
                Err(error) => {
                    if error.is_unknown() {
                        self.stall.close_if_safe();
                    }
                    let reply = Reply::Error(error);
                    self.session.record(Some(command), &reply, None);
                    return self.check_stall().map(|()| reply);
                }
            };
        }
    }

    /// Ends the wait because the node stops. After a closed connection, a client would resend the pipeline's writes.
    fn stop_blocking(&self, blocked: &Blocked) -> Result<Reply, End> {
        self.stall.close_if_safe();
        self.check_stall()?;
        // Without a timeout, the client does not expect null.
        Ok(blocked
            .timeout
            .map_or_else(|| closing().into(), |_| Reply::NullArray))
    }

    /// Charges large arguments to the memory budget. Half of it must stay free for the commands that end the wait.
    fn reserve(&self, blocked: &Blocked) -> Result<Option<Share>, Error> {
        match args_bytes(&blocked.args) {
            ..=SMALL => Ok(None),
            _ if self.session.is_memory_short() => Err(KeyError::OutOfMemory.into()),
            bytes => Ok(Some(self.session.keys().reserve(bytes)?)),
        }
    }
}
