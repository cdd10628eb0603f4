//! `torc demo undo`: under load, deletes a prefix by mistake, and restores it from a continuous backup.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use torc_backup::{CreateOptions, Follower, PointInTime, Repository, Restore, RestoreOptions};
use torc_client::bulk::Entry;
use torc_client::{Client, ScanOptions, WriteOptions};

use super::args::UndoArgs;
use crate::support::errors::success_if;
use crate::support::local::cluster::Cluster;
use crate::support::output::{self, Output};
use crate::support::signals::StopSignals;
use crate::support::{connect, transfer};

const BUCKET: &str = "default";
const PREFIX: &str = "orders/";
const WRITERS: u64 = 4;
/// The interval of the backup. A second stands for the minute of a real deployment.
const EVERY: Duration = Duration::from_secs(1);
const WRITE_PAUSE: Duration = Duration::from_millis(10);

/// The result of the scenario.
#[derive(Debug, Default, Serialize)]
struct Verdict {
    /// Whether every order is back, and no other write was lost or failed.
    kept: bool,
    /// The time that was restored.
    point: String,
    deleted: u64,
    restored: u64,
    /// Orders that are missing or have another value.
    wrong_orders: u64,
    /// Writes to other keys during the scenario.
    acknowledged_writes: u64,
    failed_writes: u64,
    lost_writes: u64,
}

pub(super) async fn run(args: &UndoArgs) -> anyhow::Result<ExitCode> {
    let mut cluster = Cluster::plan(3, args.base_port, "fsync", None)?;
    let mut signals = StopSignals::new()?;
    cluster.start(&[(BUCKET, "lww")], &mut signals).await?;
    let result = tokio::select! {
        result = play(&cluster, args) => result,
        () = signals.wait() => Err(anyhow::anyhow!("interrupted before the scenario finished")),
    };
    cluster.stop(&mut signals).await;
    cluster.home.close()?;
    let verdict = result?;
    let text = format!(
        "{}: {} of {} orders are wrong; {} other writes = {} verified + {} failed + {} lost",
        if verdict.kept { "UNDONE" } else { "FAILED" },
        verdict.wrong_orders,
        args.keys,
        verdict.acknowledged_writes + verdict.failed_writes,
        verdict.acknowledged_writes - verdict.lost_writes,
        verdict.failed_writes,
        verdict.lost_writes
    );
    args.output.print(&verdict, text)?;
    Ok(success_if(verdict.kept))
}

async fn play(local: &Cluster, args: &UndoArgs) -> anyhow::Result<Verdict> {
    let cluster = torc_backup::Cluster {
        client: transfer::client(&local.data_addresses(), None)?,
        admin: connect::admin(local.admin_addresses(), Duration::from_secs(20))?,
    };
    let client = &cluster.client;
    let order = |number| Entry::new(format!("{PREFIX}{number:06}"), format!("order {number}"));
    let orders: Vec<Entry> = (0..args.keys).map(order).collect();
    for result in client.write_entries(BUCKET, &orders, false, None).await? {
        result.map_err(|problem| anyhow::anyhow!("cannot store an order: {problem}"))?;
    }
    say(
        args,
        format!(
            "stored {} keys under {PREFIX}; {WRITERS} clients keep writing other keys",
            args.keys
        ),
    );

    let is_over = Cell::new(false);
    let writers = join_all((0..WRITERS).map(|writer| write_visits(client, writer, &is_over)));
    let story = async {
        let result = delete_and_restore(&cluster, &local.home.path, args).await;
        is_over.set(true);
        result
    };
    let (verdict, visits) = tokio::join!(story, writers);
    let mut verdict = verdict?;

    let stored = read_all(client).await?;
    let is_wrong = |it: &&Entry| stored.get(&it.key) != Some(&it.values[0].bytes);
    verdict.wrong_orders = orders.iter().filter(is_wrong).count() as u64;
    for (acknowledged, failed) in visits {
        verdict.acknowledged_writes += acknowledged.len() as u64;
        verdict.lost_writes += acknowledged.iter().filter(is_wrong).count() as u64;
        verdict.failed_writes += failed;
    }
    verdict.kept = verdict.wrong_orders + verdict.lost_writes + verdict.failed_writes == 0;
    Ok(verdict)
}

fn say(args: &UndoArgs, text: String) {
    if args.output != Output::Json {
        output::line(text).ok();
    }
}

/// Writes new keys until the scenario is over. Returns the acknowledged ones, and the number of failures.
async fn write_visits(client: &Client, writer: u64, is_over: &Cell<bool>) -> (Vec<Entry>, u64) {
    let (mut acknowledged, mut failed) = (Vec::new(), 0);
    while !is_over.get() {
        let key = format!("visits/{writer}/{}", acknowledged.len());
        match client
            .put(BUCKET, key.as_bytes(), "seen", &WriteOptions::default())
            .await
        {
            Ok(_) => acknowledged.push(Entry::new(key, "seen")),
            Err(_) => failed += 1,
        }
        tokio::time::sleep(WRITE_PAUSE).await;
    }
    (acknowledged, failed)
}

async fn delete_and_restore(
    cluster: &torc_backup::Cluster,
    home: &Path,
    args: &UndoArgs,
) -> anyhow::Result<Verdict> {
    let directory = home.join("backups");
    let repository = Repository::create(&directory.to_string_lossy())?;
    let mut follower = Follower::new(CreateOptions::default(), EVERY);
    let mut follow = async |rounds: usize| {
        for _ in 0..rounds {
            let backup = follower
                .round(cluster, &repository, &mut |_| {})
                .await?
                .backup;
            say(
                args,
                format!(
                    "  point {}: {} keys, {} stored",
                    backup.point, backup.keys, backup.new_keys
                ),
            );
            tokio::time::sleep(EVERY).await;
        }
        anyhow::Ok(())
    };
    say(args, "$ torc backup follow backups --every 1s".to_owned());
    follow(3).await?;

    let before = UNIX_EPOCH.elapsed()?;
    say(
        args,
        format!("$ torc delete --prefix {PREFIX} --yes    # the mistake"),
    );
    let (mut deleted, mut cursor) = (0, None);
    loop {
        let (prefix, options) = (PREFIX.as_bytes(), WriteOptions::default());
        let page = cluster
            .client
            .delete_prefix(BUCKET, prefix, cursor.as_deref(), &options)
            .await?;
        deleted += page.deleted;
        cursor = page.cursor;
        if cursor.is_none() {
            break;
        }
    }
    say(args, format!("  deleted {deleted} keys"));
    follow(2).await?;

    let text = humantime::format_rfc3339_millis(UNIX_EPOCH + before).to_string();
    say(
        args,
        format!("$ torc restore backups --at {text} --prefix {PREFIX} --only-missing --yes"),
    );
    let options = RestoreOptions {
        at: Some(PointInTime {
            text,
            unix_ms: before.as_millis() as u64,
        }),
        prefix: PREFIX.into(),
        only_missing: true,
        checkpoint_dir: home.to_owned(),
        ..RestoreOptions::default()
    };
    let restore = Restore::plan(cluster, &repository, &options).await?;
    let restored = restore
        .run(&mut |_| {})
        .await
        .context("the restore failed")?;
    if let Some(problem) = restored.problems().first() {
        bail!("the restore is incomplete: {problem}");
    }
    say(
        args,
        format!(
            "  restored {} keys from the point {}",
            restored.keys, restored.point
        ),
    );
    Ok(Verdict {
        point: restored.point,
        deleted,
        restored: restored.keys,
        ..Verdict::default()
    })
}

async fn read_all(client: &Client) -> anyhow::Result<BTreeMap<Bytes, Bytes>> {
    let (mut all, mut options) = (BTreeMap::new(), ScanOptions::default());
    options.values = true;
    loop {
        let page = client.scan(BUCKET, &options).await?;
        all.extend(
            page.keys
                .into_iter()
                .filter_map(|mut it| Some((it.key, it.values.pop()?))),
        );
        options.cursor = page.cursor;
        if options.cursor.is_none() {
            return Ok(all);
        }
    }
}
