//! Tests the cached plan of a running ring change.

use std::sync::Arc;

use torc_ring::ConfigVersion;
use torc_shell::service::plans::Plans;

use super::backend::{BITS, config};

#[tokio::test]
async fn concurrent_callers_share_one_plan() {
    let alone = Arc::new(config(1));
    let mut joint = config(1);
    joint.version = ConfigVersion(alone.version.0 + 1);
    joint.target = Some(config(2).current);
    let joint = Arc::new(joint);

    let plans = Plans::default();
    assert_eq!(plans.running(&alone).await.expect("computed"), None);
    let (one, other) = tokio::join!(plans.running(&joint), plans.running(&joint));
    let one = one.expect("computed").expect("something moves");
    assert_eq!(one.layouts[0].moved, 1 << BITS, "one per partition");
    let other = other.expect("computed").expect("something moves");
    assert!(Arc::ptr_eq(&one, &other), "it was computed twice");
    let none = plans.running(&alone).await.expect("computed");
    assert_eq!(none, None, "the plan is for another config");
}
