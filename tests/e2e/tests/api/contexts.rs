//! Commands whose data address and admin address are set separately, and may belong to different clusters.

use std::path::Path;

use tempfile::TempDir;
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::netns::{self, Netns};
use torc_e2e::{ports, process, skip, wait};

const DIFFERENT: &str = "belong to different clusters";

/// Runs `[VARIABLE=VALUE ...] WORDS`, which must exit with `code`. Returns standard output and standard error.
#[track_caller]
fn run(home: &Path, line: &str, code: i32) -> (String, String) {
    let mut command = process::torc(home);
    for word in line.split(' ') {
        match word.split_once('=') {
            Some((name, value)) => command.env(name, value),
            None => command.arg(word),
        };
    }
    let output = command.output().expect("run torc");
    let [out, errors] =
        [output.stdout, output.stderr].map(|it| String::from_utf8(it).expect("text"));
    assert_eq!(output.status.code(), Some(code), "{line}: {out}{errors}");
    (out, errors)
}

#[track_caller]
fn assert_refused(home: &Path, line: &str, code: i32, reason: &str) {
    let (out, errors) = run(home, line, code);
    assert!(
        out.is_empty() && errors.contains(reason),
        "{line}: {out}{errors}"
    );
}

/// Starts a cluster with the bucket `b` and the key `k`.
fn start(size: usize, value: &str) -> Cluster {
    let cluster = Cluster::start(size, Options::default());
    cluster.create_bucket_in_mode("b", "lww");
    cluster.nodes[0].put("/kv/default/k", value);
    cluster
}

/// Returns a home directory whose current context is `prod`, with this node's addresses.
fn home_with_context(node: &Node) -> TempDir {
    let home = TempDir::new().expect("a directory");
    let add = format!(
        "context add prod --node {} --admin {}",
        node.http, node.admin
    );
    run(home.path(), &add, 0);
    home
}

fn id(node: &Node) -> String {
    let ring = node.ask(&Request::get("/ring")).expect("the ring").json();
    ring["cluster"].as_str().expect("an id").to_owned()
}

fn is_intact(node: &Node) -> bool {
    let bucket = node.ask_admin(&Request::get("/buckets/b"));
    bucket.expect("a response").status == 200 && node.get("/kv/default/k").is_some()
}

#[test]
fn an_override_of_one_address_does_not_reach_the_saved_cluster() {
    let clusters = [start(1, "prod"), start(1, "test")];
    let [prod, test] = clusters.each_ref().map(|it| &it.nodes[0]);
    let home = home_with_context(prod);
    let home = home.path();
    let node = format!("TORC_NODE_URL={}", test.http);
    let admin = format!("TORC_ADMIN_URL={}", test.admin);
    let backups = home.join("backups").display().to_string();
    run(home, &format!("backup create {backups}"), 0);

    for line in [
        format!("{node} bucket delete b --yes"),
        format!("{node} bucket list"),
        format!("{node} restore {backups} --overwrite --yes"),
        format!("{node} TORC_ADMIN_URL={} bucket delete b --yes", prod.admin),
        format!("{admin} delete k"),
        format!("{admin} delete --prefix k --yes"),
        format!("{admin} put k other"),
        format!("{admin} bucket delete b --yes"),
    ] {
        assert_refused(home, &line, 2, DIFFERENT);
    }
    assert!(is_intact(prod) && is_intact(test));

    // These say which cluster they mean.
    assert_eq!(
        run(home, &format!("{node} get k"), 0),
        ("test".to_owned(), String::new())
    );
    run(home, &format!("{node} {admin} delete k"), 0);
    let (out, errors) = run(
        home,
        &format!("bucket delete b --yes --admin {}", test.admin),
        0,
    );
    let named = format!(
        "torc: using cluster {} at {} (--admin)\n",
        id(test),
        test.admin
    );
    assert_eq!((out.as_str(), errors), ("deleted b\n", named));
    assert!(is_intact(prod) && !is_intact(test));
}

#[test]
fn an_override_within_the_cluster_works_and_one_that_cannot_be_checked_deletes_only_single_keys() {
    let cluster = start(2, "prod");
    let [saved, other] = [&cluster.nodes[0], &cluster.nodes[1]];
    let home = home_with_context(saved);
    let home = home.path();

    let down = format!("TORC_NODE_URL={}", ports::free());
    let no_admin = format!("TORC_ADMIN_URL={}", ports::free());
    let warns_once = |line: &str, code| {
        let (_, errors) = run(home, line, code);
        let is_plain = errors.matches("cannot tell").count() == 1 && !errors.contains("torc demo");
        assert!(is_plain, "{line}: {errors}");
    };
    warns_once(&format!("{down} bucket delete b --yes"), 3);
    warns_once(&format!("{no_admin} delete --prefix k --yes"), 3);
    assert!(is_intact(saved));
    warns_once(&format!("{no_admin} delete k"), 0);
    assert!(saved.get("/kv/default/k").is_none());
    let (out, errors) = run(home, &format!("{down} bucket list"), 0);
    assert!(
        out.contains("default") && errors.contains("warning: cannot tell"),
        "{errors}"
    );

    let line = format!("TORC_NODE_URL={} bucket delete b --yes", other.http);
    assert_eq!(run(home, &line, 0).0, "deleted b\n");
}

#[test]
fn an_override_of_one_address_does_not_reach_a_cluster_on_the_default_ports() {
    if let Err(reason) = netns::available() {
        return skip(reason);
    }
    let network = Netns::lay(1).expect("a network namespace");
    let home = TempDir::new().expect("a directory");
    let torc = |line: &str| {
        let mut command = process::torc_behind(&network.prefix(0), home.path());
        command.args(line.split(' ')).current_dir(home.path());
        // With one seed, both clusters would have the same id.
        command.env_remove("TORC_TEST_SEED");
        command
    };
    let nodes = [1, 2].map(|n| {
        let ports =
            format!("--http 127.0.0.1:808{n} --admin 127.0.0.1:908{n} --peer 127.0.0.1:708{n}");
        let node = process::spawn(torc(&format!("serve --single-node --data {n} {ports}")));
        wait::until("a bucket", READY_MAX, || {
            let created = torc(&format!("bucket create b --admin 127.0.0.1:908{n}")).output();
            created
                .expect("run torc")
                .status
                .success()
                .then_some(())
                .ok_or("refused")
        });
        node
    });
    let delete = |node| {
        let output = torc("bucket delete b --yes")
            .env("TORC_NODE_URL", node)
            .output();
        output.expect("run torc")
    };
    let (other, same) = (delete("127.0.0.1:8082"), delete("127.0.0.1:8081"));
    for mut node in nodes {
        node.kill().and_then(|()| node.wait()).expect("end a node");
    }
    assert!(
        String::from_utf8_lossy(&other.stderr).contains(DIFFERENT),
        "{other:?}"
    );
    assert_eq!(same.stdout, b"deleted b\n", "{same:?}");
}

#[test]
fn destructive_commands_name_their_cluster() {
    let cluster = start(1, "prod");
    let node = &cluster.nodes[0];
    let home = home_with_context(node);
    let home = home.path();
    run(home, "token create app --role read", 0);
    run(home, "auth rotate-secret", 0);
    let backups = home.join("backups").display().to_string();
    run(home, &format!("backup create {backups} -b default"), 0);
    let (snapshot, _) = run(home, "snapshot create", 0);
    let named = format!("torc: using cluster {} at ", id(node));
    for line in [
        "delete k",
        "delete --prefix a b --yes",
        &format!("restore {backups} --yes"),
        &format!("snapshot delete {}", snapshot.trim()),
        "bucket update b --ttl 1h",
        "bucket delete b --yes",
        "token rotate app --yes",
        "token revoke app --yes",
        "auth revoke-old-secrets --yes",
        "auth disable --yes",
        "upgrade finalize --yes",
        "ring reweigh node-1 200 --yes",
    ] {
        let (out, errors) = run(home, line, 0);
        assert_eq!(errors.matches(&named).count(), 1, "{line}: {errors}");
        assert!(
            errors.contains("(context `prod`)") && !out.contains(&named),
            "{line}: {errors}"
        );
    }
}
