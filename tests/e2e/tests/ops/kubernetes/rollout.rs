//! `rollout.sh` against a mock of kubectl.

use std::fs;

use super::super::shell::{sh, write_executable};
use super::manifests::find;

/// A mock of kubectl. Its state is in files: `POD.new`, `POD.down`, `unsafe` (torc's verdict) and `broken` (new pods
/// never become ready).
const KUBECTL: &str = r#"#!/bin/sh
shift 2
case "$*" in
  *eneration*) echo 2 ;;
  *updateRevision*) echo new ;;
  *spec.replicas*) echo 3 ;;
  *revision-hash*) if [ -e "$3.new" ]; then echo new; else echo old; fi ;;
  *Ready*) if [ -e "$3.down" ]; then echo False; else echo True; fi ;;
  *deletionTimestamp*) ;;
  "delete pod "*) echo "$3" >>deleted; touch "$3.new"; rm -f "$3.down"; [ ! -e broken ] || touch "$3.down" ;;
  exec*--help) [ -e released ] || echo --safe-to-stop ;;
  exec*--safe-to-stop*) [ ! -e released ] && [ ! -e "$9.needed" ] ;;
  exec*"torc status"*) [ ! -e "$2.down" ] && [ ! -e unsafe ] ;;
  exec*TORC_RESP_BUCKETS*) [ ! -e resp ] || cat resp ;;
  exec*"bucket list") echo "default 3" ;;
  exec*"bucket create"*) shift 8; echo "$*" >>created ;;
  *) exit 1 ;;
esac
"#;

#[test]
fn a_rollout_never_stops_a_second_pod() {
    assert_eq!(
        find("StatefulSet", "torc")["spec"]["updateStrategy"]["type"],
        "OnDelete"
    );
    for (state, succeeds, expected) in [
        ("", true, "torc-2 torc-1 torc-0"),
        ("torc-2.new", true, "torc-1 torc-0"),
        ("torc-0.down", true, "torc-0 torc-2 torc-1"),
        ("torc-0.down torc-0.new", false, ""),
        ("torc-0.down torc-1.down", false, ""),
        ("torc-1.needed", false, "torc-2"),
        ("released", true, "torc-2 torc-1 torc-0"),
        ("unsafe", false, ""),
        ("broken", false, "torc-2"),
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        write_executable(&directory.path().join("kubectl"), KUBECTL);
        let script = format!(
            "touch deleted {state}; PATH=$PWD:$PATH WAIT_SECONDS=0 \"$ROOT/CLOUD/kubernetes/rollout.sh\""
        );
        let output = sh(directory.path(), &script).output().expect("run sh");
        assert_eq!(output.status.success(), succeeds, "{state}: {output:?}");
        let deleted = fs::read_to_string(directory.path().join("deleted")).expect("read");
        assert_eq!(deleted.trim().replace('\n', " "), expected, "{state}");
    }
}

#[test]
fn a_rollout_creates_missing_redis_buckets() {
    let directory = tempfile::tempdir().expect("a directory");
    write_executable(&directory.path().join("kubectl"), KUBECTL);
    let script = "echo redis,default >resp; PATH=$PWD:$PATH \"$ROOT/CLOUD/kubernetes/rollout.sh\"";
    let output = sh(directory.path(), script).output().expect("run sh");
    assert!(output.status.success(), "{output:?}");
    let created = fs::read_to_string(directory.path().join("created")).expect("read");
    assert_eq!(created, "redis --conflict linearizable\n");
}
