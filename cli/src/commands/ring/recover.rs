//! `torc ring recover`.

use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use torc_client::api::{RecoveryOptions, RecoveryPreview};

use crate::support::args::ChangeArgs;
use crate::support::confirm::confirm_on_cluster;
use crate::support::connect;
use crate::support::errors::{Usage, explain_old_node};
use crate::support::output::{self, Output};
use crate::support::ring_change::{Planned, follow_planned};

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The surviving members, by name or id, separated by commas; all must be running
    #[arg(long, required = true, value_name = "NODE", value_delimiter = ',')]
    keep: Vec<String>,
    /// Accept the loss of acknowledged writes; without it, only the plan is printed
    #[arg(long = "unsafe")]
    accept_loss: bool,
    /// In linearizable buckets, start revisions this far above the survivors' time; raise it if a client may
    /// hold a fencing token above the revision that the plan prints [default and minimum: 1000000000]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    #[command(flatten)]
    how: ChangeArgs,
}

pub(crate) async fn run(args: RecoverArgs) -> anyhow::Result<ExitCode> {
    let (admin, format) = (connect::cluster(&args.how.admin)?, args.how.admin.output);
    let mut options = RecoveryOptions::new(args.keep);
    options.bump_revision = args.bump_revision;
    let preview = admin
        .plan_recovery_with(&options)
        .await
        .map_err(explain_old_node)?;
    match format {
        Output::Text => output::line(text(&preview))?,
        Output::Json => writeln!(io::stderr(), "{}", text(&preview))?,
    }
    if !args.accept_loss {
        bail!(Usage(
            "nothing was changed: add --unsafe to accept this loss".to_owned()
        ));
    }
    confirm_on_cluster(
        args.how.yes,
        "a forced recovery cannot be undone",
        "Force the recovery?",
    )
    .await?;
    let decided = admin.force_recovery_with(&options, &preview.plan).await?;
    if !args.how.no_wait {
        return follow_planned(&admin, decided.ring_version, &preview.quorums, &[], format).await;
    }
    let started = "recovery started; `torc ring follow` shows its progress";
    format.print(&Planned::new(&decided, &preview.quorums), started)?;
    Ok(ExitCode::SUCCESS)
}

fn text(preview: &RecoveryPreview) -> String {
    let plan = &preview.plan;
    let share = |count| format!("{count} of {}", plan.partitions);
    let rows = plan.buckets.iter().map(|bucket| {
        vec![
            bucket.name.clone(),
            share(bucket.partitions_lost),
            share(bucket.partitions_at_risk),
        ]
    });
    let table = output::table(&["BUCKET", "PARTITIONS LOST", "MAY ROLL BACK"], rows);
    let upgrade = if plan.finalizes_upgrade {
        "\nThe recovery also finalizes the pending upgrade."
    } else {
        ""
    };
    let revisions = preview.revision_floor.map_or_else(String::new, |floor| {
        format!(
            "\nNew revisions in linearizable buckets will exceed {floor}. Clients may hold higher \
             fencing tokens if the excluded nodes kept running, had clocks that were ahead, or \
             restored a backup without the kept nodes. In that case raise --bump-revision until \
             this number exceeds every token."
        )
    });
    let warnings = preview
        .quorums
        .iter()
        .filter_map(|it| it.warning.as_deref());
    let quorums: String = warnings.flat_map(|warning| ["\n", warning]).collect();
    format!(
        "Recovery from config version {} permanently excludes {}.\n\n\
         {table}\n\nData stored only on the excluded nodes is lost: writes, deletes, locks and \
         token revocations may roll back. A bucket that loses all of its regions restarts empty and \
         read-only in another, until you run `torc restore DEST -b NAME --replicas REGIONS`.\n\
         Keep the excluded nodes stopped: if they cannot reach the kept nodes, they would run as \
         a second cluster.{revisions}{quorums}{upgrade}",
        plan.config_version,
        plan.excluded.join(", ")
    )
}
