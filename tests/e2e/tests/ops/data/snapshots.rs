//! Snapshots, continuous backups and restores to a point in time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation};
use torc_e2e::http::{self, Request};
use torc_e2e::{process, wait};

use super::{Running, TIMEOUT, batch, export, fails, fill, ok, report, start, torc, warns};

fn take(cluster: &Cluster) -> String {
    ok(cluster, "snapshot create").trim().to_owned()
}

fn status(cluster: &Cluster, node: usize, request: &Request) -> u16 {
    cluster.nodes[node].ask(request).expect("a response").status
}

fn points(cluster: &Cluster) -> Vec<Value> {
    let listed = report(cluster, "backup list dest");
    listed["backups"].as_array().expect("a list").clone()
}

fn follow(cluster: &Cluster, every: &str) -> Running {
    std::fs::create_dir_all(cluster.folder().join("dest")).expect("a directory");
    let mut command = torc(cluster, &format!("backup follow dest --every {every}"));
    let log = || {
        let mut options = std::fs::File::options();
        let path = cluster.folder().join("follow.log");
        options.create(true).append(true).open(path).expect("a log")
    };
    command.stdout(log()).stderr(log());
    Running(process::spawn(command))
}

/// Waits for a point whose round began after this call, and returns it.
fn next_point(cluster: &Cluster) -> Value {
    let count = points(cluster).len();
    wait::until("two more points", TIMEOUT, || {
        points(cluster).get(count + 1).cloned().ok_or("not yet")
    })
}

#[test]
fn snapshot_keeps_its_state_in_every_conflict_mode() {
    let mut cluster = start(3);
    cluster.create_linearizable_bucket("atomic");
    cluster.create_bucket_in_mode("carts", "siblings");
    let buckets = ["default", "atomic", "carts"];
    for bucket in buckets {
        for key in ["a/1", "a/2", "b"] {
            cluster.nodes[0].put(&format!("/kv/{bucket}/{key}?w=all"), "old");
        }
    }
    let before = buckets.map(|bucket| export(&cluster, bucket));
    let id = take(&cluster);
    for (bucket, before) in buckets.into_iter().zip(before) {
        ok(&cluster, &format!("delete -b {bucket} a/1 a/2"));
        cluster.nodes[1].put(&format!("/kv/{bucket}/c"), "new");
        let at = format!("-b {bucket} --snapshot {id}");
        assert_eq!(ok(&cluster, &format!("get {at} a/1")), "old");
        assert_eq!(ok(&cluster, &format!("ls {at} -d /")), "a/\nb\n");
        assert_eq!(
            ok(&cluster, &format!("ls {at} --reverse --values a/")),
            "a/2\told\na/1\told\n"
        );
        let exported = ok(&cluster, &format!("export {at}"));
        let mut lines: Vec<&str> = exported.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, before);
        fails(&cluster, &format!("get {at} c"), "not found");
    }
    let read = Request::get(&format!("/kv/default/b?snapshot={id}"));
    let write = Request::put(&format!("/kv/default/b?snapshot={id}"), "x");
    let watch = Request::get(&format!("/kv/default?snapshot={id}&wait=1s"));
    assert_eq!([write, watch].map(|it| status(&cluster, 0, &it)), [400; 2]);
    ok(&cluster, "bucket create later");
    fails(
        &cluster,
        &format!("ls -b later --snapshot {id}"),
        "does not hold this bucket",
    );

    cluster.nodes[2].kill();
    cluster.nodes[2].start(&Formation::Known);
    assert_eq!(status(&cluster, 2, &read), 200);
    let listed = report(&cluster, "snapshot list");
    assert_eq!(
        listed["snapshots"][0]["lost"],
        json!([cluster.nodes[2].name])
    );
    ok(&cluster, &format!("snapshot delete {id}"));
    assert_eq!(
        [0, 1, 2].map(|node| status(&cluster, node, &read)),
        [410; 3]
    );
    assert_eq!(report(&cluster, "snapshot list")["snapshots"], json!([]));
}

#[test]
fn snapshot_outlives_expiry_but_not_its_lifetime_or_a_compaction() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    node.put("/kv/default/brief?ttl=5s", "v");
    let [brief, long] = ["1s", "1h"].map(|ttl| {
        let id = ok(&cluster, &format!("snapshot create --ttl {ttl}"));
        Request::get(&format!("/kv/default/brief?snapshot={}", id.trim()))
    });
    wait::until("expiry", TIMEOUT, || {
        node.get("/kv/default/brief")
            .map_or(Ok(()), |_| Err("live"))
    });
    assert_eq!(
        [&brief, &long].map(|it| status(&cluster, 0, it)),
        [410, 200]
    );
    ok(&cluster, "compact");
    assert_eq!(status(&cluster, 0, &long), 410);
    fails(&cluster, "snapshot create --ttl 2d", "24h");
    fails(&cluster, "snapshot create -b typo", "typo");
}

#[test]
fn backup_without_a_snapshot_says_so() {
    let cluster = start(1);
    cluster.nodes[0].put("/kv/default/k", "v");
    assert_eq!(report(&cluster, "backup create dest")["consistent"], true);
    for _ in 0..32 {
        take(&cluster);
    }
    warns(&cluster, "backup create dest", "not consistent");
    warns(&cluster, "export", "not consistent");
    let listed = ok(&cluster, "backup list dest");
    let kinds = listed
        .lines()
        .skip(1)
        .map(|line| line.contains("not consistent"));
    assert!(kinds.eq([false, true]), "{listed}");
    let restore = "restore dest --yes --into copy --at 2999-01-01T00:00:00Z";
    warns(&cluster, restore, "is newer, but not consistent");
}

#[test]
fn readers_cannot_displace_or_end_other_snapshots() {
    let cluster = start(1);
    let create = Request::new("POST", "/temporary-snapshots?bucket=default");
    let statuses: Vec<u16> = (0..17).map(|_| status(&cluster, 0, &create)).collect();
    assert_eq!((&statuses[..16], statuses[16]), (&[201; 16][..], 409));
    for (bucket, share) in [("second", 4), ("third", 2)] {
        ok(&cluster, &format!("bucket create {bucket}"));
        let create = Request::new("POST", &format!("/temporary-snapshots?bucket={bucket}"));
        let statuses: Vec<u16> = (0..=share).map(|_| status(&cluster, 0, &create)).collect();
        assert_eq!(statuses, [vec![201; share], vec![409]].concat());
    }
    assert_eq!(report(&cluster, "backup create dest")["consistent"], true);
    let id = take(&cluster);
    for (path, expected) in [("temporary-snapshots", 400), ("snapshots", 404)] {
        let delete = Request::new("DELETE", &format!("/{path}/{id}"));
        assert_eq!(status(&cluster, 0, &delete), expected);
    }
}

#[test]
fn hung_first_node_prevents_no_snapshot() {
    let cluster = start(3);
    cluster.nodes[1].put("/kv/default/k", "v");
    cluster.nodes[0].pause();
    take(&cluster);
    let backup = report(&cluster, "backup create dest");
    assert_eq!(
        (&backup["consistent"], &backup["warnings"]),
        (&json!(true), &json!([]))
    );
    let output = torc(&cluster, "export").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && !errors.contains("not consistent"),
        "{errors}"
    );
}

#[test]
fn scoped_token_ends_only_temporary_snapshots_of_its_bucket() {
    let cluster = start(1);
    ok(&cluster, "bucket create other");
    let secret = |words: &str| {
        ok(&cluster, &format!("token create {words}"))
            .trim()
            .to_owned()
    };
    let [own, other, root] = [
        "own --role read -b default",
        "other --role read -b other",
        "root --role admin",
    ]
    .map(secret);
    let ask = |token: &String, method, path: &str| {
        let bearer = format!("Bearer {token}");
        cluster.nodes[0]
            .ask(&Request::new(method, path).header("authorization", &bearer))
            .unwrap()
    };
    let enabled = torc(&cluster, "auth enable")
        .env("TORC_TOKEN", root)
        .output()
        .unwrap();
    assert!(enabled.status.success(), "{enabled:?}");
    let created = ask(&own, "POST", "/temporary-snapshots?bucket=default").json();
    let path = format!("/temporary-snapshots/{}", created["id"].as_str().unwrap());
    let statuses = [
        (&other, "PUT"),
        (&other, "DELETE"),
        (&own, "PUT"),
        (&own, "DELETE"),
        (&own, "PUT"),
    ];
    assert_eq!(
        statuses.map(|(token, method)| ask(token, method, &path).status),
        [403, 403, 204, 204, 410]
    );
}

#[test]
fn follow_stores_only_changes_and_every_point_restores() {
    let cluster = start(1);
    fill(&cluster, "default", 300, 100);
    let mut states = Vec::new();
    let mut follower = follow(&cluster, "100ms");
    for round in 0..12 {
        batch(
            &cluster.nodes[0],
            "default",
            &[
                json!({ "op": "put", "key": format!("key-{round}"), "value": "changed" }),
                json!({ "op": "put", "key": format!("new-{round}"), "value": "added" }),
                json!({ "op": "delete", "key": format!("key-{}", 100 + round) }),
            ],
        );
        if round == 5 {
            drop(follower);
            follower = follow(&cluster, "100ms");
        }
        states.push((next_point(&cluster), export(&cluster, "default")));
    }
    drop(follower);
    let log = std::fs::read_to_string(cluster.folder().join("follow.log")).unwrap();
    assert!(log.matches("compared all keys").count() <= 2, "{log}");
    let newest = &states[11].0;
    let manifest = format!("dest/manifests/{}.json", newest["id"].as_str().unwrap());
    let manifest = std::fs::read_to_string(cluster.folder().join(manifest)).unwrap();
    assert!(manifest.matches(".idx").count() <= 8, "{manifest}");

    for (at, (point, expected)) in states.iter().enumerate().step_by(5) {
        let time = point["point"].as_str().unwrap();
        let restored = report(
            &cluster,
            &format!("restore dest --yes --at {time} --into copy-{at}"),
        );
        assert_eq!(restored["backup"], point["id"]);
        assert_eq!(&export(&cluster, &format!("copy-{at}")), expected);
    }
    fails(
        &cluster,
        "restore dest --yes --at 2001-01-01T00:00:00Z",
        "the points range from",
    );
    let age = cluster.nodes[0].metric("torc_backup_point_age_seconds", &[("bucket", "default")]);
    assert!(age.unwrap().is_some_and(|age| age < 600.0));
    ok(
        &cluster,
        "backup prune dest --keep-within 300ms --keep-hourly 2",
    );
    assert!(points(&cluster).len() < 8);
    ok(&cluster, "backup verify dest");
}

#[test]
fn restore_at_a_time_names_what_it_leaves_out() {
    let cluster = start(1);
    ok(&cluster, "bucket create shop");
    ok(&cluster, "backup create dest");
    ok(&cluster, "backup create dest -b default");
    let restore = "restore dest --yes --only-missing --at 2999-01-01T00:00:00Z";
    warns(&cluster, restore, "such as `shop`");
    ok(&cluster, "bucket delete shop --yes");
    ok(&cluster, "backup create dest");
    warns(
        &cluster,
        &format!("{restore} -b shop"),
        "no complete copy of bucket `shop`",
    );
}

#[test]
fn restore_at_a_time_refuses_the_empty_point_of_a_rebuilt_cluster() {
    let (lost, rebuilt) = (start(1), start(1));
    lost.nodes[0].put("/kv/default/k", "v");
    let dest = lost.folder().join("dest").display().to_string();
    for cluster in [&lost, &rebuilt] {
        ok(cluster, &format!("backup create {dest}"));
    }
    let restore = format!("restore {dest} --yes --at 2999-01-01T00:00:00Z");
    fails(&rebuilt, &restore, "of an earlier cluster");
}

#[test]
fn follow_keeps_the_point_of_an_unfinished_restore() {
    let cluster = start(1);
    fill(&cluster, "default", 200, 1_024);
    let [read, other] =
        [(); 2].map(|()| report(&cluster, "backup create dest -b default")["id"].clone());
    let restore = format!(
        "restore dest --yes --into copy --rate 1KiB --backup {}",
        read.as_str().unwrap()
    );
    let _restore = Running(process::spawn(torc(&cluster, &restore)));
    wait::until("the restore to start", TIMEOUT, || {
        ok(&cluster, "bucket list")
            .contains("copy")
            .then_some(())
            .ok_or("no bucket")
    });
    let _follower = follow(&cluster, "100ms -b default --keep 1");
    let has = |id: &Value| points(&cluster).iter().any(|point| point["id"] == *id);
    wait::until("a prune", TIMEOUT, || {
        (!has(&other)).then_some(()).ok_or("not yet")
    });
    assert!(has(&read));
}

#[test]
fn restore_keeps_a_content_type_that_is_not_utf8() {
    let cluster = start(1);
    let address = cluster.nodes[0].http;
    let exchange = |request: &[u8]| {
        use std::io::{Read as _, Write as _};
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.write_all(request).unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        response
    };
    exchange(
        b"PUT /kv/default/k HTTP/1.0\r\nContent-Type: text/caf\xe9\r\nContent-Length: 1\r\n\r\nv",
    );
    assert_eq!(
        report(&cluster, "backup create dest")["warnings"],
        json!([])
    );
    ok(&cluster, "restore dest --yes --into copy");
    let response = exchange(b"GET /kv/copy/k HTTP/1.0\r\n\r\n");
    let expected = b"text/caf\xe9\r\n";
    assert!(
        response.windows(expected.len()).any(|it| it == expected),
        "{}",
        response.escape_ascii()
    );
}

mod heavy {
    use super::*;

    const ACCOUNTS: u64 = 20;

    /// Returns the sum of the values in an export.
    fn total(lines: &str) -> i64 {
        let value = |line| serde_json::from_str::<Value>(line).expect("JSON")["value"].clone();
        let number = |line| {
            value(line)
                .as_str()
                .expect("text")
                .parse::<i64>()
                .expect("a number")
        };
        lines.lines().map(number).sum()
    }

    /// Moves money between accounts, whose sum stays 0.
    fn transfer(
        addresses: &[std::net::SocketAddr],
        client: u64,
        committed: &AtomicU64,
        is_over: &AtomicBool,
    ) {
        let mut turn = client;
        while !is_over.load(Ordering::Relaxed) {
            turn = turn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let incr = |shift: u32, by: i64| json!({ "op": "incr", "key": format!("account-{}", (turn >> shift) % ACCOUNTS), "by": by });
            let request = Request::new("POST", "/kv/bank/_txn")
                .header("content-type", "application/json")
                .body(json!({ "ops": [incr(32, -7), incr(40, 3), incr(48, 4)] }).to_string());
            let address = addresses[(turn >> 56) as usize % addresses.len()];
            match http::send(address, &request, Duration::from_secs(3)) {
                Ok(response) if response.status == 200 => {
                    _ = committed.fetch_add(1, Ordering::Relaxed);
                }
                _ => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }

    /// Ends the clients, also after a panic.
    struct Stop<'a>(&'a AtomicBool);

    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn audit(cluster: &Cluster) {
        wait::until("a consistent export", TIMEOUT, || {
            let output = torc(cluster, "export -b bank").output().expect("run");
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            if !output.status.success() || stderr.contains("not consistent") {
                return Err(stderr);
            }
            assert_eq!(total(&String::from_utf8_lossy(&output.stdout)), 0);
            Ok(())
        });
    }

    #[test]
    fn bank_has_its_total_at_every_point_under_faults() {
        let mut cluster = start(3);
        cluster.create_linearizable_bucket("bank");
        let (addresses, committed, is_over) = (
            cluster.addresses(),
            AtomicU64::new(0),
            AtomicBool::new(false),
        );
        std::thread::scope(|scope| {
            let _stop = Stop(&is_over);
            for client in 0..8 {
                let (addresses, committed, is_over) = (&addresses, &committed, &is_over);
                scope.spawn(move || transfer(addresses, client, committed, is_over));
            }
            for fault in 0..6 {
                // Each follower is killed at whatever it is doing.
                let _follower = follow(&cluster, "500ms");
                next_point(&cluster);
                match fault {
                    1 => cluster.nodes[2].kill(),
                    2 => cluster.nodes[2].start(&Formation::Known),
                    3 => cluster.nodes[1].pause(),
                    4 => cluster.nodes[1].resume(),
                    5 => {
                        let seed = cluster.nodes[0].peer;
                        cluster.add().launch(&Formation::Join(vec![seed]));
                    }
                    _ => {}
                }
                audit(&cluster);
                next_point(&cluster);
            }
        });
        cluster.wait_members(4);
        assert!(committed.into_inner() > 50);
        let points = points(&cluster);
        for (at, point) in points.iter().enumerate().step_by(points.len().div_ceil(12)) {
            assert_eq!(point["consistent"], true);
            let time = point["point"].as_str().unwrap();
            ok(
                &cluster,
                &format!("restore dest --yes -b bank --into copy-{at} --at {time}"),
            );
            assert_eq!(
                total(&ok(&cluster, &format!("export -b copy-{at}"))),
                0,
                "{point}"
            );
        }
        ok(&cluster, "backup prune dest --keep 3");
        ok(&cluster, "backup verify dest");
    }
}
