//! The benchmark's keys in a bucket that outlives it: finding those of an earlier run, and `torc bench clean`.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use torc_client::{BatchOp, Client, ScanOptions, plural};
use torc_loadtest::target::{Target, TargetKind};
use torc_loadtest::workload::{KEY_PREFIX, Kind, PlainKeys, Workload};

use super::args::CleanArgs;
use crate::support::progress::Progress;
use crate::support::{output, transfer};

/// Returns the workload with plain keys if the token allows only those, or if `--no-load` finds only those. Older
/// releases had no others.
pub(super) async fn choose_names(
    target: &Target,
    workload: &Arc<Workload>,
    no_load: bool,
) -> anyhow::Result<Arc<Workload>> {
    let uses_records = !workload.mix.has_only(Kind::Transfer) && !workload.mix.has_only(Kind::Incr);
    if !uses_records || workload.plain_keys {
        return Ok(Arc::clone(workload));
    }
    let plain = Workload {
        plain_keys: true,
        ..(**workload).clone()
    };
    if target.forbids(workload).await? && !target.forbids(&plain).await? {
        output::note(format!(
            "the token does not allow the prefix `{KEY_PREFIX}`; using --plain-keys"
        ));
        return Ok(Arc::new(plain));
    }
    if no_load && !target.has_records(workload).await? {
        if target.has_records(&plain).await? {
            output::note("--no-load: using the records without a prefix, as with --plain-keys");
            return Ok(Arc::new(plain));
        }
        output::note(
            "warning: --no-load found no records; load them with a run on the same --bucket",
        );
    }
    Ok(Arc::clone(workload))
}

/// Tells the user where the keys remain and, for torc, the command that deletes them.
pub(super) fn note_remaining(target: &Target, workload: &Workload) {
    if !matches!(target.kind, TargetKind::Torc | TargetKind::TorcClient) {
        let prefix = if workload.plain_keys {
            PlainKeys::PREFIX
        } else {
            KEY_PREFIX
        };
        output::note(format!(
            "the records stay in {}, with the prefix `{prefix}`",
            target.kind.name()
        ));
        return;
    }
    let scheme = target.credentials.tls().map_or("", |_| "https://");
    let (node, bucket) = (&target.addresses[0].text, &target.asking.bucket);
    let plain = if workload.plain_keys {
        " --plain-keys"
    } else {
        ""
    };
    output::note(format!(
        "the benchmark's keys stay for --no-load; delete them with \
         `torc bench clean --node {scheme}{node} --bucket {bucket}{plain}`"
    ));
}

pub(super) async fn clean(args: &CleanArgs) -> anyhow::Result<ExitCode> {
    let client = transfer::client(&args.data.node, args.data.deadline)?;
    let bucket = &args.data.bucket;
    let failed = || format!("cannot delete all benchmark keys from bucket `{bucket}`");
    let is_forbidden = |error: &anyhow::Error| matches!(error.downcast_ref(), Some(torc_client::Error::Refused { problem, .. }) if problem.status == 403);
    let mut deleted = match delete(&client, bucket, KEY_PREFIX, |_| true).await {
        Err(error) if args.plain_keys && is_forbidden(&error) => {
            output::note(format!(
                "the token does not allow the prefix `{KEY_PREFIX}`; any such keys stay"
            ));
            0
        }
        result => result.with_context(failed)?,
    };
    if args.plain_keys {
        let plain = PlainKeys::new(args.records);
        deleted += delete(&client, bucket, PlainKeys::PREFIX, |key| {
            plain.contains(key)
        })
        .await
        .with_context(failed)?;
    }
    output::line(format!(
        "deleted {} from bucket `{bucket}`",
        plural(deleted, "benchmark key")
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Deletes the selected keys with a prefix, and returns their number. Unlike a prefix delete, this needs no ordered
/// bucket.
async fn delete(
    client: &Client,
    bucket: &str,
    prefix: &'static str,
    is_selected: impl Fn(&[u8]) -> bool,
) -> anyhow::Result<usize> {
    let (mut options, mut deleted, mut progress) =
        (ScanOptions::prefix(prefix), 0, Progress::new());
    loop {
        let page = client.scan(bucket, &options).await?;
        let selected = page.keys.into_iter().filter(|it| is_selected(&it.key));
        let deletes: Vec<BatchOp> = selected.map(|it| BatchOp::Delete { key: it.key }).collect();
        if !deletes.is_empty() {
            for reply in client.batch(bucket, &deletes).await? {
                let detail = reply.more.get("error").and_then(|it| it["detail"].as_str());
                ensure!(
                    reply.status < 300,
                    "HTTP {}: {}",
                    reply.status,
                    detail.unwrap_or("a delete failed")
                );
            }
        }
        deleted += deletes.len();
        options.cursor = page.cursor;
        if options.cursor.is_none() {
            progress.finish();
            return Ok(deleted);
        }
        progress.show(&format!("deleted {}", plural(deleted, "key")));
    }
}
