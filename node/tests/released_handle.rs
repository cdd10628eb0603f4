//! Code written against the node handle of 0.2.0. It must compile unchanged.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use torc_node::config::{Settings, parse_config};
use torc_node::handle::{Handle, Parts, RuntimeHandle};
use torc_node::side::{self, Side, SideError, SideOwner};
use torc_protocol::floor::FloorStatus;
use torc_ring::NodeId;
use torc_storage::{Committer, Store};

/// Implements neither `Clone` nor `Into<RuntimeHandle>`.
struct Owner(Handle);

impl Deref for Owner {
    type Target = RuntimeHandle;

    fn deref(&self) -> &RuntimeHandle {
        &self.0
    }
}

impl SideOwner for Owner {
    fn adopt(&self, side: Side) {
        self.0.adopt(side);
    }
}

#[expect(dead_code, reason = "only has to compile")]
async fn start(
    settings: &Settings,
    owner: &Owner,
    storage: (&Store, &Committer),
    parts: Parts,
) -> Result<watch::Sender<bool>, SideError> {
    owner.0.set_parts(parts);
    owner.0.set_agreement(0, (0, 0, 0));
    owner.0.set_floors(0, FloorStatus::default());
    owner.0.set_progress(0, (0, 0, 0, 0));
    owner.0.set_loads(BTreeMap::new());
    side::start(settings, &owner.0, storage).await?;
    side::start(settings, owner, storage).await
}

fn node_of(owner: &impl SideOwner) -> NodeId {
    RuntimeHandle::node(owner)
}

#[test]
fn handle_and_side_owner_deref_to_the_runtime() {
    let settings = Arc::new(parse_config("").expect("the defaults"));
    let shards = vec![mpsc::channel(1).0];
    let handle = Handle::new(settings, Arc::default(), NodeId(7), shards);
    assert_eq!(node_of(&handle), NodeId(7));
    assert_eq!(RuntimeHandle::from(handle.clone()).node(), NodeId(7));
    assert_eq!(node_of(&Owner(handle)), NodeId(7));
}
