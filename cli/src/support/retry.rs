//! Repeats requests while a cluster is unavailable.

use std::time::{Duration, Instant};

use torc_client::Error;

use crate::support::output;

/// Without `--follow`, an outage of this length ends a command that reads the change stream.
pub(crate) const RETRY_FOR: Duration = Duration::from_secs(30);
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Tells the user that an outage of `cluster`, such as "the target", has begun.
pub(crate) fn note_outage(cluster: &str, error: &Error) {
    let reason = error.to_string().replace(char::is_control, " ");
    output::note(format!("torc: waiting for {cluster}: {reason}"));
}

/// The retries of one step.
pub(crate) struct Retries {
    cluster: &'static str,
    /// `None` retries forever.
    limit: Option<Duration>,
    /// The start of the outage, and the next pause.
    outage: Option<(Instant, Duration)>,
}

impl Retries {
    pub(crate) fn new(cluster: &'static str, limit: Option<Duration>) -> Self {
        Self {
            cluster,
            limit,
            outage: None,
        }
    }

    /// Restarts the time limit, because part of the step has succeeded.
    pub(crate) fn note_progress(&mut self) {
        self.outage = self.outage.map(|_| (Instant::now(), PAUSE_FIRST));
    }

    /// Waits before the next attempt. Returns the error if it is a refusal, or if the outage has lasted too long.
    pub(crate) async fn pause(&mut self, error: Error) -> anyhow::Result<()> {
        let (since, pause) = self.outage.unwrap_or((Instant::now(), PAUSE_FIRST));
        if !error.is_clusters_fault() || self.limit.is_some_and(|it| since.elapsed() >= it) {
            return Err(anyhow::Error::new(error).context(format!("cannot use {}", self.cluster)));
        }
        if self.outage.is_none() {
            note_outage(self.cluster, &error);
        }
        self.outage = Some((since, (pause * 2).min(PAUSE_MAX)));
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Repeats a request until it succeeds, or [`Self::pause`] fails.
    pub(crate) async fn run<T>(
        &mut self,
        request: impl AsyncFn() -> Result<T, Error>,
    ) -> anyhow::Result<T> {
        loop {
            match request().await {
                Ok(response) => return Ok(response),
                Err(error) => self.pause(error).await?,
            }
        }
    }
}
