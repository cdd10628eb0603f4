//! `torc export`.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use torc_backup::ExportOptions;
use torc_client::{Quorum, plural};

use crate::support::args::DataArgs;
use crate::support::output;
use crate::support::transfer::{self, rate, reporter};

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Only keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Write to this file, which appears only when it is complete [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Limit on keys and values per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Read current data from these replicas instead of a snapshot: one, all, local, each, or a number
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    r: Option<Quorum>,
    /// Read as of this snapshot, from `torc snapshot create` [default: a new one]
    #[arg(long, value_name = "ID", conflicts_with = "r")]
    snapshot: Option<String>,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: ExportArgs) -> anyhow::Result<()> {
    let client = transfer::client(&args.data.node, args.data.deadline)?;
    let options = ExportOptions {
        bucket: args.data.bucket,
        prefix: args.prefix.unwrap_or_default(),
        snapshot: args.snapshot,
        r: args.r,
        rate: args.rate,
    };
    let write = async |out: &mut dyn io::Write| {
        torc_backup::export(&client, &options, out, &mut reporter())
            .await
            .context("the export is incomplete")
    };
    let exported = match args.file.filter(|path| path != Path::new("-")) {
        None => write(&mut output::Stdout::new()).await?,
        Some(path) => {
            let failed = || format!("cannot write {}", path.display());
            // Renaming would replace a device, a pipe or a link.
            if path
                .symlink_metadata()
                .is_ok_and(|metadata| !metadata.is_file())
            {
                write(&mut std::fs::File::create(&path).with_context(failed)?).await?
            } else {
                let mut file = tempfile::NamedTempFile::new_in(path.with_file_name("."))
                    .with_context(failed)?;
                let exported = write(&mut file).await?;
                file.as_file().sync_all().with_context(failed)?;
                file.persist(&path).with_context(failed)?;
                exported
            }
        }
    };
    output::warnings(&exported.warnings);
    let damaged = exported
        .damaged_keys
        .iter()
        .map(|key| format!("the collection `{key}` is damaged, and is left out"));
    let busy = exported.busy_keys.iter().map(|key| format!("the collection `{key}` is left out: it keeps changing, and the disks are too full for a snapshot"));
    output::warnings(&damaged.chain(busy).collect::<Vec<_>>());
    writeln!(io::stderr(), "exported {}", plural(exported.keys, "key"))?;
    let count = exported.damaged_keys.len() + exported.busy_keys.len();
    anyhow::ensure!(
        count == 0,
        "the export lacks {}",
        plural(count, "collection")
    );
    Ok(())
}
