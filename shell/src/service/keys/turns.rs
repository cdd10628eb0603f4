//! Lets requests with the same name take turns, oldest first.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

type Line = Arc<tokio::sync::Mutex<()>>;

/// It has an entry only for the names that are in use.
#[derive(Debug)]
pub struct Turns<K>(Mutex<HashMap<K, Line>>);

/// The next request gets its turn when this is dropped.
pub struct Turn<'a, K: Hash + Eq> {
    turns: &'a Turns<K>,
    name: K,
    guard: Option<OwnedMutexGuard<()>>,
}

impl<K> Default for Turns<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq + Clone> Turns<K> {
    pub async fn take(&self, name: K) -> Turn<'_, K> {
        // It exists during the wait, so that a cancelled request cleans up too.
        let mut turn = Turn {
            turns: self,
            name: name.clone(),
            guard: None,
        };
        let line = Arc::clone(self.0.lock().entry(name).or_default());
        turn.guard = Some(line.lock_owned().await);
        turn
    }
}

impl<K: Hash + Eq> Drop for Turn<'_, K> {
    fn drop(&mut self) {
        self.guard = None;
        let mut lines = self.turns.0.lock();
        if lines
            .get(&self.name)
            .is_some_and(|it| Arc::strong_count(it) == 1)
        {
            lines.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn finished_and_cancelled_requests_leave_no_entry() {
        let turns = Turns::default();
        let first = turns.take(1).await;
        let mut second = Box::pin(turns.take(1));
        assert!((&mut second).now_or_never().is_none());
        assert!(turns.take(2).now_or_never().is_some());
        drop(first);
        drop(second);
        assert!(turns.0.lock().is_empty());
    }
}
