//! What a change of the ring moves, as those who follow it are told.

use std::sync::Arc;

use torc_ring::ConfigVersion;

use super::backend::{BITS, config};
use crate::service::plans::Plans;

#[tokio::test]
async fn a_change_is_planned_once_however_many_follow_it() {
    let alone = Arc::new(config(1));
    let mut joint = config(1);
    joint.version = ConfigVersion(alone.version.0 + 1);
    joint.target = Some(config(2).current);
    let joint = Arc::new(joint);

    let plans = Plans::default();
    assert_eq!(plans.running(&alone).await.expect("computed"), None);
    let (one, other) = tokio::join!(plans.running(&joint), plans.running(&joint));
    let one = one.expect("computed").expect("something moves");
    assert_eq!(one.layouts[0].moved, 1 << BITS, "a copy of each partition");
    let other = other.expect("computed").expect("something moves");
    assert!(Arc::ptr_eq(&one, &other), "it was computed twice");
    let none = plans.running(&alone).await.expect("computed");
    assert_eq!(none, None, "of another configuration");
}
