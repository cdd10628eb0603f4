//! `torc batch`.

mod input;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use torc_client::{BatchReply, plural};

use self::input::Input;
use crate::support::args::DataArgs;
use crate::support::errors::{UNREACHABLE, Unreachable, is_output_closed, refusal_code};
use crate::support::{connect, output};

#[derive(Debug, Args)]
pub(crate) struct BatchArgs {
    /// File of operations, such as {"op":"put","key":"k","value":"v"} [default: standard input]
    file: Option<PathBuf>,
    /// Stop after the first request in which an operation failed; its other operations have run
    #[arg(long)]
    fail_fast: bool,
    #[command(flatten)]
    data: DataArgs,
}

/// Sends the lines as they arrive, one request at a time. It stops at a request that fails as a whole, but not when
/// the reader of its output exits.
pub(crate) async fn run(args: BatchArgs) -> anyhow::Result<ExitCode> {
    // A single node gives the writes to a key increasing versions, regardless of the other nodes' clocks.
    let client = connect::data(&args.data)?.sticky();
    let mut input = Input::open(args.file.as_deref())?;
    let (mut done, mut refused, mut unavailable) = (0, 0, 0);
    let mut is_output_open = true;
    while refused == 0 || !args.fail_fast {
        let lines = input.next_lines().context("cannot read the operations")?;
        if lines.is_empty() {
            break;
        }
        let replies = client
            .batch_lines(&args.data.bucket, &lines)
            .await
            .with_context(|| format!("stopped after {}", plural(done, "operation")))?;
        done += replies.len();
        for reply in &replies {
            // A 404 is a normal result for a get. For an expire, whose error has an `outcome`, it is a failure.
            let has_outcome = || {
                reply
                    .more
                    .get("error")
                    .is_some_and(|it| it["outcome"].is_string())
            };
            if reply.status >= 400 && (reply.status != 404 || has_outcome()) {
                refused += 1;
                unavailable += usize::from(refusal_code(reply.status) == UNREACHABLE);
            }
        }
        is_output_open = is_output_open
            && print_replies(&replies)
                .with_context(|| format!("stopped after {}", plural(done, "operation")))?;
    }
    if refused == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    let message = format!(
        "{refused} of {} failed; see the output for details",
        plural(done, "operation")
    );
    // If unavailability caused every failure, the same operations may succeed later.
    if unavailable == refused {
        bail!(Unreachable(message));
    }
    bail!(message)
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
