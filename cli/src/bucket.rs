//! `torc bucket list`, `create`, `update`, `delete`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use torc_client::api::{Bucket, BucketRequest, BucketUsage, QuorumSetting};
use torc_client::{Admin, Change, Quorum};

use crate::args::{BucketCommand, BucketSettings, Output};
use crate::change::{self, agree, confirm, connect};
use crate::exit::Unreachable;
use crate::{output, token};

/// The wait for an index ends after this long without progress.
const INDEX_STALL_TIMEOUT: Duration = Duration::from_secs(600);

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
            let tokens = token::limited_to(&connection, &name).await?;
            let bucket = put(&connection, &name, settings).await?;
            warn_of_tokens(&tokens, &format!("have access to the new bucket `{name}`"));
            match admin.output {
                Output::Json => output::json(&with_tokens(json!(bucket), &tokens))?,
                Output::Text => show(&bucket, Output::Text)?,
            }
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
            let builds_index = settings.ordered;
            let bucket = put(&connection, &name, settings).await?;
            if builds_index && !how.no_wait {
                wait_for_index(&connection, &name).await?;
            }
            if let Some(joint) = bucket.settings.config_version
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
            let connection = connect(&admin)?;
            let tokens = token::limited_to(&connection, &name).await?;
            connection.delete_bucket(&name).await?;
            warn_of_tokens(
                &tokens,
                &format!("would have access to a new bucket `{name}`"),
            );
            match admin.output {
                Output::Json => output::json(&with_tokens(json!({ "deleted": name }), &tokens))?,
                Output::Text => output::line(format!("deleted {name}"))?,
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn warn_of_tokens(tokens: &[String], effect: &str) {
    if !tokens.is_empty() {
        output::warnings(&[format!(
            "these existing tokens {effect}: {}; to prevent that, run `torc token revoke NAME`",
            tokens.join(", ")
        )]);
    }
}

fn with_tokens(mut result: Value, tokens: &[String]) -> Value {
    if !tokens.is_empty() {
        result["tokens"] = json!(tokens);
    }
    result
}

async fn list(admin: &Admin, output: Output) -> anyhow::Result<()> {
    let buckets = admin.bucket_details().await?;
    // Older nodes have no estimates, and the list is useful without them.
    let usage = admin.usage().await.unwrap_or_default().buckets;
    if output == Output::Text {
        return output::line(table(&buckets, &usage));
    }
    let rows = buckets.iter().map(|bucket| {
        let usage = usage
            .iter()
            .find(|usage| usage.name == bucket.settings.name);
        let mut row = json!(bucket);
        row["keys"] = usage.map(|usage| usage.keys).into();
        row["bytes"] = usage.map(|usage| usage.bytes).into();
        row
    });
    output::json(&json!({ "buckets": rows.collect::<Vec<_>>() }))
}

async fn put(admin: &Admin, name: &str, settings: BucketSettings) -> anyhow::Result<Bucket> {
    let quorum = |quorum: Quorum| QuorumSetting::Word(quorum.to_string());
    let request = BucketRequest {
        n: settings.n,
        r: settings.r.map(quorum),
        w: settings.w.map(quorum),
        conflict: settings
            .conflict
            .map(|mode| word("--conflict", mode))
            .transpose()?,
        ttl: settings.ttl.map(|ttl| (ttl != "none").then_some(ttl)),
        read_repair: settings
            .read_repair
            .map(|mode| word("--read-repair", mode))
            .transpose()?,
        sloppy: settings.sloppy,
        ordered: (settings.ordered || settings.no_ordered).then_some(settings.ordered),
        colocate: settings.colocate,
        ..BucketRequest::default()
    };
    Ok(admin.set_bucket(name, &request).await?)
}

/// Parses the name of an enum variant.
fn word<T: serde::de::DeserializeOwned>(flag: &str, text: String) -> anyhow::Result<T> {
    serde_json::from_value(text.into()).map_err(|error| anyhow::anyhow!("{flag}: {error}"))
}

/// Shows the progress of a bucket's index until the live replicas have built it.
async fn wait_for_index(admin: &Admin, name: &str) -> anyhow::Result<()> {
    let (mut progress, mut done, mut since) = (output::Progress::new(), 0, Instant::now());
    progress.say(&format!(
        "building the index of `{name}`; this continues if the command is interrupted"
    ));
    while done < 100 {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let percent = admin.bucket(name).await?.index_percent.unwrap_or(0);
        if percent > done {
            (done, since) = (percent, Instant::now());
            progress.at(done.into(), 100);
            progress.say(&format!("{done} % indexed"));
        } else if since.elapsed() > INDEX_STALL_TIMEOUT {
            let said = format!("the index of `{name}` has stalled at {done} %; see `torc status`");
            return Err(Unreachable(said).into());
        }
    }
    Ok(())
}

fn show(bucket: &Bucket, output: Output) -> anyhow::Result<()> {
    match output {
        Output::Json => output::json(bucket),
        Output::Text => output::line(table(std::slice::from_ref(bucket), &[])),
    }
}

fn table(buckets: &[Bucket], usage: &[BucketUsage]) -> String {
    let rows = buckets.iter().map(|details| {
        let bucket = &details.settings;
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
            if details.ordered { "yes" } else { "no" }.to_owned(),
            details.colocate.to_string(),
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
            "ORDERED",
            "COLOCATE",
            "KEYS",
            "SIZE",
        ],
        rows,
    )
}
