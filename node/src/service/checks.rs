//! Periodic checks that feed the node's status and metrics, so that a scrape only reads their results.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use torc_client::{RingReport, StatusReport, Verdict};
use torc_protocol::shard_io::View;

use super::{Handle, views};

const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until it is aborted.
pub(crate) async fn run(handle: Handle) {
    watch_quorums(&handle).await;
}

/// Tracks whether `torc status` would say `unavailable`. That is costly, so it is computed only when the faults change.
async fn watch_quorums(handle: &Handle) {
    let mut judged = None;
    loop {
        sleep(INTERVAL).await;
        let Some(view) = handle.view() else { continue };
        let inputs = || {
            let state = handle.state();
            let mut problems = [state.findings, state.peer_findings].concat();
            problems.retain(|it| it.unhealthy);
            (
                view.config.version,
                state.dead,
                problems,
                handle.ready().is_ok(),
            )
        };
        let before = inputs();
        if judged.as_ref() == Some(&before) {
            continue;
        }
        let (_, dead, problems, _) = &before;
        let has_faults =
            !(dead.is_empty() && problems.is_empty() && view.config.recovering.is_empty());
        let is_lost = has_faults && verdict(handle, &view).await == Some(Verdict::Unavailable);
        handle.update_state(|state| state.quorum_lost = is_lost);
        // The verdict may rest on a later state.
        judged = (inputs() == before).then_some(before);
    }
}

async fn verdict(handle: &Handle, view: &View) -> Option<Verdict> {
    let (ring, seen) = (
        views::ring(handle, view),
        views::cluster_details(handle, view),
    );
    let judge = move || {
        let ring: RingReport = serde_json::from_value(serde_json::json!(ring)).ok()?;
        Some(StatusReport::judge(&ring, seen, None, None).status.verdict)
    };
    spawn_blocking(judge).await.ok()?
}
