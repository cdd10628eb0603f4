//! `torc verify`: shows the state of a key on each replica.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use torc_client::VerifyView;

use crate::support::args::AdminArgs;
use crate::support::errors::success_if;
use crate::support::{connect, output};

const DEADLINE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Key (arbitrary bytes)
    key: OsString,
    /// Bucket name
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    bucket: String,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(args: VerifyArgs) -> anyhow::Result<ExitCode> {
    let admin = connect::admin(args.admin.admin.clone(), DEADLINE)?;
    let view = admin.verify(&args.bucket, args.key.as_bytes()).await?;
    args.admin.output.print(&view, show(&view))?;
    Ok(success_if(view.agree))
}

fn show(view: &VerifyView) -> String {
    let dash = || "-".to_owned();
    let rows = view.owners.iter().map(|replica| {
        let name = replica.owner.name.clone();
        let floor = replica.floor_micros.map(|micros| micros.to_string());
        vec![
            name.unwrap_or_else(|| replica.owner.id.clone()),
            replica.answer.clone(),
            replica.version.clone().unwrap_or_else(dash),
            replica.hash.clone().unwrap_or_else(dash),
            floor.unwrap_or_else(dash),
        ]
    });
    let verdict = if view.agree {
        "all replicas agree"
    } else {
        "the replicas differ, or some did not respond"
    };
    format!(
        "key `{}` of bucket `{}` is in partition {}: {verdict}\n\n{}",
        view.key(),
        view.bucket,
        view.partition,
        output::table(&["NODE", "RESPONSE", "VERSION", "HASH", "FLOOR"], rows)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verify_text_has_verdict_then_replica_rows() {
        let text = r#"{"bucket":"default","key":"k","n":2,"partition":7,"agree":false,"owners":[
            {"id":"01","name":"node-1","http":null,"zone":null,"alive":true,"answer":"holds",
             "version":"5.0-01","hash":"00000000000000ff","floor_micros":12},
            {"id":"02","name":null,"http":null,"zone":null,"alive":false,"answer":"silent",
             "version":null,"hash":null}]}"#;
        let view: VerifyView = serde_json::from_str(text).expect("valid JSON");
        let shown = show(&view);
        let lines: Vec<&str> = shown.lines().collect();
        assert!(lines[0].contains("partition 7: the replicas differ"));
        assert!(
            lines[3].starts_with("node-1") && lines[3].contains("00ff"),
            "{shown}"
        );
        assert!(
            lines[4].starts_with("02") && lines[4].contains("silent"),
            "{shown}"
        );
    }
}
