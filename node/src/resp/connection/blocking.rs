//! The wait of a blocking command that has found nothing.
//!
//! Invariant: an attempt to pop begins only while the client is connected, and a timeout never interrupts one.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::time::{Instant, sleep, sleep_until};
use torc_redis::{Blocked, Error, Reply};

use super::{CHECK_INTERVAL, Connection, End};
use crate::resp::commands::{Command, Kind};
use crate::resp::server::stopped;
use crate::resp::socket::SocketError;
use crate::service::keys::{Request, Slot};

/// The pause before an attempt that was refused is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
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
        let end = Instant::now()
            + blocked
                .timeout
                .map_or(TIMEOUT_MAX, |it| it.min(TIMEOUT_MAX));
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
        let bucket = match self.session.bucket().await {
            Ok(bucket) => bucket,
            Err(error) => return Ok(error.into()),
        };
        let mut wakes = match keys
            .waiters()
            .wakes(&keys, request, &slot, &bucket, &blocked)
        {
            Ok(wakes) => wakes,
            Err(error) => return Ok(Error::from(error).into()),
        };
        shared.blocked.fetch_add(1, Ordering::Relaxed);
        let (_counted, mut timeout) = (Counted(&shared.blocked), pin!(sleep_until(end)));
        let (bytes_max, mut refusal) = (self.command_bytes_max(), None::<Error>);
        loop {
            tokio::select! {
                biased;
                () = stopped(self.stop.clone()) => return Err(End::Orderly),
                () = self.socket.ended(bytes_max) => return Err(SocketError::Closed.into()),
                // After a refusal, it is not known that there was nothing.
                () = &mut timeout => return Ok(refusal.map_or(Reply::NullArray, Reply::Error)),
                _ = wakes.next() => {}
                () = sleep(RETRY_PAUSE), if refusal.is_some() => {}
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
            refusal = match attempt.await {
                Ok((reply, None)) => return Ok(reply),
                Ok((_, Some(_))) => None,
                Err(error) if error.invites_retry() => Some(error),
                Err(error) => {
                    let reply = Reply::Error(error);
                    self.session.record(Some(command), &reply, None);
                    return Ok(reply);
                }
            };
        }
    }
}
