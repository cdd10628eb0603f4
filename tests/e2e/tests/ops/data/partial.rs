//! Backups and exports of buckets that are unreadable, deleted or re-created.

use std::fs;
use std::io::Read as _;
use std::process::{Child, Output};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use torc_e2e::cluster::Cluster;
use torc_e2e::{process, wait};

use super::{TIMEOUT, export, fails, fill, ok, report, start, torc, warns};

const BACKUP_TIME: &str = "torc_backup_last_success_timestamp_seconds";

/// Runs commands while a process is paused, then waits for it.
fn run_while_paused(cluster: &Cluster, child: Child, commands: &[&str]) -> (Option<i32>, String) {
    let pid = Pid::from_raw(child.id().cast_signed());
    kill(pid, Signal::SIGSTOP).expect("pause");
    for command in commands {
        ok(cluster, command);
    }
    kill(pid, Signal::SIGCONT).expect("resume");
    let Output { status, stderr, .. } = child.wait_with_output().expect("wait");
    (status.code(), String::from_utf8_lossy(&stderr).into_owned())
}

#[test]
fn an_unreadable_bucket_is_named_and_its_last_copy_survives() {
    let mut cluster = start(3);
    ok(&cluster, "bucket create a-pair -n 2");
    fill(&cluster, "a-pair", 20, 10);
    let pair = export(&cluster, "a-pair");
    ok(&cluster, "backup create dest");
    ok(&cluster, "bucket create b-pair -n 2");
    fill(&cluster, "default", 20, 10);
    cluster.nodes[2].kill();
    cluster.nodes[0].wait_metric("torc_nodes_live", &[], |live| live < 3.0);
    for _ in 0..2 {
        let create = "backup create dest --retry-timeout 100ms";
        fails(
            &cluster,
            create,
            "partial: bucket `a-pair` could not be read",
        );
    }
    let time = cluster.nodes[0].metric(BACKUP_TIME, &[("bucket", "b-pair")]);
    assert_eq!(time, Ok(Some(0.0)));
    assert!(ok(&cluster, "backup list dest").contains("default (missing: a-pair,b-pair)"));
    assert!(ok(&cluster, "backup verify dest").contains("PARTIAL"));
    assert!(ok(&cluster, "backup prune dest --keep 1").contains("removed 1 backup, kept 2"));

    let target = start(1);
    let restore = format!("restore {}/dest --yes", cluster.folder().display());
    fails(&target, &restore, "the backup is partial: bucket `a-pair`");
    assert_eq!(export(&target, "default"), export(&cluster, "default"));
    warns(
        &target,
        &format!("{restore} -b a-pair"),
        "using the older backup",
    );
    assert_eq!(export(&target, "a-pair"), pair);
    fails(
        &target,
        &format!("{restore} -b b-pair"),
        "could not be read",
    );
}

#[test]
fn a_bucket_that_is_deleted_or_recreated_meanwhile_is_named() {
    let cluster = start(1);
    ok(&cluster, "put key value");
    ok(&cluster, "bucket create app");
    let recreate = ["bucket delete app --yes", "bucket create app"];
    fill(&cluster, "app", 60, 1_024);
    let mut exporting = process::spawn(torc(&cluster, "export -b app --rate 20KiB"));
    exporting
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    let (code, errors) = run_while_paused(&cluster, exporting, &recreate);
    assert!(
        code == Some(1) && errors.contains("export is incomplete"),
        "{errors}"
    );

    for (dest, commands, expected, message) in [
        (
            "one",
            &recreate[..],
            1,
            "`app` was deleted and created again",
        ),
        (
            "two",
            &recreate[..1],
            0,
            "`app` was deleted during the backup",
        ),
    ] {
        fill(&cluster, "app", 60, 1_024);
        let create = format!("backup create {dest} --rate 20KiB");
        let running = process::spawn(torc(&cluster, &create));
        let directory = cluster.folder().join(dest).join("partial");
        wait::until("the backup to start", TIMEOUT, || fs::read_dir(&directory));
        let (code, errors) = run_while_paused(&cluster, running, commands);
        assert!(
            code == Some(expected) && errors.contains(message),
            "{errors}"
        );
        let verified = report(&cluster, &format!("backup verify {dest}"));
        assert_eq!(verified["backups"][0]["buckets"], json!({ "default": 1 }));
    }
    fails(
        &cluster,
        "backup create three -b app,default",
        "partial: bucket `app` does not exist",
    );
    ok(&cluster, "restore three --yes -b default --into copy");
}

#[test]
fn a_restore_writes_nothing_into_a_recreated_bucket() {
    let cluster = start(1);
    ok(&cluster, "bucket create app");
    fill(&cluster, "app", 200, 1_024);
    ok(&cluster, "backup create dest -b app");
    let restore = "restore dest --yes --into copy --rate 20KiB";
    let running = process::spawn(torc(&cluster, restore));
    wait::until("the restore to start", TIMEOUT, || {
        let listed = torc(&cluster, "ls -b copy").output().unwrap();
        listed.stdout.first().copied().ok_or("no key")
    });
    let recreate = ["bucket delete copy --yes", "bucket create copy"];
    let (code, errors) = run_while_paused(&cluster, running, &recreate);
    assert!(
        code == Some(1) && errors.contains("deleted during the restore"),
        "{errors}"
    );
    assert_eq!(ok(&cluster, "ls -b copy"), "");
}

#[test]
fn backup_time_survives_decommissioning_its_node() {
    let cluster = start(2);
    let [first, second] = [0, 1].map(|at| &cluster.nodes[at]);
    ok(
        &cluster,
        &format!("backup create dest --admin {}", first.admin),
    );
    let labels = [("bucket", "default")];
    let time = first.metric(BACKUP_TIME, &labels).unwrap();
    assert!(time > Some(1e9));
    ok(
        &cluster,
        &format!("ring leave node-1 --yes --admin {}", second.admin),
    );
    assert_eq!(second.metric(BACKUP_TIME, &labels), Ok(time));
}
