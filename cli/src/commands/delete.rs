//! `torc delete`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use torc_client::{Client, WriteOptions, plural};

use crate::support::args::DataArgs;
use crate::support::confirm::confirm_on_cluster;
use crate::support::errors::Usage;
use crate::support::progress::Progress;
use crate::support::writes::{AtomicArgs, WriteArgs, warn_superseded, write_options};
use crate::support::{connect, output, target};

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// Keys (arbitrary bytes)
    #[arg(required = true)]
    keys: Vec<OsString>,
    /// Delete all keys that begin with each KEY, in an ordered bucket
    #[arg(long)]
    prefix: bool,
    /// Do not ask for confirmation of --prefix
    #[arg(long, short, requires = "prefix")]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    atomic: AtomicArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: DeleteArgs) -> anyhow::Result<ExitCode> {
    let client = connect::data(&args.data)?;
    let options = write_options(args.write, &args.data);
    if args.prefix
        && (args.atomic.is_set()
            || options.context.is_some()
            || options.sloppy.is_some()
            || options.fsync)
    {
        bail!(Usage(
            "of the write options, --prefix supports only -w".into()
        ));
    }
    if !args.prefix {
        target::announce_for_keys().await?;
    }
    for key in &args.keys {
        if args.prefix {
            delete_prefix(
                &client,
                &args.data.bucket,
                key.as_bytes(),
                args.yes,
                &options,
            )
            .await?;
            continue;
        }
        let failed = || format!("cannot delete `{}`", key.to_string_lossy());
        if args.atomic.is_set() {
            client
                .only_if(args.atomic.value_condition())
                .delete(
                    &args.data.bucket,
                    key.as_bytes(),
                    &args.atomic.options(options.clone()),
                )
                .await
                .with_context(failed)?;
            continue;
        }
        let written = client
            .delete(&args.data.bucket, key.as_bytes(), &options)
            .await
            .with_context(failed)?;
        warn_superseded(&written, key);
    }
    Ok(ExitCode::SUCCESS)
}

/// Deletes all keys with a prefix, after asking.
async fn delete_prefix(
    client: &Client,
    bucket: &str,
    prefix: &[u8],
    yes: bool,
    options: &WriteOptions,
) -> anyhow::Result<()> {
    let shown = prefix.escape_ascii();
    if prefix.is_empty() {
        bail!(Usage(
            "the prefix must not be empty; `torc bucket delete` removes a whole bucket".into(),
        ));
    }
    let what = format!("every key in bucket `{bucket}` that begins with `{shown}`");
    confirm_on_cluster(
        yes,
        &format!("this deletes {what}"),
        &format!("Delete {what}?"),
    )
    .await?;
    let (mut deleted, mut cursor, mut progress) = (0, None, Progress::new());
    loop {
        let step = client
            .delete_prefix(bucket, prefix, cursor.as_deref(), options)
            .await;
        let step = step.with_context(|| format!("stopped after {}", plural(deleted, "key")))?;
        (deleted, cursor) = (deleted + step.deleted, step.cursor);
        let done = format!("deleted {}", plural(deleted, "key"));
        if cursor.is_none() {
            progress.finish();
            return output::line(done);
        }
        progress.show(&done);
    }
}
