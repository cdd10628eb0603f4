//! Waits until a change of a bucket's `read_only` setting has taken effect on the members.

use std::time::Duration;

use torc_protocol::client::{ClientOp, ClientReply, ClientRequest};
use torc_protocol::cluster_admin::AdminError;
use torc_ring::{BucketId, Config, ConfigVersion, RingVersion};

use super::Handle;
use super::admin::Failure;

/// Covers the default deadline of writes, and the settling of a dead coordinator's transactions.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Waits for the setting that was decided with the ring version `ring`. `config` names the members.
pub(super) async fn wait(
    handle: &Handle,
    config: &Config,
    bucket: BucketId,
    ring: RingVersion,
    wanted: bool,
) -> Result<(), Failure> {
    let request = ClientRequest {
        deadline: handle.now().mono.plus(WAIT_MAX.as_micros() as u64),
        overtime: 0,
        trace: crate::metrics::background_id("quiesce"),
        bucket,
        op: ClientOp::Quiesce { ring },
    };
    let pending = match handle.submit(request).await {
        ClientReply::Quiesced { read_only, pending } if pending.is_empty() => {
            if read_only == wanted {
                return Ok(());
            }
            let newest = handle.view().map(|view| view.config.version);
            let version = newest.unwrap_or(ConfigVersion(ring.0));
            return Err(AdminError::Overtaken { version }.into());
        }
        ClientReply::Quiesced { pending, .. } => pending,
        _ => vec![handle.node()],
    };
    let name = |node| {
        let member = config.member(node);
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
    };
    Err(Failure::Unconfirmed(
        pending.into_iter().map(name).collect(),
    ))
}
