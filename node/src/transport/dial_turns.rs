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
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns when the last of `count` dials begins, if each takes `time`.
    async fn last_start(count: usize, time: Duration) -> Duration {
        let (turns, began) = (DialTurns::new(), Instant::now());
        let dial = |_| async { turns.wait().await.run(sleep(time)).await };
        join_all((0..count).map(dial)).await;
        began.elapsed().saturating_sub(time)
    }

    #[tokio::test(start_paused = true)]
    async fn dials_take_turns_and_dead_peers_delay_them_only_briefly() {
        let (live, dead) = (Duration::from_millis(10), Duration::from_secs(5));
        assert_eq!(last_start(3 * TURNS, live).await, 2 * live);
        assert_eq!(last_start(TURNS, dead).await, Duration::ZERO);
        assert_eq!(last_start(TURNS + 1, dead).await, TURN_MAX);
        assert_eq!(last_start(1_000, dead).await, WAIT_MAX);
    }
}
