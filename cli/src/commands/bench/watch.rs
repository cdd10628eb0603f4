//! Runs a load on threads of its own and shows how far it is.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use torc_loadtest::drive::Progress;

use crate::support::output;
use crate::support::signals::Stops;

/// How often the bar moves.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// What is waited for, and its end: so many operations, or a time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Operations(u64),
    Time(Duration),
}

/// Ends a load that nobody waits for any more: its threads would go on, and keep the process from ending.
struct Awaited(Arc<Progress>);

impl Drop for Awaited {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Does `work`, which blocks, and shows its progress under a name. A signal ends it early.
pub(crate) async fn watch<T: Send + 'static>(
    name: &str,
    end: End,
    stops: &mut Stops,
    work: impl FnOnce(&Progress) -> T + Send + 'static,
) -> anyhow::Result<T> {
    let awaited = Awaited(Arc::default());
    let progress = &awaited.0;
    let shared = Arc::clone(progress);
    let mut work = tokio::task::spawn_blocking(move || work(&shared));
    let bar = bar(name, end);
    let begin = std::time::Instant::now();
    let mut look = tokio::time::interval(LOOK_EVERY);
    loop {
        tokio::select! {
            done = &mut work => {
                bar.finish_and_clear();
                return done.context("the load generator panicked");
            }
            () = stops.wait(), if !progress.is_stopped() => progress.stop(),
            _ = look.tick() => {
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
    async fn a_load_that_nobody_waits_for_any_more_ends() {
        let mut stops = Stops::new().expect("signals");
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (ended, how) = mpsc::channel();
        let work = move |progress: &Progress| {
            let end = Instant::now() + WAIT_MAX;
            begun.send(()).expect("somebody waits");
            while !progress.is_stopped() && Instant::now() < end {
                std::thread::yield_now();
            }
            ended.send(progress.is_stopped()).expect("somebody waits");
        };
        tokio::select! {
            _ = watch("load", End::Time(WAIT_MAX), &mut stops, work) => panic!("it ended by itself"),
            begun = has_begun => begun.expect("begun"),
        }
        assert_eq!(how.recv_timeout(WAIT_MAX * 2), Ok(true));
    }
}
