//! Consumer groups: blocking across nodes, long pending lists, quotas and their items over HTTP.

use serde_json::{Value, json};
use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Request;
use torc_e2e::wait;

use super::super::collections::wait_used_bytes;
use super::{Client, Nodes, run};

/// Adds entries to the stream `jobs`, which gets the group `g`. Their IDs count from 0-1.
pub(super) fn produce(client: &mut Client, count: usize, bytes: usize) {
    client.expect("XGROUP CREATE jobs g 0 MKSTREAM => +OK");
    for first in (0..count).step_by(1_000) {
        let count = 1_000.min(count - first);
        client.expect(&format!(
            "EVAL \"for i = 1, {count} do redis.call('xadd', KEYS[1], '0-*', 'f', ('v'):rep({bytes})) end return 1\" 1 jobs => :1"
        ));
    }
}

/// Returns the IDs that an `XREADGROUP` with these arguments gets from `jobs`.
#[track_caller]
fn read(client: &mut Client, arguments: &str, id: &str) -> Vec<String> {
    let reply = client.inline(&format!("XREADGROUP GROUP g {arguments} STREAMS jobs {id}"));
    let entries = reply.items()[0].items()[1].items().iter();
    entries.map(|entry| entry.items()[0].text()).collect()
}

/// Empties `jobs` with new consumers, while additions are refused.
pub(super) fn drain(client: &mut Client, count: usize) {
    client.expect("XADD jobs * f v => -OOM...\nXGROUP CREATE jobs h 0 => -OOM...\nXGROUP CREATE jobs g 0 MKSTREAM => -BUSYGROUP...");
    for round in 0..count / 50 {
        let ids = read(client, &format!("c{round} COUNT 50"), ">").join(" ");
        client.expect(&format!(
            "XAUTOCLAIM jobs g rescuer 0 0 JUSTID => [0-0 [{ids}] []]"
        ));
        assert_eq!(read(client, "rescuer", "0").join(" "), ids);
        client.expect(&format!("XACK jobs g {ids} => :50\nXDEL jobs {ids} => :50"));
    }
    client.expect("XLEN jobs => :0\nXGROUP DESTROY jobs g => :1");
}

fn get(nodes: &Nodes, key: &str) -> (Value, String) {
    let response = nodes.cluster.nodes[0]
        .ask(&Request::get(&format!("/kv/atomic/{key}")))
        .expect("a response");
    (
        response.json(),
        response.header("etag").expect("an ETag").to_owned(),
    )
}

/// Blocks one client of the first node for each group and consumer, in order.
fn block<const N: usize>(nodes: &Nodes, readers: [&str; N]) -> [Client; N] {
    let (mut observer, mut count) = (nodes.client(), 0);
    readers.map(|reader| {
        let (mut client, line) = (
            nodes.client(),
            format!("XREADGROUP COUNT 1 BLOCK 0 GROUP {reader} STREAMS jobs >\r\n"),
        );
        client.send(line.as_bytes()).expect("send");
        count += 1;
        wait::until("the blocked clients", READY_MAX, || {
            let info = observer.inline("INFO clients").text();
            info.contains(&format!("blocked_clients:{count}"))
                .then_some(())
                .ok_or(info)
        });
        client
    })
}

#[test]
fn blocked_consumers_get_entries_and_errors_through_another_node() {
    let nodes = Nodes::start(2, "");
    let mut far = Client::connect(nodes.resp[1]);
    let next = |mut client: Client| client.receive().expect("a reply").text();
    far.expect("XGROUP CREATE jobs g $ MKSTREAM => +OK\nXGROUP CREATE jobs h $ => +OK");
    let [first, second, third, other] = block(&nodes, ["g a", "g b", "g c", "h a"]);
    far.expect("XINFO GROUPS jobs => [[name g consumers :3 pending :0 ...\nXADD jobs 1 f v => 1-0");
    assert_eq!([first, other].map(next), ["[[jobs [[1-0 [f v]]]]]"; 2]);
    far.expect(
        "MULTI => +OK\nXADD jobs 2 f v => +QUEUED\nXADD jobs 3 f v => +QUEUED\nEXEC => [2-0 3-0]",
    );
    assert_eq!(
        [second, third].map(next),
        ["[[jobs [[2-0 [f v]]]]]", "[[jobs [[3-0 [f v]]]]]"]
    );
    far.expect("XPENDING jobs g => [:3 1-0 3-0 [[a 1] [b 1] [c 1]]]");

    for (write, error) in [
        ("XGROUP DESTROY jobs g => :1", "-NOGROUP"),
        ("DEL jobs => :1", "-NOGROUP"),
        ("RENAME jobs moved => +OK", "-NOGROUP"),
        ("PEXPIRE jobs 100 => :1", "-NOGROUP"),
        ("SET jobs v => +OK", "-WRONGTYPE"),
    ] {
        far.inline("XGROUP CREATE jobs g $ MKSTREAM");
        let waiting = block(&nodes, ["g a", "g b"]);
        far.expect(write);
        for reply in waiting.map(next) {
            assert!(reply.starts_with(error), "{write}: {reply}");
        }
    }
}

#[test]
fn backlog_is_delivered_in_batches_and_its_pages_are_freed() {
    let count = if std::env::var_os("TORC_LONG").is_some() {
        200_000
    } else {
        11_000
    };
    let nodes = Nodes::start(1, "");
    run(&nodes, "bucket update atomic --quota 1GiB");
    let mut client = nodes.client();
    produce(&mut client, count, 1);
    for first in (0..count).step_by(10_000) {
        assert_eq!(read(&mut client, "a", ">").len(), 10_000.min(count - first));
    }
    client.expect(&format!(
        "XCLAIM jobs g b 0 0-5000 JUSTID => [0-5000]
        XPENDING jobs g => [:{count} 0-1 0-{count} [[a {}] [b 1]]]
        RENAME jobs moved => +OK
        XTRIM moved MAXLEN 0 => :{count}
        XREADGROUP GROUP g b STREAMS moved 0 => [[moved [[0-5000 *-1]]]]
        XGROUP CREATECONSUMER moved g {} => -LIMIT...",
        count - 1,
        "c".repeat(1_025)
    ));
    wait_used_bytes(&nodes.cluster.nodes[0], |it| it > 500_000.0);
    client.expect("XGROUP DESTROY moved g => :1");
    wait_used_bytes(&nodes.cluster.nodes[0], |it| it < 1_000.0);

    produce(&mut client, 12, 500_000);
    assert_eq!([(); 2].map(|()| read(&mut client, "a", ">").len()), [8, 4]);
}

#[test]
fn full_bucket_lets_consumers_drain_a_stream_but_not_grow_it_without_end() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    produce(&mut client, 200, 100);
    client.expect(&format!(
        "SET ballast {} => +OK\nXGROUP CREATE idle g 0 MKSTREAM => +OK",
        "v".repeat(2_000)
    ));
    run(&nodes, "bucket update atomic --quota 1KiB");
    wait::until("a refusal", READY_MAX, || {
        let reply = client.inline("RPUSH probe v").text();
        reply.starts_with("-OOM").then_some(()).ok_or(reply)
    });
    drain(&mut client, 200);
    client.expect("EVAL \"for i = 1, 10000 do redis.call('xgroup', 'createconsumer', KEYS[1], 'g', i) end\" 1 idle => -OOM...");
}

#[test]
fn groups_are_items_of_the_document() {
    let nodes = Nodes::start(1, "");
    let upload = |items: &Value, edits: Value| {
        let part = json!({
            "key": "jobs", "upload": "u", "offset": 0, "commit": true, "collection": {"type": "stream", "items": items},
            "if_match": edits.is_array().then(|| get(&nodes, "jobs").1), "edits": edits,
        });
        let request = Request::new("POST", "/kv/atomic/_upload").body(part.to_string());
        nodes.cluster.nodes[0]
            .ask(&request)
            .expect("a response")
            .status
    };
    // The consumer was seen in the future, so that no time has to be refreshed however slow the test is.
    let items = json!([
        ["2-0", "f", "v"],
        ["counters", "2", "1-0"],
        ["group", "g", "2-0", "2"],
        ["consumer", "g", "a", "4000000000000", "-1"],
        ["pending", "g", "2-0", "a", "4000000000000", "3"],
    ]);
    assert_eq!(upload(&items, Value::Null), 204);
    let (before, mut client) = (get(&nodes, "jobs"), nodes.client());
    assert_eq!(
        (&before.0["items"], &before.0["length"]),
        (&items, &json!(5))
    );
    client.expect(
        "XPENDING jobs g - + 9 a => [[2-0 a :0 :3]]
        XINFO CONSUMERS jobs g => [[name a pending :1 idle :0 inactive :-1]]
        XREADGROUP GROUP g a BLOCK 20 STREAMS jobs > => *-1
        XREADGROUP GROUP g a STREAMS jobs 2 => [[jobs []]]
        XAUTOCLAIM jobs g a 1 0 => [0-0 [] []]
        XACK jobs g 1 => :0",
    );
    for at in 1..4 {
        let mut partial = items.clone();
        partial.as_array_mut().expect("items").remove(at);
        assert_eq!(upload(&partial, Value::Null), 400, "{partial}");
        assert_eq!(
            upload(&json!([]), json!([{"at": at, "remove": 1, "insert": 0}])),
            400,
            "{at}"
        );
    }
    assert_eq!(get(&nodes, "jobs"), before, "nothing was written");

    let changed = json!([
        ["3-0", "f", "v"],
        ["counters", "3", "1-0"],
        ["group", "g", "2-0", "2"],
        ["consumer", "g", "b", "5", "5"],
        ["pending", "g", "2-0", "b", "5", "4"],
    ]);
    assert_eq!(
        upload(&changed, json!([{"at": 1, "remove": 4, "insert": 5}])),
        204
    );
    client.expect(
        "XPENDING jobs g => [:1 2-0 2-0 [[b 1]]]
        XPENDING jobs g - + 9 a => []
        XINFO GROUPS jobs => [[name g consumers :1 pending :1 last-delivered-id 2-0 entries-read :2 lag :1]]
        XREADGROUP GROUP g b STREAMS jobs 2 => [[jobs []]]",
    );
    let consumer = &get(&nodes, "jobs").0["items"][4];
    assert!(
        consumer[3] != "5" && consumer[4] == "5",
        "only its time of contact is refreshed: {consumer}"
    );
}
