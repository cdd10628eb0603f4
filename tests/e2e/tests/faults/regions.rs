//! Several regions over a slow, lossy or broken network. `transactions::bank` covers linearizable buckets.

use std::thread;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Formation, Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::linearize::check;
use torc_e2e::regions::Regions;
use torc_e2e::wait;
use torc_e2e::workload::{Extras, Load, Mix, Random, Seen, is_long, seed};

use crate::settings::delay_detection;

const EVERYWHERE: &str = r#"{"replicas":{"eu":3,"us":3}}"#;

fn two_regions(rtt_ms: u64, lost: u32) -> Regions {
    let mut regions = Regions::plan(&[("eu", 3), ("us", 3)], rtt_ms, lost);
    for node in &mut regions.cluster.nodes {
        delay_detection(&mut node.options);
    }
    regions
}

fn start(mut regions: Regions) -> Regions {
    regions.start(&["eu", "us"]);
    regions.put_bucket("default", EVERYWHERE);
    regions
}

/// Also waits for the comparisons that follow a ring change, which would fetch writes that are in flight.
fn start_synced(regions: Regions) -> Regions {
    let regions = start(regions);
    regions.cluster.nodes[0].assert_command("status --until synced --timeout 2m", 0, "");
    regions
}

/// Starts clients that stay in one region, on keys of their own and with the bucket's default quorums.
fn load(regions: &Regions, region: &'static str, query: &'static str) -> Load {
    let mix = Mix {
        clients: 2,
        keys: 20,
        prefix: region,
        deletes: 15,
        get_query: query,
        put_query: query,
        timeout: READY_MAX,
        pace: Duration::from_millis(50),
        ..Mix::default()
    };
    let extras = Extras {
        fill: true,
        ..Extras::default()
    };
    Load::start_with(&regions.addresses(region), &mix, &extras, seed())
}

#[track_caller]
fn wait_for_progress(loads: &[Load]) {
    let before: Vec<_> = loads.iter().map(Load::operations_so_far).collect();
    for (load, before) in loads.iter().zip(before) {
        wait::until("30 operations", READY_MAX, || {
            let done = load.operations_so_far() - before;
            (done >= 30).then_some(()).ok_or(done)
        });
    }
}

#[track_caller]
fn assert_linearizable_without_failures(seen: &Seen) {
    assert!(seen.failures.is_empty(), "{:#?}", seen.failures);
    if let Err(violation) = check(&seen.operations) {
        panic!("{violation}");
    }
}

/// Waits until all replicas of a key agree. Unlike a read, this check repairs nothing.
#[track_caller]
fn wait_for_agreement(node: &Node, key: &str) {
    let verify = Request::get(&format!("/ring/verify?bucket=default&key={key}"));
    wait::slowly_until(&format!("agreement on {key}"), 2 * READY_MAX, || {
        let report = node.ask_admin(&verify)?.json();
        let agree = report["agree"] == true && report["n"] == 6;
        agree.then_some(()).ok_or(report.to_string())
    });
}

/// Runs `each` for all numbers below `count`, on ten threads.
fn in_parallel(count: usize, each: impl Fn(usize) + Sync) {
    let each = &each;
    thread::scope(|scope| {
        for first in 0..10 {
            scope.spawn(move || (first..count).step_by(10).for_each(each));
        }
    });
}

fn incompressible(number: usize, len: usize) -> Vec<u8> {
    let mut random = Random(number as u64);
    let words = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
    let mut bytes = words
        .take(len.div_ceil(8))
        .collect::<Vec<_>>()
        .into_flattened();
    bytes.truncate(len);
    bytes
}

#[test]
fn both_sides_of_a_cut_serve_and_then_converge() {
    let mut regions = two_regions(20, 0);
    // The writes of one node in each region are left to anti-entropy.
    for at in [1, 4] {
        let arguments = &mut regions.cluster.nodes[at].options.arguments;
        arguments.extend(["--set", "hints.bytes_per_target=0B"].map(str::to_owned));
    }
    let mut regions = start(regions);
    let old = |number: usize| format!("/kv/default/old{number}");
    for (number, node) in regions.cluster.nodes.iter().enumerate() {
        node.put(&format!("{}?w=all", old(number)), "deleted during the cut");
    }
    let loads = ["eu", "us"].map(|region| load(&regions, region, "deadline=20s"));
    loads[1].set_nodes(&regions.addresses("us")[..2]);
    wait_for_progress(&loads);

    regions.cut_off("us");
    for (number, node) in regions.cluster.nodes.iter().enumerate() {
        let status = |request: Request| node.ask(&request).map(|response| response.status);
        assert_eq!(status(Request::delete(&old(number))), Ok(204));
        assert_eq!(status(Request::get("/health/ready")), Ok(200));
        assert_eq!(status(Request::get("/kv/default/k?r=each")), Ok(503));
        node.put("/kv/default/contested", node.name.as_str());
    }
    for node in [0, 3].map(|at| &regions.cluster.nodes[at]) {
        let status = node.wait_command("status", "degraded");
        assert!(!status.contains("ring recover"), "{status}");
    }
    regions.cluster.nodes[5].kill();
    wait_for_progress(&loads);
    regions.cluster.nodes[5].start(&Formation::Known);
    regions.cluster.nodes[5].put("/kv/default/restarted", "while cut off");
    loads[1].set_nodes(&regions.addresses("us"));
    wait_for_progress(&loads);
    let mut histories = loads.map(Load::finish);

    regions.heal();
    let nodes = &regions.cluster.nodes;
    let mut keys = vec!["contested".to_owned(), "restarted".to_owned()];
    keys.extend((0..6).map(|number| format!("old{number}")));
    keys.extend((0..20).flat_map(|number| [format!("eu{number}"), format!("us{number}")]));
    regions.cluster.wait_members(6);
    in_parallel(keys.len(), |at| wait_for_agreement(&nodes[0], &keys[at]));
    for (number, node) in nodes.iter().enumerate() {
        assert_eq!(nodes[5 - number].get(&old(number)), None);
        assert_eq!(node.get("/kv/default/contested"), Some(b"node-6".to_vec()));
        assert_eq!(
            node.get("/kv/default/restarted"),
            Some(b"while cut off".to_vec())
        );
    }
    for (seen, reader) in histories.iter_mut().zip([&nodes[3], &nodes[0]]) {
        seen.read_afterwards(reader, "default");
        assert_linearizable_without_failures(seen);
    }
}

#[test]
fn a_region_is_added_and_the_first_is_removed_under_load() {
    let mut regions = two_regions(20, 0);
    regions.start(&["eu"]);
    let mut loads = vec![load(&regions, "eu", "deadline=20s")];
    // No later write would hide a failure to move these.
    let cold = |number: usize| format!("/kv/default/cold{number}");
    in_parallel(100, |number| {
        regions.cluster.nodes[0].put(&cold(number), number.to_string());
    });
    regions.start(&["us"]);
    regions.put_bucket("default", EVERYWHERE);
    loads.push(load(&regions, "us", "deadline=20s"));
    wait_for_progress(&loads);

    regions.put_bucket("default", r#"{"replicas":{"us":3}}"#);
    wait_for_progress(&loads);
    loads[0].set_nodes(&regions.addresses("us"));
    wait_for_progress(&loads);
    let leave = "ring commit leave:node-1 leave:node-2 leave:node-3 --yes --no-wait";
    regions.cluster.nodes[3].assert_command(leave, 0, "");
    for node in &mut regions.cluster.nodes[..3] {
        assert!(node.wait_exit(READY_MAX).success());
    }
    regions.cluster.wait_members(3);
    for load in loads {
        assert_linearizable_without_failures(&load.finish_reading(&regions.addresses("us")[..1]));
    }
    in_parallel(100, |number| {
        let found = regions.cluster.nodes[3 + number % 3].get(&cold(number));
        assert_eq!(found, Some(number.to_string().into_bytes()));
    });
}

#[test]
fn a_value_crosses_the_wan_once() {
    const VALUES_PER_BATCH: usize = 30;
    const VALUE_BYTES: usize = 16 << 10;
    let regions = start_synced(two_regions(20, 0));
    let nodes = &regions.cluster.nodes;
    let reported = || -> f64 {
        let sent = |node: &Node| node.metric("torc_wan_bytes_total", &[("direction", "out")]);
        nodes
            .iter()
            .map(|node| sent(node).expect("a scrape").expect("a series"))
            .sum()
    };
    let batches = if is_long() { 15 } else { 7 };
    let batch_bytes = (VALUES_PER_BATCH * VALUE_BYTES) as f64;
    let before = (reported(), regions.wan_bytes());
    let write_batch = |batch: usize| {
        let bytes_before = regions.wan_bytes();
        in_parallel(VALUES_PER_BATCH, |at| {
            let number = batch * VALUES_PER_BATCH + at;
            let target = format!("/kv/default/k{number}?w=all");
            nodes[number % 6].put(&target, incompressible(number, VALUE_BYTES));
        });
        (regions.wan_bytes() - bytes_before) as f64 / batch_bytes
    };
    let mut ratios: Vec<f64> = (0..batches).map(write_batch).collect();
    let payload = batches as f64 * batch_bytes;
    let in_metrics = (reported() - before.0) / payload;
    let on_wire = (regions.wan_bytes() - before.1) as f64 / payload;
    eprintln!("bytes per value byte: {on_wire:.3} on the wire, {in_metrics:.3} in the metrics");
    ratios.sort_by(f64::total_cmp);
    assert!(ratios[0] >= 1.0, "{ratios:?}");
    // The median, because a stalled process causes resends and adds gossip to the batch that it delays.
    assert!(ratios[batches / 2] <= 1.3, "{ratios:?}");
    assert!((in_metrics - on_wire).abs() < 0.1, "{in_metrics}");
}

#[test]
fn catching_up_sends_a_value_about_once() {
    const KEYS: usize = 60;
    const VALUE_BYTES: usize = 100 << 10;
    let mut regions = two_regions(20, 0);
    // With few partitions, a region's replicas all fetch the same ones at once.
    for node in &mut regions.cluster.nodes {
        let arguments = &mut node.options.arguments;
        arguments.extend(["--set", "partition_bits=8"].map(str::to_owned));
    }
    let regions = start_synced(regions);
    let eu = regions.nodes("eu");
    regions.cut_off("us");
    for node in &eu {
        node.wait_metric("torc_nodes_live", &[], |live| live < 4.0);
    }
    for (round, node) in eu.iter().enumerate() {
        in_parallel(KEYS, |key| {
            let value = incompressible(round * KEYS + key, VALUE_BYTES);
            node.put(&format!("/kv/default/k{key}"), value);
        });
    }
    let before = regions.wan_bytes();
    regions.heal();
    regions.cluster.wait_members(6);
    in_parallel(KEYS, |key| wait_for_agreement(eu[0], &format!("k{key}")));
    let ratio = (regions.wan_bytes() - before) as f64 / (KEYS * VALUE_BYTES) as f64;
    assert!(
        ratio < 1.8,
        "{ratio:.2} bytes crossed per byte of live data"
    );
}

#[test]
fn a_lossy_link_carries_large_values_and_kills_no_node() {
    const SIZES: [usize; 4] = [1 << 20, 20 << 10, 1 << 20, 200 << 10];
    let regions = start(two_regions(150, 10));
    let nodes = &regions.cluster.nodes;
    let log_starts: Vec<_> = nodes.iter().map(|node| node.log().len()).collect();
    let loads = ["eu", "us"].map(|region| load(&regions, region, ""));
    let value = |number: usize| incompressible(number, SIZES[number % SIZES.len()]);
    let seconds = if is_long() { 300 } else { 3 };
    let (began, count) = (Instant::now(), 2 * seconds);
    for number in 0..count {
        let due = began + Duration::from_millis(500 * number as u64);
        thread::sleep(due.saturating_duration_since(Instant::now()));
        nodes[number % 5].put(&format!("/kv/default/large{number}"), value(number));
    }
    wait_for_progress(&loads);
    let mut histories = loads.map(Load::finish);

    let mut keys: Vec<_> = (0..count).map(|number| format!("large{number}")).collect();
    keys.extend((0..20).flat_map(|number| [format!("eu{number}"), format!("us{number}")]));
    in_parallel(keys.len(), |at| {
        wait_for_agreement(&nodes[at % 6], &keys[at]);
    });
    for number in 0..count {
        let remote = &nodes[(number % 5 + 3) % 6];
        let found = remote.get(&format!("/kv/default/large{number}?r=one"));
        assert!(found == Some(value(number)), "large{number} differs");
    }
    for (seen, reader) in histories.iter_mut().zip([&nodes[3], &nodes[0]]) {
        seen.read_afterwards(reader, "default");
        assert_linearizable_without_failures(seen);
    }
    for (node, start) in nodes.iter().zip(log_starts) {
        let log = node.log_since(start);
        assert!(!log.contains("peer marked down"), "{}: {log}", node.name);
    }
    let small: usize = histories.iter().map(Seen::succeeded).sum();
    eprintln!("{count} large writes and {small} small operations");
}
