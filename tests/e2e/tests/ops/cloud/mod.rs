//! The part of `CLOUD/` that can be checked without a cloud: the cost model's own tests.

use std::path::{Path, PathBuf};
use std::process::Command;

fn cloud() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../CLOUD")
}

#[test]
fn the_cost_model_passes_its_own_tests() {
    let output = Command::new("python3")
        .arg(cloud().join("test_cost.py"))
        .output()
        .expect("run python3");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
