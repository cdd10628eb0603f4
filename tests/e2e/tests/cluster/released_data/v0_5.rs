//! The data directories, cursors and backups of 0.5.0: consumer groups, stubs, hints at former fallback replicas, and
//! backups with chunks or damaged keys. `released/generate-0.5.sh` describes the data.

use serde_json::{Value, json};
use torc_e2e::cluster::{Formation, Node};

use super::fixture::{
    Fixture, assert_change_streams_resume, assert_cursor_resumes, assert_redis_scans_resume,
    assert_scans_resume, get,
};

const STREAMS: [(&str, usize); 2] = [("small", 4), ("large", 1_200)];
const FIELDS: usize = 3_000;
/// The index of node-4, which was down for the last ring change and all later writes.
const ABSENT: usize = 3;

fn fixture() -> Fixture {
    Fixture::unpack("format-35.tar.gz", 29, &["default"; 5])
}

/// Returns the items of a collection from the page after this one on, or from the start.
fn items_after(node: &Node, path: &str, mut page: Option<Value>) -> Vec<Value> {
    let mut items = Vec::new();
    loop {
        let query = match page.as_ref().map(|it| it["cursor"].as_str()) {
            None => String::new(),
            Some(Some(cursor)) => format!("&cursor={cursor}"),
            Some(None) => return items,
        };
        let next = page.insert(get(node, &format!("{path}?limit=1000{query}")).json());
        items.extend_from_slice(next["items"].as_array().unwrap_or_else(|| panic!("{next}")));
    }
}

/// Returns the items of a stream, with `T` for each time.
fn stream_items(length: usize, first_pending: usize) -> Vec<Value> {
    let entries = (1..=length).map(|i| json!([format!("{i}-1"), "f", format!("v{i}")]));
    let read = length - 1;
    let groups = [
        json!(["counters", length.to_string(), "0-0"]),
        json!(["group", "late", "2-1", "-1"]),
        json!(["group", "workers", format!("{read}-1"), read.to_string()]),
        json!(["consumer", "workers", "first", "T", "T"]),
        json!(["consumer", "workers", "idle", "T", "-1"]),
        json!(["consumer", "workers", "second", "T", "T"]),
    ];
    let pending = (first_pending..=read).map(|i| {
        let (consumer, deliveries) = if i == 3 {
            ("second", "2")
        } else {
            ("first", "1")
        };
        json!([
            "pending",
            "workers",
            format!("{i}-1"),
            consumer,
            "T",
            deliveries
        ])
    });
    entries.chain(groups).chain(pending).collect()
}

fn without_times(mut items: Vec<Value>) -> Vec<Value> {
    let is_time = |text: &str| text.len() == 13 && text.starts_with("1750000");
    for part in items.iter_mut().filter_map(Value::as_array_mut).flatten() {
        if part.as_str().is_some_and(is_time) {
            *part = json!("T");
        }
    }
    items
}

/// Between the first and the last backup point, one entry was acknowledged and one field replaced.
fn assert_collections(node: &Node, bucket: &str, is_last_point: bool) {
    for (name, length) in STREAMS {
        let items = without_times(items_after(node, &format!("{bucket}/{name}"), None));
        let first_pending = if is_last_point { 2 } else { 1 };
        assert!(
            items == stream_items(length, first_pending),
            "{bucket}/{name}"
        );
    }
    let field = |i| match i {
        200 if is_last_point => json!(["m200", "new"]),
        _ => json!([format!("m{i}"), format!("v{i}")]),
    };
    let mut expected: Vec<_> = (1..=FIELDS).map(field).collect();
    let mut items = items_after(node, &format!("{bucket}/hash"), None);
    for list in [&mut expected, &mut items] {
        list.sort_by_cached_key(Value::to_string);
    }
    assert!(items == expected, "{bucket}/hash");
}

fn assert_collection_cursors_resume(fixture: &Fixture, node: &Node) {
    let first = fixture.read_json("cursors/large.json");
    let rest = without_times(items_after(node, "atomic/large", Some(first)));
    assert!(rest == stream_items(1_200, 2)[1_000..]);
    // A program that has stored these digests would otherwise copy every chunk again.
    let chunks = get(node, "atomic/hash?chunks=true").json();
    assert_eq!(chunks, fixture.read_json("cursors/chunks.json"));
}

/// Stubs stand for expired values, and must not let them return.
fn assert_expired_values_stay_gone(fixture: &Fixture, node: &Node, r: &str) {
    let expired = format!("sessions/{}?r={r}", fixture.key("expired-"));
    assert_eq!(get(node, &expired).status, 404);
    let mixed = get(node, &format!("carts/{}?r={r}", fixture.key("mixed-")));
    assert_eq!((mixed.status, mixed.text()), (200, "kept".to_owned()));
}

fn assert_intact(fixture: &Fixture, node: &Node) {
    assert_collections(node, "atomic", true);
    assert_eq!(
        get(node, "atomic/small").json(),
        fixture.read_json("small.json")
    );
    assert_collection_cursors_resume(fixture, node);
    assert_expired_values_stay_gone(fixture, node, "quorum");
    assert_scans_resume(fixture, node);
    assert_redis_scans_resume(fixture);
    assert_change_streams_resume(fixture, node);
    assert_cursor_resumes(fixture, node, "sessions", "zone");
}

/// These commands also use the index of pending entries by consumer.
fn assert_groups_continue(fixture: &Fixture) {
    fixture.redis(2).expect(
        "XPENDING large workers => [:1198 2-1 1199-1 [[first 1197] [second 1]]]
         XREADGROUP GROUP workers second STREAMS large 0 => [[large [[3-1 [f v3]]]]]
         XREADGROUP GROUP workers idle STREAMS large > => [[large [[1200-1 [f v1200]]]]]
         XREADGROUP GROUP late new COUNT 1 STREAMS small > => [[small [[3-1 [f v3]]]]]
         XACK small workers 2-1 3-1 => :2
         XGROUP DELCONSUMER large workers first => :1197",
    );
}

#[test]
fn format_35_opens_intact_before_and_after_finalizing() {
    let mut fixture = fixture();
    for (index, node) in fixture.cluster.nodes.iter_mut().enumerate() {
        if index != ABSENT {
            node.launch(&Formation::Known);
        }
    }
    fixture.cluster.wait_members(5);
    assert_intact(&fixture, &fixture.cluster.nodes[1]);
    assert_eq!(fixture.formats(), ["torc data, format 35\n"; 5]);

    let nodes = &fixture.cluster.nodes;
    let waiting = |node: &Node| node.count("torc_hints_waiting", &[]);
    let hints: f64 = nodes
        .iter()
        .filter(|it| it.is_launched())
        .map(waiting)
        .sum();
    assert!(hints >= 12.0, "{hints} hints");
    fixture.cluster.restart_all();
    fixture.cluster.wait_synced();
    let returned = &fixture.cluster.nodes[ABSENT];
    for key in fixture
        .read("keys")
        .lines()
        .filter(|it| it.starts_with("hinted-"))
    {
        let words = format!("verify {key} -b sessions");
        fixture.torc(returned, &words, 0);
        assert_eq!(
            get(returned, &format!("sessions/{key}?r=one")).text(),
            "hinted"
        );
    }
    assert_expired_values_stay_gone(&fixture, returned, "all");

    fixture.finalize_and_restart();
    assert_intact(&fixture, &fixture.cluster.nodes[ABSENT]);
    assert_groups_continue(&fixture);
}

#[test]
fn backups_with_chunks_or_damaged_keys_restore() {
    let fixture = fixture();
    let cluster = fixture.start_empty_cluster();
    let node = &cluster.nodes[0];
    fixture.torc(node, "backup verify points", 0);
    fixture.torc(node, "restore points --yes", 0);
    assert_collections(node, "atomic", true);

    let time = fixture.read("first-point.time");
    let restore = format!(
        "restore points --at {} -b atomic --into earlier --yes",
        time.trim()
    );
    fixture.torc(node, &restore, 0);
    assert_collections(node, "earlier", false);
    assert_eq!(get(node, "earlier/deleted").text(), "first");

    let output = fixture.torc(node, "restore damaged --yes", 1);
    assert!(output.contains(&fixture.key("damaged-")), "{output}");
    let intact = format!("fragile/{}", fixture.key("intact-"));
    assert_eq!(get(node, &intact).text(), "intact");
}
