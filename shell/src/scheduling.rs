//! Lets a task handle its inputs in groups.
//!
//! tokio runs a just-woken task first (its LIFO slot). A task that many others wake would handle one input at a time,
//! however many of them are about to provide one.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Yields to the other runnable tasks. tokio's `yield_now` would also wait for a poll of the sockets, a system call.
pub(crate) async fn yield_to_others() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Returns the output of `future`. If that was not ready at once, yields to the other runnable tasks first.
pub async fn with_others<T>(future: impl Future<Output = T>) -> T {
    let (mut future, mut has_waited) = (pin!(future), false);
    let output = poll_fn(|cx| {
        let polled = future.as_mut().poll(cx);
        has_waited |= polled.is_pending();
        polled
    })
    .await;
    if has_waited {
        yield_to_others().await;
    }
    output
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::mpsc;

    use super::*;

    /// tokio does not guarantee its scheduling order. This test detects a change in it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn runnable_tasks_share_one_turn() {
        const CONNECTIONS: usize = 20;
        let shard = tokio::spawn(async {
            let (submit, mut submissions) = mpsc::unbounded_channel();
            for _ in 0..CONNECTIONS {
                let submit = submit.clone();
                tokio::spawn(async move { submit.send(()) });
            }
            with_others(submissions.recv()).await;
            1 + submissions.len()
        });
        assert_eq!(shard.await.unwrap(), CONNECTIONS);
    }

    #[test]
    fn ready_output_is_not_delayed() {
        assert_eq!(with_others(async { 7 }).now_or_never(), Some(7));
    }
}
