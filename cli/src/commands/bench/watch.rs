//! Runs a load on separate threads and shows its progress.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use torc_loadtest::Error as LoadError;
use torc_loadtest::drive::Progress;

use crate::support::output;
use crate::support::signals::StopSignals;

/// Refresh interval of the progress bar.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The end of a phase: a number of operations, or a duration.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Operations(u64),
    Time(Duration),
}

/// Stops the load when dropped. Its threads would otherwise keep running, and prevent the process from exiting.
struct StopOnDrop(Arc<Progress>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Runs the blocking `work`, and shows its progress under `name`. A signal stops it early.
pub(crate) async fn watch<T: Send + 'static>(
    name: &str,
    end: End,
    signals: &mut StopSignals,
    work: impl FnOnce(&Progress) -> T + Send + 'static,
) -> anyhow::Result<T> {
    let guard = StopOnDrop(Arc::default());
    let progress = &guard.0;
    let shared = Arc::clone(progress);
    let mut work = tokio::task::spawn_blocking(move || work(&shared));
    let bar = bar(name, end);
    let begin = std::time::Instant::now();
    let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
    loop {
        tokio::select! {
            done = &mut work => {
                bar.finish_and_clear();
                return done.context("the load generator panicked");
            }
            () = signals.wait(), if !progress.is_stopped() => progress.stop(),
            _ = refresh.tick() => {
                let at = match end {
                    End::Operations(_) => progress.done(),
                    End::Time(_) => begin.elapsed().as_millis() as u64,
                };
                bar.set_position(at);
                bar.set_message(format!("{} operations", progress.done()));
            }
        }
    }
}

/// A signal stopped a phase whose partial result is of no use.
#[derive(Debug, thiserror::Error)]
#[error("interrupted during the {0} phase")]
pub(crate) struct Interrupted(String);

/// Like [`watch`], but fails with [`Interrupted`] on a signal.
pub(crate) async fn watch_to_end<T: Send + 'static>(
    name: &str,
    end: End,
    signals: &mut StopSignals,
    work: impl FnOnce(&Progress) -> Result<T, LoadError> + Send + 'static,
) -> anyhow::Result<T> {
    let work = move |progress: &Progress| (work(progress), progress.is_stopped());
    match watch(name, end, signals, work).await? {
        // A stopped load gives up its retries, and so may report unwritten records.
        (Ok(_) | Err(LoadError::LoadFailed { .. }), true) => {
            Err(Interrupted(name.to_owned()).into())
        }
        (result, _) => Ok(result?),
    }
}

/// Treats an interruption as success, for a command that has reported its finished measurements.
pub(crate) fn ignore_interruption(result: anyhow::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.is::<Interrupted>() => Ok(()),
        other => other,
    }
}

fn bar(name: &str, end: End) -> ProgressBar {
    if !io::stderr().is_terminal() {
        output::note(name);
        return ProgressBar::hidden();
    }
    let (length, template) = match end {
        End::Operations(count) => (
            count,
            "{prefix:10} {bar:40} {pos}/{len} ({per_sec}, {eta} left)",
        ),
        End::Time(time) => (
            time.as_millis() as u64,
            "{prefix:10} {bar:40} {elapsed} ({msg})",
        ),
    };
    let bar = ProgressBar::new(length).with_prefix(name.to_owned());
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Instant;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn dropping_the_watch_stops_the_load() {
        let mut signals = StopSignals::new().expect("signals");
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (ended, was_stopped) = mpsc::channel();
        let work = move |progress: &Progress| {
            let end = Instant::now() + WAIT_MAX;
            begun.send(()).expect("the receiver is alive");
            while !progress.is_stopped() && Instant::now() < end {
                std::thread::yield_now();
            }
            ended
                .send(progress.is_stopped())
                .expect("the receiver is alive");
        };
        tokio::select! {
            _ = watch("load", End::Time(WAIT_MAX), &mut signals, work) => panic!("the load ended before it was dropped"),
            begun = has_begun => begun.expect("begun"),
        }
        assert_eq!(was_stopped.recv_timeout(WAIT_MAX * 2), Ok(true));
    }
}
