//! Progress messages on standard error.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::support::{escape, output};

/// Shows progress on standard error: in place on a terminal, or one line per message to a pipe.
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    last: String,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self {
            bar,
            last: String::new(),
        }
    }

    /// Shows the current activity.
    pub(crate) fn show(&mut self, text: &str) {
        if text == self.last {
            return;
        }
        text.clone_into(&mut self.last);
        let text = escape::string(text);
        match &self.bar {
            Some(bar) => bar.set_message(text),
            None => output::note(text),
        }
    }

    /// Prints a line that stays above the display.
    pub(crate) fn explain(&self, text: &str) {
        let print = || output::note(escape::string(text));
        match &self.bar {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    /// Updates the progress bar, on a terminal only.
    pub(crate) fn set_position(&self, done: u64, total: u64) {
        let Some(bar) = self.bar.as_ref().filter(|_| total > 0) else {
            return;
        };
        if bar.length().is_none()
            && let Ok(style) =
                ProgressStyle::with_template("{spinner} {bar:30} {percent:>3} % ({elapsed}) {msg}")
        {
            bar.set_style(style);
        }
        bar.set_length(total);
        bar.set_position(done.min(total));
    }

    /// Clears the display.
    pub(crate) fn finish(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.finish();
    }
}
