//! The read cache on real Redis servers and sentinels: which reads it serves, how stale they may be, and that clients
//! are unaffected when it is down.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tempfile::TempDir;
use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::http::{self, Request};
use torc_e2e::services::redis::{Redis, Sentinels};
use torc_e2e::wait;
use torc_e2e::workload::is_long;

const WAIT_MAX: Duration = Duration::from_secs(60);
const RESPONSE_MAX: Duration = Duration::from_secs(30);

fn directory() -> TempDir {
    TempDir::with_prefix("torc-redis-")
        .unwrap_or_else(|error| panic!("create a directory: {error}"))
}

/// Returns node options with these lines in the `[cache]` section, and a deadline that allows for a busy machine.
fn cache_options(lines: &str) -> Options {
    Options {
        config: Some(format!("[cache]\n{lines}\n")),
        request_max: RESPONSE_MAX,
        ..Options::default()
    }
}

fn wait_connected(node: &Node) {
    node.wait_metric("torc_cache_connected", &[], |connected| connected > 0.0);
}

fn requests(node: &Node, result: &str) -> u64 {
    let labels = [("result", result)];
    node.metric("torc_cache_requests_total", &labels)
        .unwrap_or_else(|error| panic!("{error}"))
        .map_or(0, |count| count as u64)
}

/// Returns the value and its source from the legacy route, or `None` for 404.
#[track_caller]
fn legacy_get(node: &Node, key: &str) -> Option<(String, String)> {
    let response = node
        .ask(&Request::get(&format!("/kv?key={key}")))
        .unwrap_or_else(|error| panic!("{error}"));
    if response.status == 404 {
        return None;
    }
    let data = &response.json()["data"];
    let text = |name: &str| data[name].as_str().unwrap_or("?").to_owned();
    Some((text("value"), text("source")))
}

#[test]
fn the_cache_serves_only_cacheable_reads() {
    if torc_e2e::lacks(&["redis-server"]) {
        return;
    }
    let directory = directory();
    let redis = Redis::start(directory.path(), None);
    let address = redis.address;
    let cluster = Cluster::start(
        1,
        cache_options(&format!(
            "redis = \"{address}\"\nttl = \"1h\"\nbudget = \"1s\"\nkeys = 20\nvalue_bytes = \"1KiB\""
        )),
    );
    let node = &cluster.nodes[0];
    wait_connected(node);

    // The cache is write-through, so the first read is already a hit.
    node.put("/kv/default/a", "one");
    assert_eq!(
        node.get("/kv/default/a?r=one").as_deref(),
        Some(&b"one"[..])
    );
    assert_eq!(legacy_get(node, "a"), Some(("one".into(), "cache".into())));
    assert_eq!(requests(node, "hit"), 2);

    // A quorum read never uses the cache, even if the quorum is one replica.
    for target in [
        "/kv/default/a",
        "/kv/default/a?r=quorum",
        "/kv/default/a?r=all",
    ] {
        assert_eq!(node.get(target).as_deref(), Some(&b"one"[..]), "{target}");
    }
    assert_eq!((requests(node, "hit"), requests(node, "miss")), (2, 0));

    // Overwrites and deletes reach the cache.
    node.put("/kv/default/a", "two");
    assert_eq!(
        node.get("/kv/default/a?r=one").as_deref(),
        Some(&b"two"[..])
    );
    let deleted = node.ask(&Request::delete("/kv/default/a"));
    assert_eq!(deleted.map(|response| response.status), Ok(204));
    assert_eq!(node.get("/kv/default/a?r=one"), None);
    assert_eq!(legacy_get(node, "a"), None);

    // An entry that the cache has lost is read from the store and cached again.
    node.put("/kv/default/b", "three");
    redis.ask(&["FLUSHALL"]);
    assert_eq!(
        legacy_get(node, "b"),
        Some(("three".into(), "database".into()))
    );
    wait::until("a read to fill the cache", WAIT_MAX, || {
        match legacy_get(node, "b") {
            Some((_, source)) if source == "cache" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    // The number of keys and the value size are limited. A large value invalidates the cached entry.
    redis.ask(&["SET", "another-application", "kept"]);
    for number in 0..100 {
        node.put(&format!("/kv/default/many-{number}"), "x");
    }
    let size = redis.ask(&["DBSIZE"]);
    let keys: u64 = size.trim().trim_start_matches(':').parse().unwrap_or(99);
    assert!((1..=20).contains(&keys), "{size}");
    let foreign = redis.ask(&["EXISTS", "another-application"]);
    assert_eq!(foreign.trim(), ":1", "only torc's entries are evicted");
    node.put("/kv/default/b", vec![b'y'; 2_000]);
    let (value, source) = legacy_get(node, "b").unwrap_or_default();
    assert_eq!((value.len(), source.as_str()), (2_000, "database"));

    let stats = node.ask(&Request::get("/cache/stats"));
    let stats = stats.unwrap_or_else(|error| panic!("{error}")).json();
    assert_eq!(stats["max_keys_limit"], 20);
    assert!(stats["hits"].as_u64() >= Some(4), "{stats}");
    assert!(stats["misses"].as_u64() >= Some(1), "{stats}");
    wait::until("the cache's statistics", WAIT_MAX, || {
        let response = node.ask(&Request::get("/cache/stats"))?;
        let stats = response.json();
        let has_keys = stats["keys_count"].as_u64() > Some(0);
        let has_memory = stats["memory_used_bytes"].as_u64() > Some(0);
        if has_keys && has_memory {
            Ok(())
        } else {
            Err(stats.to_string())
        }
    });
}

/// The maximum age of a cached value in the next test.
const TTL: Duration = Duration::from_secs(2);

#[test]
fn nothing_is_older_than_the_cache_ttl() {
    if torc_e2e::lacks(&["redis-server"]) {
        return;
    }
    let directory = directory();
    let redis = Redis::start(directory.path(), None);
    let config = format!(
        "redis = \"{}\"\nttl = \"2s\"\nbudget = \"1s\"\nbuckets = [\"default\"]",
        redis.address
    );
    let mut cluster = Cluster::empty(cache_options(&config));
    cluster.add().start(&Formation::Bootstrap);
    let peer = cluster.nodes[0].peer;
    // A node without the cache, whose writes therefore do not update it.
    let uncached = cluster.add();
    uncached.options = Options {
        request_max: RESPONSE_MAX,
        ..Options::default()
    };
    uncached.start(&Formation::Join(vec![peer]));
    cluster.wait_members(2);
    let (cached, uncached) = (&cluster.nodes[0], &cluster.nodes[1]);
    wait_connected(cached);

    // A round tests the TTL only if the old value was cached.
    let wanted_hits = if is_long() { 3 } else { 1 };
    let (mut round, mut hits) = (0, 0);
    wait::until("rounds that use the cache", WAIT_MAX, || {
        round += 1;
        cached.put("/kv/default/k", format!("old {round}"));
        let (_, source) = legacy_get(cached, "k").unwrap_or_default();
        hits += u32::from(source == "cache");
        uncached.put("/kv/default/k?deadline=20s", format!("new {round}"));
        let written = Instant::now();
        let wanted = format!("new {round}").into_bytes();
        loop {
            // Measured before the read, so that a slow response cannot fail the check.
            let elapsed = written.elapsed();
            let value = cached.get("/kv/default/k").unwrap_or_default();
            if value == wanted {
                break;
            }
            assert!(
                elapsed < TTL,
                "{:?} after {elapsed:?}",
                String::from_utf8_lossy(&value)
            );
            // A quorum read returns the new value throughout.
            let quorum_read = cached.get("/kv/default/k?r=quorum").unwrap_or_default();
            assert_eq!(quorum_read, wanted);
            thread::sleep(Duration::from_millis(10));
        }
        if hits >= wanted_hits {
            Ok(())
        } else {
            Err(hits)
        }
    });
}

#[test]
fn down_or_paused_redis_fails_no_request() {
    if torc_e2e::lacks(&["redis-server"]) {
        return;
    }
    let directory = directory();
    let mut redis = Redis::start(directory.path(), None);
    let address = redis.address;
    let cluster = Cluster::start(
        1,
        cache_options(&format!("redis = \"{address}\"\nttl = \"1h\"")),
    );
    let node = &cluster.nodes[0];
    wait_connected(node);
    let assert_serves = |value: &str| {
        node.put("/kv/default/k", value);
        for _ in 0..50 {
            let read = node.get("/kv/default/k?r=one").unwrap_or_default();
            assert_eq!(String::from_utf8_lossy(&read), value);
        }
    };
    let component = || {
        let response = node.ask(&Request::get("/health"))?;
        assert_eq!(response.status, 200, "a node without its cache serves");
        let status = response.json()["components"]["cache"]["status"].clone();
        Ok::<_, String>(status.as_str().unwrap_or("?").to_owned())
    };
    let wait_for = |wanted: &str| {
        wait::until(&format!("the cache to be {wanted}"), WAIT_MAX, || {
            let seen = component()?;
            if seen == wanted { Ok(()) } else { Err(seen) }
        });
    };
    assert_serves("there");

    redis.service.signal(Signal::SIGSTOP);
    assert_serves("standing still");
    assert!(requests(node, "bypassed") > 0);
    wait_for("down");
    assert_serves("still standing still");
    redis.service.signal(Signal::SIGCONT);
    wait_for("ok");
    // Writes that Redis received while it was paused must not be served as the newest value.
    assert_serves("going on");

    redis.service.kill();
    assert_serves("down");
    wait_for("down");
    redis = Redis::start_at(directory.path(), address, None);
    wait_for("ok");
    assert_serves("back");
    let hits = requests(node, "hit");
    wait::until("the cache to be used again", WAIT_MAX, || {
        assert_serves("again");
        let now = requests(node, "hit");
        if now > hits { Ok(()) } else { Err(now) }
    });
    drop(redis);
}

/// Stops the load when dropped, even if the test fails, because the scope waits for the load threads.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_failover_of_the_master_under_load_fails_no_request() {
    if torc_e2e::lacks(&["redis-sentinel"]) {
        return;
    }
    let directory = directory();
    let mut redis = Sentinels::start(directory.path());
    let config = format!("{}ttl = \"5s\"", redis.config());
    let cluster = Cluster::start(3, cache_options(&config));
    cluster.nodes.iter().for_each(wait_connected);
    let old = redis.master_port();

    let stop = AtomicBool::new(false);
    let (done, failed) = (AtomicU64::new(0), AtomicU64::new(0));
    let hits = || -> u64 { cluster.nodes.iter().map(|node| requests(node, "hit")).sum() };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (at, node) in cluster.nodes.iter().enumerate() {
            let (stop, done, failed, address) = (&stop, &done, &failed, node.http);
            scope.spawn(move || {
                let mut number = 0_u32;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    let target = format!("/kv/default/{at}-{}", number / 5 % 10);
                    let request = if number.is_multiple_of(5) {
                        Request::put(&target, number.to_string())
                    } else {
                        Request::get(&format!("{target}?r=one"))
                    };
                    let status =
                        http::send(address, &request, RESPONSE_MAX).map(|response| response.status);
                    if !matches!(status, Ok(200 | 204 | 404)) {
                        eprintln!("{} {}: {status:?}", request.method(), request.target());
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                    if !is_long() {
                        thread::sleep(Duration::from_millis(10));
                    }
                }
            });
        }
        let wait_done = |count: u64| {
            let from = done.load(Ordering::Relaxed);
            wait::until("requests to continue", WAIT_MAX, || {
                let now = done.load(Ordering::Relaxed) - from;
                if now >= count { Ok(()) } else { Err(now) }
            });
        };
        wait_done(200);
        redis.servers[0].service.kill();
        wait::slowly_until("another master", WAIT_MAX, || match redis.master_port() {
            port if port.is_some() && port != old => Ok(()),
            port => Err(format!("{port:?}")),
        });
        cluster.nodes.iter().for_each(wait_connected);
        let before = hits();
        wait_done(200);
        wait::until("the new master to be used", WAIT_MAX, || {
            let now = hits();
            if now > before { Ok(()) } else { Err(now) }
        });
        // The nodes keep using a healthy master while the sentinels are down.
        redis.kill_sentinels();
        wait_done(200);
        let before = hits();
        wait::until(
            "the master to be used without its sentinels",
            WAIT_MAX,
            || {
                let now = hits();
                if now > before { Ok(()) } else { Err(now) }
            },
        );
    });
    assert_eq!(failed.load(Ordering::Relaxed), 0);
}
