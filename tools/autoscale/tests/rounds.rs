//! The autoscaler's rounds while a slow ring change is running.

mod fake;

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use torc_autoscale::decide::Rule;
use torc_autoscale::{Settings, Target};

use fake::{FakePlatform, PROJECT, World, get};

/// Returns settings that act at once: add at a load of 10 or more, and remove below 1.
fn settings(platform: &FakePlatform) -> Settings {
    let target = |query: &str| Target {
        query: query.to_owned(),
        rule: Rule {
            min: 1,
            max: 2,
            high: 10.0,
            low: 1.0,
            sustain: Duration::ZERO,
            cooldown: Duration::ZERO,
        },
    };
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    Settings {
        prometheus: platform.prometheus.to_string(),
        admin: vec![platform.admin.to_string()],
        docker: Some(platform.engine.display().to_string()),
        project: Some(PROJECT.to_owned()),
        templates: ("node-1".to_owned(), "worker-1".to_owned()),
        nodes: target("nodes"),
        workers: target("queue"),
        interval: Duration::from_millis(10),
        http: free.expect("a port"),
        dry_run: false,
        once: false,
    }
}

/// Runs an autoscaler until `scenario` completes.
async fn with_autoscaler(settings: Settings, scenario: impl Future<Output = ()>) {
    tokio::select! {
        ended = torc_autoscale::run(settings, std::future::pending()) => panic!("{ended:?}"),
        () = scenario => {}
    }
}

/// Waits until the added node has been told to leave.
async fn wait_until_leaving(platform: &FakePlatform) {
    let is_leaving = |world: &World| world.members["added"] == "leaving";
    platform.until("the node leaves", is_leaving).await;
}

async fn is_drained(http: SocketAddr, node: &str) -> bool {
    get(http, "/draining")
        .await
        .lines()
        .any(|line| line == node)
}

/// Returns whether exactly one node change of this kind has ended with this outcome.
async fn has_ended(http: SocketAddr, change: &str, outcome: &str) -> bool {
    let metric = "torc_autoscale_changes_total{kind=\"node\"";
    let one = format!("{metric},change=\"{change}\",outcome=\"{outcome}\"}} 1");
    get(http, "/metrics").await.lines().any(|line| line == one)
}

#[tokio::test]
async fn departed_node_is_removed_only_after_it_exits() {
    let platform = FakePlatform::start("left").await;
    platform.add_node("added", "member");
    platform.world().loads = [("nodes", 0.0), ("queue", 5.0)].into();
    let settings = settings(&platform);
    let http = settings.http;
    with_autoscaler(settings, async {
        wait_until_leaving(&platform).await;
        {
            let mut world = platform.world();
            world.members.remove("added");
            world.ring_version += 1;
        }
        // The node keeps running, because the queue does not accept its last changes.
        platform.round().await;
        {
            let world = platform.world();
            let runs = world
                .containers
                .get("p-added")
                .is_some_and(|(_, runs)| *runs);
            assert!(
                runs && world.volumes.contains_key("p_added-data"),
                "{world:#?}"
            );
        }
        assert!(is_drained(http, "added").await);
        if let Some((_, runs)) = platform.world().containers.get_mut("p-added") {
            *runs = false;
        }
        platform
            .until("its container and volumes are removed", |world| {
                !world.containers.contains_key("p-added") && world.volumes.is_empty()
            })
            .await;
        assert!(has_ended(http, "remove", "done").await);
    })
    .await;
}

#[tokio::test]
async fn aborted_leave_stops_draining_the_node() {
    let platform = FakePlatform::start("back").await;
    platform.add_node("added", "member");
    platform.world().loads = [("nodes", 0.0), ("queue", 5.0)].into();
    let settings = settings(&platform);
    let http = settings.http;
    with_autoscaler(settings, async {
        wait_until_leaving(&platform).await;
        platform.world().loads.insert("nodes", 5.0);
        platform.round().await;
        assert!(is_drained(http, "added").await);
        {
            let mut world = platform.world();
            world.members.insert("added".to_owned(), "member");
            world.ring_version += 1;
        }
        platform.round().await;
        assert!(!is_drained(http, "added").await);
        assert!(has_ended(http, "remove", "failed").await);
    })
    .await;
}

#[tokio::test]
async fn workers_follow_the_queue_while_a_node_joins() {
    let platform = FakePlatform::start("joins").await;
    platform.world().loads = [("nodes", 20.0), ("queue", 5.0)].into();
    let settings = settings(&platform);
    let http = settings.http;
    with_autoscaler(settings, async {
        let added = |kind| move |world: &World| world.added(kind).is_some();
        platform.until("a node is added", added("node")).await;
        platform.world().loads.insert("queue", 1_000.0);
        platform.until("a worker is added", added("worker")).await;
        assert!(!has_ended(http, "add", "done").await);
        {
            let mut world = platform.world();
            let node = world.added("node").expect("it runs");
            world.members.insert(node, "member");
        }
        platform.round().await;
        assert!(has_ended(http, "add", "done").await);
    })
    .await;
}

#[tokio::test]
async fn leaving_node_is_drained_after_an_autoscaler_restart() {
    let platform = FakePlatform::start("restart").await;
    platform.add_node("added", "leaving");
    platform.world().loads = [("nodes", 5.0), ("queue", 5.0)].into();
    let settings = settings(&platform);
    let http = settings.http;
    with_autoscaler(settings, async {
        platform.round().await;
        assert!(is_drained(http, "added").await);
    })
    .await;
}
