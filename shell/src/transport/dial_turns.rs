//! Lets a node dial only a few members at a time.
//!
//! If many nodes start together and each dials all others, every pair shakes hands twice, and on a busy host all
//! handshakes time out together and start again. A dial that waits for its turn is dropped once the peer has connected.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

const TURNS: usize = 8;
/// A slower dial continues without its turn, because its peer may be dead.
const TURN_MAX: Duration = Duration::from_millis(500);
/// The longest delay of a dial, however many members are dead.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct DialTurns(Semaphore);

pub(super) struct Turn<'a>(Option<SemaphorePermit<'a>>);

impl DialTurns {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(TURNS))
    }

    pub(super) async fn wait(&self) -> Turn<'_> {
        let permit = timeout(WAIT_MAX, self.0.acquire()).await;
        Turn(permit.ok().and_then(Result::ok))
    }
}

impl Turn<'_> {
    pub(super) async fn run<T>(self, dial: impl Future<Output = T>) -> T {
        let mut dial = Box::pin(dial);
        if let Ok(result) = timeout(TURN_MAX, &mut dial).await {
            return result;
        }
        drop(self.0);
        dial.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn dials_take_turns_and_dead_peers_only_delay_them() {
        let turns = DialTurns::new();
        let mut taken = join_all((0..TURNS).map(|_| turns.wait())).await;
        assert!(turns.wait().now_or_never().is_none());
        let next = tokio::select! {
            biased;
            () = taken.remove(0).run(std::future::pending()) => unreachable!(),
            next = turns.wait() => next,
        };
        assert!(next.0.is_some(), "a slow dial gives up its turn");
        assert!(turns.wait().await.0.is_none(), "the wait is bounded");
    }
}
