//! Lets an operator give up the keys that no replica can read.

use torc_ring::spans::Spans;

use super::admin::Failure;
use super::config_update::update_extensions_by;
use super::{Handle, Requester};
use crate::status::DamageStage;

/// Why no loss was accepted.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(
        "no keys are known to be lost; if `torc status` names a node that has the only copy of damaged keys, ask that node"
    )]
    NothingLost,
    #[error(
        "some replicas of the lost keys are still healing; try again when `torc ring show` lists none as recovering"
    )]
    StillHealing,
}

/// Accepts the cluster's lost ranges, and lets this node heal although it has the only copy of damaged keys.
pub async fn accept(handle: &Handle, client: Requester) -> Result<Result<(), Refusal>, Failure> {
    let runtime = handle.keys().runtime();
    let awaits_consent = runtime
        .state()
        .damage
        .is_some_and(|it| it.stage == DamageStage::NeedsConsent);
    if awaits_consent {
        // It may be unable to store a config until it has healed.
        runtime.update_state(|state| state.accepts_loss = true);
        return Ok(Ok(()));
    }
    update_extensions_by(handle, client, |config, extensions| {
        let holes = &mut extensions.holes;
        let touches_loss = |spans: &Spans| spans.iter().any(|it| holes.lost.touches(it));
        Ok(if holes.lost.is_empty() {
            Err(Refusal::NothingLost)
        } else if config
            .recovering
            .iter()
            .filter_map(|&it| holes.of(it))
            .any(touches_loss)
        {
            Err(Refusal::StillHealing)
        } else {
            (holes.lost, holes.lost_keys) = (Spans::default(), 0);
            Ok(())
        })
    })
    .await
}
