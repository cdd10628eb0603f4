//! Logging: human-readable on a terminal, JSON otherwise.
//!
//! One thread writes from a bounded queue, so a stalled reader causes dropped lines but never blocks the node.

mod queue;
mod target;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal};
use std::sync::OnceLock;
use std::time::Duration;
use std::{panic, thread};

use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

pub(crate) use self::queue::LogStats;
use self::queue::{LogQueue, Stream};
#[doc(hidden)]
pub use self::target::Target;
#[doc(hidden)]
pub use crate::{log_debug as debug, log_error as error, log_info as info, log_warn as warn};

/// Maximum queued bytes of ordinary lines. Audit lines have a separate budget of the same size.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// How long an error or a panic waits for its line to be written: the process may abort next.
const ERROR_FLUSH_MAX: Duration = Duration::from_millis(500);
/// How long an exiting process waits for the output.
const EXIT_FLUSH_MAX: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// The default log filter.
pub const FILTER_DEFAULT: &str = "info";

/// An error setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter is malformed.
    #[error(
        "invalid log filter `{filter}`: {source}; examples are `info` and `torc_node=debug,warn`"
    )]
    Filter {
        /// The given filter.
        filter: String,
        /// The parse error.
        source: tracing_subscriber::filter::ParseError,
    },
    /// Logging is already initialized in this process.
    #[error("logging is already initialized: {source}")]
    Twice {
        /// The error from `tracing_subscriber`.
        source: TryInitError,
    },
    /// The writer thread could not be spawned.
    #[error("cannot start the log writer: {0}")]
    Thread(#[source] io::Error),
}

/// Starts logging to standard error: human-readable on a terminal, one JSON object per line otherwise. `filter` is the
/// value of `TORC_LOG` (`info`, `torc_node=debug,warn`) and defaults to [`FILTER_DEFAULT`]. Call [`flush`] before the
/// process exits.
///
/// # Errors
/// When the filter is malformed, or logs are set up already.
pub fn start(filter: Option<&str>) -> Result<(), LogError> {
    let filter = filter
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .unwrap_or(FILTER_DEFAULT);
    // Keep audit lines at any log level, unless the filter configures them explicitly.
    let audit = if filter.contains("audit") {
        ""
    } else {
        "audit=info,"
    };
    // lapin logs each refusal by the broker as an error, also the expected ones. Its callers log those that matter.
    let lapin = if filter.contains("lapin") {
        ""
    } else {
        "lapin::channel=off,"
    };
    let parsed = EnvFilter::try_new(format!("{audit}{lapin}{filter}")).map_err(|source| {
        LogError::Filter {
            filter: filter.to_owned(),
            source,
        }
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(parsed)
        // Internal errors would be written directly to standard error, bypassing the queue.
        .log_internal_errors(false)
        .with_writer(LineWriter::GENERAL);
    let started = if io::stderr().is_terminal() {
        builder.with_target(false).finish().try_init()
    } else {
        builder
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .finish()
            .try_init()
    };
    started.map_err(|source| LogError::Twice { source })?;
    thread::Builder::new()
        .name("torc-log".into())
        .spawn(write_lines)
        .map_err(LogError::Thread)?;
    QUEUE.get_or_init(|| LogQueue::new(QUEUE_BYTES_MAX));
    // The default hook would block on a stalled output, and keep the process from exiting.
    panic::set_hook(Box::new(|info| {
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let trace = Backtrace::capture();
        write_error(&match trace.status() {
            BacktraceStatus::Captured => format!("thread '{name}' {info}\n{trace}"),
            _ => format!("thread '{name}' {info}"),
        });
    }));
    Ok(())
}

/// Writes a plain line to standard error. Once logs are started it follows the queued lines, and the wait is bounded.
pub fn write_error(text: &str) {
    let mut writer = LineWriter {
        flushes: true,
        ..LineWriter::GENERAL
    };
    // There is nowhere to report a failure.
    let _ = io::Write::write_all(&mut writer, format!("{text}\n").as_bytes());
}

/// Waits up to two seconds for the queued lines to be written.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(EXIT_FLUSH_MAX);
    }
}

pub(crate) fn stats() -> LogStats {
    QUEUE.get().map(LogQueue::stats).unwrap_or_default()
}

/// The writer thread. It marks each gap in the log once the output has caught up.
fn write_lines() {
    let queue = QUEUE.wait();
    let mut reported = LogStats::default();
    loop {
        if !queue.write_next(&mut io::stderr()) {
            continue;
        }
        let stats = queue.stats();
        if let dropped @ 1.. = stats.dropped - reported.dropped {
            warn!(dropped, "log lines dropped: the output stalled or failed");
        }
        if let dropped @ 1.. = stats.audit_dropped - reported.audit_dropped {
            warn!(target: "audit", dropped, "audit lines dropped: the output stalled or failed");
        }
        reported = stats;
    }
}

/// A writer that expects one whole line per write, which is what the formatter produces.
struct LineWriter {
    stream: Stream,
    flushes: bool,
}

impl LineWriter {
    const GENERAL: Self = Self {
        stream: Stream::General,
        flushes: false,
    };
}

impl MakeWriter<'_> for LineWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self::GENERAL
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self {
            stream: match event.target() {
                "audit" => Stream::Audit,
                _ => Stream::General,
            },
            flushes: *event.level() == Level::ERROR,
        }
    }
}

impl io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(queue) = QUEUE.get() else {
            return io::stderr().write(line);
        };
        queue.push(self.stream, line);
        if self.flushes && !queue.is_stalled() {
            queue.flush(ERROR_FLUSH_MAX);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Logs a warning for each ignored obsolete setting.
pub fn settings_passed_by(warnings: &[String]) {
    for warning in warnings {
        warn!("setting ignored: {warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_filter_is_refused_and_named() {
        let error = start(Some("torc_node=loud")).expect_err("not a level");
        assert!(error.to_string().contains("torc_node=loud"), "{error}");
    }
}
