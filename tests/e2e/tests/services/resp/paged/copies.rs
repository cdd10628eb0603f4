//! Backups, exports and mirrors stream collections, and copy only what has changed.

use torc_e2e::http::Request;
use torc_e2e::lacks;
use torc_e2e::services::nginx::Proxy;
use torc_e2e::workload::{Random, seed};

use super::{
    Client, Nodes, assert_list, element, export, fails, files, flip_bit, push, report, run,
};

const MIRROR: &str = "mirror -b atomic --to-bucket third --cursor-file cursor";

fn start(config: &str) -> Nodes {
    let nodes = Nodes::start(1, config);
    run(&nodes, "bucket update atomic --changes 64MiB");
    nodes.cluster.create_linearizable_bucket("third");
    nodes
}

/// Makes random changes to one collection of each type.
fn change(client: &mut Client, random: &mut Random, round: usize, count: usize) {
    let line = |step: usize| {
        let number = if round == 0 {
            step / 5
        } else {
            random.below(700)
        };
        let (name, value) = (element(number, 160), element(random.below(1 << 20), 160));
        match if round == 0 {
            step % 5
        } else {
            random.below(19)
        } {
            0 => format!("RPUSH list {name}"),
            1 => format!("HSET hash f{number} {value}"),
            2 => format!("SADD set {name}"),
            3 => format!("ZADD zset {} {name}", random.below(50)),
            4 => format!("XADD stream {round}-{step} f {value}"),
            5 => format!("LPUSH list {value}"),
            6 => format!("LPOP list {}", number % 20),
            7 => format!("LINSERT list BEFORE {name} {value}"),
            8 => format!("LREM list 1 {name}"),
            9 => format!("LSET list {} {value}", number / 2),
            10 => format!("HDEL hash f{number}"),
            11 => format!("SREM set {name}"),
            12 => format!("ZREM zset {name}"),
            13 => format!("XDEL stream 0-{}", 5 * number + 4),
            14 => format!(
                "XREADGROUP GROUP g c{} COUNT 9 STREAMS stream >",
                number % 3
            ),
            15 => format!("XACK stream g 0-{}", 5 * (number / 2) + 4),
            16 => format!("XAUTOCLAIM stream g c{} 0 0-{number} COUNT 3", number % 3),
            17 => format!("XGROUP DELCONSUMER stream g c{}", number % 3),
            _ => format!("EXPIREAT hash {}", 4_000_000_000 + number),
        }
    };
    for lines in (0..count).map(line).collect::<Vec<_>>().chunks(250) {
        for reply in client.try_pipeline(lines).expect("replies") {
            assert!(!reply.text().starts_with('-'), "{reply:?}");
        }
    }
}

#[test]
fn backups_and_mirrors_equal_their_collections_after_random_changes() {
    let nodes = start("collection_page_bytes = \"2KiB\"");
    let (mut client, mut random, mut states) = (nodes.client(), Random(seed()), Vec::new());
    for round in 0..11 {
        change(
            &mut client,
            &mut random,
            round,
            if round == 0 { 3_000 } else { 19 },
        );
        if round == 0 {
            client.expect("XGROUP CREATE stream g 0 => +OK\nXREADGROUP GROUP g first COUNT 350 STREAMS stream > => [[stream ...");
        }
        run(&nodes, "backup create dest -b atomic");
        run(&nodes, MIRROR);
        states.push(export(&nodes, "atomic"));
        assert!(
            export(&nodes, "third") == states[round],
            "TORC_SEED={}, round {round}",
            seed()
        );
    }
    run(&nodes, "backup prune dest --keep 6");
    for round in [5, 10] {
        let restore = format!("restore dest --backup {} --into second --yes", round + 1);
        run(&nodes, &format!("{restore} --overwrite"));
        assert!(
            export(&nodes, "second") == states[round],
            "TORC_SEED={}, round {round}",
            seed()
        );
        assert_eq!(
            report(&nodes, &format!("{restore} --only-missing"))["kept"],
            5
        );
    }
    let [source, restored, mirrored] = [0, 2, 3].map(|database| {
        client.expect(&format!("SELECT {database} => +OK"));
        client.inline("XINFO STREAM stream FULL COUNT 0")
    });
    assert!(
        source == restored && source == mirrored,
        "TORC_SEED={}",
        seed()
    );
}

#[test]
fn push_to_a_long_list_is_all_that_is_copied() {
    let nodes = start("");
    let mut client = nodes.client();
    push(&mut client, "list", 0..2_000);
    run(&nodes, "backup create dest -b atomic");
    run(&nodes, MIRROR);
    // A whole copy would number the elements anew, and so change every chunk of the target.
    let middle = || {
        let response = nodes.cluster.nodes[0].ask(&Request::get("/kv/third/list?chunks=true"));
        response.expect("a response").json()["chunks"][100]["digest"]
            .as_str()
            .expect("a digest")
            .to_owned()
    };
    let before = middle();
    for round in 0..3 {
        push(&mut client, "list", 2_000 + round..2_001 + round);
        client.inline("LPOP list");
        let added = report(&nodes, "backup create dest -b atomic")["new_bytes"].as_u64();
        assert!(added.is_some_and(|it| it < 50_000), "{added:?}");
        run(&nodes, MIRROR);
        assert_eq!(middle(), before);
    }
    assert_eq!(
        report(&nodes, "backup create dest -b atomic")["new_bytes"],
        0
    );
    // The target's own change makes the mirror copy everything.
    client.expect("SELECT 3 => +OK\nLSET list 500 other => +OK\nSELECT 0 => +OK");
    client.inline("LPOP list");
    run(&nodes, MIRROR);
    client.expect("SELECT 3 => +OK");
    assert_list(&mut client, "list", 4..2_003);
}

#[test]
fn export_and_import_stream_a_collection_through_files() {
    let nodes = start("");
    let mut client = nodes.client();
    // An export has the list in base64, and the hash as text.
    for number in 0..36 {
        let value = element(number, 256 << 10);
        client.call(&["RPUSH", "list", &value]);
        client.call(&["HSET", "hash", &format!("\"é{}", number % 18), &value]);
    }
    run(&nodes, "export -b atomic --file keys.jsonl");
    run(&nodes, "import keys.jsonl -b third");
    for read in ["LRANGE list 0 -1", "HGET hash '\"é7'", "HLEN hash"] {
        let replies = client
            .try_pipeline(&["SELECT 0", read, "SELECT 3", read])
            .expect("replies");
        assert!(replies[1] == replies[3], "{read}");
    }
}

#[test]
fn damaged_file_costs_only_its_own_keys() {
    let nodes = start("");
    let mut client = nodes.client();
    for key in ["a-list", "b-list"] {
        push(&mut client, key, 0..100);
        run(&nodes, "backup create dest -b atomic");
    }
    let all = files(&nodes.cluster.folder().join("dest/data"));
    flip_bit(
        all.iter()
            .find(|it| it.to_string_lossy().ends_with("c-0000001.zst"))
            .expect("chunks"),
    );
    run(&nodes, "restore dest --into third --prefix b --yes");
    fails(
        &nodes,
        "restore dest --into second --yes",
        "nothing was restored",
    );
    fails(
        &nodes,
        "restore dest --into second --skip-damaged --yes",
        "second/a-list",
    );
    assert!(export(&nodes, "second") == export(&nodes, "third"));
    let warnings = report(&nodes, "backup create dest -b atomic")["warnings"].to_string();
    assert!(warnings.contains("stored again"), "{warnings}");
    run(&nodes, "restore dest --into second --only-missing --yes");
    assert!(export(&nodes, "second") == export(&nodes, "atomic"));
}

#[test]
fn mirror_lowers_the_last_id_of_a_stream() {
    let nodes = start("");
    let mut client = nodes.client();
    for length in [140, 130] {
        client.inline("DEL stream");
        for number in 1..=length {
            client.expect(&format!(
                "XADD stream {number}-0 f {} => {number}-0",
                element(number, 1 << 10)
            ));
        }
        run(&nodes, MIRROR);
    }
    client.expect("SELECT 3 => +OK\nXADD stream 131-0 f v => 131-0\nXLEN stream => :131");
}

#[test]
fn names_that_nginx_refuses_are_copied_through_it() {
    if lacks(&["nginx"]) {
        return;
    }
    let nodes = start("");
    for key in ["\0%41?#", "../../../x", ".."] {
        push(&mut nodes.client(), key, 0..100);
    }
    let proxy = Proxy::start("nginx.conf", &nodes.cluster.addresses());
    for command in [
        "backup create dest -b atomic",
        "restore dest --into second --yes",
        MIRROR,
    ] {
        run(&nodes, &format!("{command} --node {}", proxy.address));
    }
    let expected = export(&nodes, "atomic");
    assert_eq!(expected.len(), 3);
    for bucket in ["second", "third"] {
        assert!(export(&nodes, &format!("{bucket} --node {}", proxy.address)) == expected);
    }
}
