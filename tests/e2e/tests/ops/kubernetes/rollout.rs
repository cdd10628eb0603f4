//! `rollout.sh` and the chart's hooks, against a mock of kubectl.

use std::fs;

use super::super::shell::{sh, write_executable};
use super::chart::{documents, has_helm};
use super::manifests::find;

/// A mock of kubectl. Its state is in files: `POD.new`, `POD.down`, `POD.pending`, `unsafe` (torc's verdict), `broken`
/// (new pods never become ready), `budget` (evictions are refused), `fresh` (before bring-up.sh) and `prefixed`.
const KUBECTL: &str = r#"#!/bin/sh
shift 2
case "$*" in
  *eneration*) echo 2 ;;
  *updateRevision*) echo new ;;
  *spec.replicas*) echo 3 ;;
  *revision-hash*) if [ -e "$3.new" ]; then echo new; else echo old; fi ;;
  *node-prefix*) [ ! -e prefixed ] || echo us- ;;
  *torc-bootstrap*) [ -e fresh ] || echo none ;;
  *status.phase*) if [ -e "$3.pending" ]; then echo Pending; else echo Running; fi ;;
  *Ready*) if [ -e "$3.down" ]; then echo False; elif [ ! -e "$3.pending" ]; then echo True; fi ;;
  *deletionTimestamp*) ;;
  "create --raw "*/eviction*)
    pod=$(basename "${3%/eviction}")
    grep -q "\"$pod\"" && [ ! -e budget ] || exit 1
    echo "$pod" >>deleted; touch "$pod.new"; rm -f "$pod.down" "$pod.pending"; [ ! -e broken ] || touch "$pod.down" ;;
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
        ("budget", false, ""),
        ("prefixed us-torc-1.needed", false, "torc-2"),
        ("torc-1.pending unsafe", false, "torc-1"),
        ("torc-0.pending torc-1.pending torc-2.pending", false, ""),
        (
            "fresh torc-0.pending torc-1.pending torc-2.pending",
            true,
            "torc-0 torc-1 torc-2",
        ),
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

#[test]
fn hooks_roll_the_pods_and_guard_the_replica_count() {
    if !has_helm() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    write_executable(&directory.path().join("kubectl"), KUBECTL);
    let run = |values: &str, event: &str| {
        let all = documents(values);
        let job = all.iter().filter(|it| it["kind"] == "Job").find(|it| {
            let events = it["metadata"]["annotations"]["helm.sh/hook"].as_str();
            events.is_some_and(|events| events.split(',').any(|it| it == event))
        });
        let container = &job.expect(event)["spec"]["template"]["spec"]["containers"][0];
        let path = container["command"][1].as_str().expect("a path");
        let name = path.strip_prefix("/scripts/").expect("a mounted script");
        let script = all.iter().find_map(|it| it["data"][name].as_str());
        let script = format!("PATH=$PWD:$PATH\n{}", script.expect(name));
        let mut command = sh(directory.path(), &script);
        for variable in container["env"].as_array().expect("variables") {
            let [name, value] = ["name", "value"].map(|it| variable[it].as_str().expect(it));
            if name != "PATH" {
                command.env(name, value);
            }
        }
        command.output().expect("run sh").status.success()
    };
    assert!(run("", "post-upgrade"));
    fs::remove_file(directory.path().join("torc-1.new")).expect("remove");
    assert!(run("", "post-rollback"));
    let deleted = fs::read_to_string(directory.path().join("deleted")).expect("read");
    assert_eq!(deleted, "torc-2\ntorc-1\ntorc-0\ntorc-1\n");
    assert!(run("replicas=3", "pre-rollback"));
    assert!(!run("replicas=4", "pre-rollback"));
    let without = documents("rollout.enabled=false");
    assert!(
        without
            .iter()
            .all(|it| it["kind"] != "Job" && it["kind"] != "Role")
    );
}
