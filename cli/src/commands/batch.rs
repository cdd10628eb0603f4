//! `torc batch`.
//!
//! Invariant: whatever stops it, short of SIGKILL, its error says where, and what became of the operations so far.

mod document;
mod input;
mod tally;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use serde_json::json;
use torc_client::{BatchReply, Client, Outcome, plural};

use self::input::{Group, Input};
use self::tally::Tally;
use crate::support::args::DataArgs;
use crate::support::errors::{Unreachable, is_output_closed};
use crate::support::signals::StopSignals;
use crate::support::{connect, output};

const INTERRUPTED: &str = "interrupted by a signal";
/// How long the last replies may take to print after a signal.
const PRINT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
#[command(
    after_help = "A file is checked before anything is sent; the lines of a pipe are sent as they arrive. If the \
        command stops early, it names the line, counts the operations that were applied, and lists those whose \
        outcome is unknown."
)]
pub(crate) struct BatchArgs {
    /// File of operations, such as {"op":"put","key":"k","value":"v"} [default: standard input]
    file: Option<PathBuf>,
    /// Stop after the first request in which an operation failed; its other operations have run
    #[arg(long)]
    fail_fast: bool,
    #[command(flatten)]
    data: DataArgs,
}

/// The cause of an early stop.
struct Stop {
    /// The line at which it happened; `None` if between two requests.
    line: Option<u64>,
    cause: anyhow::Error,
}

impl From<anyhow::Error> for Stop {
    fn from(cause: anyhow::Error) -> Self {
        Self { line: None, cause }
    }
}

struct Batch {
    client: Client,
    signals: StopSignals,
    tally: Tally,
    is_output_open: bool,
}

pub(crate) async fn run(args: BatchArgs) -> anyhow::Result<ExitCode> {
    let mut batch = Batch {
        // A single node gives the writes to a key increasing versions, regardless of the other nodes' clocks.
        client: connect::data(&args.data)?.sticky(),
        signals: StopSignals::respecting_nohup().context("cannot listen for signals")?,
        tally: Tally::default(),
        is_output_open: true,
    };
    let file = args.file.clone();
    let opened = batch
        .until_signal(move || Input::open(file.as_deref()))
        .await;
    let input = opened
        .and_then(|input| input)
        .context("0 operations applied, nothing was sent")?;
    let sent = batch.send_all(input, &args).await;
    let tally = batch.tally;
    match sent {
        Ok(()) if tally.failures() == 0 => Ok(ExitCode::SUCCESS),
        Ok(()) => Err(failure(&tally, &format!(": {tally}"))),
        Err(Stop { line, cause }) => {
            let place = match line {
                Some(line) => format!("at line {line}"),
                None if tally.sent == 0 => "at line 1".to_owned(),
                None => format!("after line {}", tally.last_line),
            };
            Err(cause.context(format!(
                "stopped {place} with {tally}, and the rest not sent"
            )))
        }
    }
}

/// Returns the error for operations that failed individually.
fn failure(tally: &Tally, details: &str) -> anyhow::Error {
    let message = format!(
        "{} of {} failed{details}; see the output for details",
        tally.failures(),
        plural(tally.sent, "operation")
    );
    if tally.lacked_only_quorums() {
        Unreachable(message).into()
    } else {
        anyhow!(message)
    }
}

impl Batch {
    /// Sends the operations as they arrive, one request at a time. It stops at a request that fails as a whole, but not
    /// when the reader of its output exits.
    async fn send_all(&mut self, mut input: Input, args: &BatchArgs) -> Result<(), Stop> {
        self.tally.is_document = input.is_document;
        loop {
            let group;
            (group, input) = self
                .until_signal(move || (input.next_group(), input))
                .await?;
            if !group.operations.is_empty() {
                self.send(&args.data.bucket, &group).await?;
            }
            if let Some((line, cause)) = group.failure {
                let line = Some(line);
                return Err(Stop { line, cause });
            }
            if group.operations.is_empty() {
                return Ok(());
            }
            if args.fail_fast && self.tally.failures() > 0 {
                return Err(failure(&self.tally, "").into());
            }
        }
    }

    /// Sends one request and prints its replies. A first signal waits for them; a second one does not.
    async fn send(&mut self, bucket: &str, group: &Group) -> Result<(), Stop> {
        let mut is_interrupted = false;
        let result = {
            let mut request = std::pin::pin!(send_paced(&self.client, bucket, &group.operations));
            loop {
                tokio::select! {
                    result = &mut request => break result.map_err(|error| (error.outcome(), error.into())),
                    () = self.signals.wait() => {}
                }
                if std::mem::replace(&mut is_interrupted, true) {
                    break Err((Outcome::Unknown, anyhow!(INTERRUPTED)));
                }
                output::note("torc: stopping after the request in flight");
            }
        };
        let replies = result.map_err(|(outcome, cause)| {
            self.tally.add_request(&group.lines, outcome);
            let line = group.lines.first().copied();
            Stop { line, cause }
        })?;
        self.tally.add_replies(&group.lines, &replies);
        if is_interrupted {
            let printed = tokio::time::timeout(PRINT_TIMEOUT, self.print(replies)).await;
            printed.context(INTERRUPTED)??;
            return Err(anyhow!(INTERRUPTED).into());
        }
        Ok(self.print(replies).await?)
    }

    async fn print(&mut self, replies: Vec<BatchReply>) -> anyhow::Result<()> {
        if self.is_output_open {
            self.is_output_open = self.until_signal(move || print_replies(&replies)).await??;
        }
        Ok(())
    }

    /// Runs work that may block on a pipe. It gets its own thread, because the runtime's would delay the exit.
    async fn until_signal<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().spawn(move || drop(sender.send(work())));
        thread.context("cannot start a thread")?;
        tokio::select! {
            biased;
            () = self.signals.wait() => bail!(INTERRUPTED),
            result = receiver => Ok(result?),
        }
    }
}

/// Sends a batch, and then the lines that a rate limit has refused, for as long as some get through.
async fn send_paced(
    client: &Client,
    bucket: &str,
    lines: &[String],
) -> Result<Vec<BatchReply>, torc_client::Error> {
    let mut replies = client.batch_lines(bucket, lines).await?;
    let mut previous = lines.len();
    loop {
        let refused = (0..replies.len()).filter(|&at| replies[at].status == 429);
        let refused: Vec<_> = refused.collect();
        if refused.is_empty() || refused.len() >= previous {
            return Ok(replies);
        }
        previous = refused.len();
        let again: Vec<_> = refused.iter().map(|&at| lines[at].clone()).collect();
        let new = match client.batch_lines(bucket, &again).await {
            Ok(new) => new,
            Err(error) if error.outcome() == Outcome::Unknown => {
                let problem = json!({"outcome": "unknown", "detail": error.to_string()});
                let unknown = BatchReply {
                    status: 503,
                    value: None,
                    encoding: None,
                    more: [("error".to_owned(), problem)].into_iter().collect(),
                };
                vec![unknown; refused.len()]
            }
            Err(_) => return Ok(replies),
        };
        for (at, reply) in refused.into_iter().zip(new) {
            replies[at] = reply;
        }
    }
}

/// Prints the replies. Returns false if the reader of standard output has exited.
fn print_replies(replies: &[BatchReply]) -> anyhow::Result<bool> {
    let mut text = String::new();
    for reply in replies {
        text.push_str(&serde_json::to_string(reply)?);
        text.push('\n');
    }
    match output::text(text.as_bytes()) {
        Err(error) if is_output_closed(&error) => Ok(false),
        written => written.map(|()| true),
    }
}
