//! `torc bucket list`, `create`, `update`, `delete`.

use std::process::ExitCode;

use torc_client::api::BucketUsage;
use torc_client::{Admin, BucketView, BucketWish, Change};

use crate::args::{BucketCommand, BucketSettings, Output};
use crate::change::{self, agree, confirm, connect};
use crate::output;

pub(crate) async fn run(command: BucketCommand) -> anyhow::Result<ExitCode> {
    match command {
        BucketCommand::List(args) => list(&connect(&args)?, args.output).await?,
        BucketCommand::Create {
            name,
            settings,
            admin,
        } => {
            let connection = connect(&admin)?;
            if connection.buckets().await?.iter().any(|b| b.name == name) {
                anyhow::bail!(
                    "bucket `{name}` already exists; change it with `torc bucket update`"
                );
            }
            let bucket = put(&connection, &name, settings).await?;
            show(&bucket, admin.output)?;
        }
        BucketCommand::Update {
            name,
            settings,
            how,
        } => {
            let output = how.admin.output;
            let connection = connect(&how.admin)?;
            let buckets = connection.buckets().await?;
            let Some(bucket) = buckets.iter().find(|b| b.name == name) else {
                anyhow::bail!(
                    "bucket `{name}` does not exist; create it with `torc bucket create`"
                );
            };
            let moves = settings.n.filter(|n| *n != bucket.n);
            if let Some(n) = moves {
                let bucket = name.clone();
                let change = Change::Replicas { bucket, n };
                agree(&connection, &[change], how.yes, output).await?;
            }
            let bucket = put(&connection, &name, settings).await?;
            if let Some(joint) = bucket.config_version
                && moves.is_some()
                && !how.no_wait
            {
                let seen = change::wait(&connection, joint).await?;
                change::end(&seen, joint).map_err(anyhow::Error::msg)?;
            }
            show(&bucket, output)?;
        }
        BucketCommand::Delete { name, yes, admin } => {
            let what = format!("this deletes bucket `{name}` and all of its keys");
            confirm(yes, &what, "Delete the bucket?")?;
            connect(&admin)?.delete_bucket(&name).await?;
            match admin.output {
                Output::Json => output::json(&serde_json::json!({ "deleted": name }))?,
                Output::Text => output::line(format!("deleted {name}"))?,
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(admin: &Admin, output: Output) -> anyhow::Result<()> {
    let buckets = admin.buckets().await?;
    // Older nodes have no estimates, and the list is useful without them.
    let usage = admin.usage().await.unwrap_or_default().buckets;
    if output == Output::Text {
        return output::line(table(&buckets, &usage));
    }
    let rows = buckets.iter().map(|bucket| {
        let usage = usage.iter().find(|usage| usage.name == bucket.name);
        let mut row = serde_json::json!(bucket);
        row["keys"] = usage.map(|usage| usage.keys).into();
        row["bytes"] = usage.map(|usage| usage.bytes).into();
        row
    });
    output::json(&serde_json::json!({ "buckets": rows.collect::<Vec<_>>() }))
}

async fn put(admin: &Admin, name: &str, settings: BucketSettings) -> anyhow::Result<BucketView> {
    let ttl = settings.ttl.map(|ttl| (ttl != "none").then_some(ttl));
    let wish = BucketWish {
        n: settings.n,
        r: settings.r.map(|r| r.to_string()),
        w: settings.w.map(|w| w.to_string()),
        conflict: settings.conflict,
        ttl,
        read_repair: settings.read_repair,
        sloppy: settings.sloppy,
    };
    Ok(admin.put_bucket(name, &wish).await?)
}

fn show(bucket: &BucketView, output: Output) -> anyhow::Result<()> {
    match output {
        Output::Json => output::json(bucket),
        Output::Text => output::line(table(std::slice::from_ref(bucket), &[])),
    }
}

fn table(buckets: &[BucketView], usage: &[BucketUsage]) -> String {
    let rows = buckets.iter().map(|bucket| {
        let usage = usage.iter().find(|usage| usage.name == bucket.name);
        vec![
            bucket.name.clone(),
            bucket.n.to_string(),
            bucket.r.clone(),
            bucket.w.clone(),
            bucket.conflict.clone(),
            bucket.ttl.clone().unwrap_or_else(|| "-".to_owned()),
            bucket.read_repair.clone(),
            if bucket.sloppy { "yes" } else { "no" }.to_owned(),
            usage.map_or_else(|| "-".to_owned(), |usage| format!("~{}", usage.keys)),
            usage.map_or_else(|| "-".to_owned(), |usage| output::size(usage.bytes)),
        ]
    });
    output::table(
        &[
            "BUCKET",
            "N",
            "R",
            "W",
            "CONFLICT",
            "TTL",
            "READ REPAIR",
            "SLOPPY",
            "KEYS",
            "SIZE",
        ],
        rows,
    )
}
