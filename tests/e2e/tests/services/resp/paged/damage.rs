//! A collection that has lost pages is named, and affects no other key.

use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Request;
use torc_e2e::wait;

use super::{Nodes, export, fails, push, report, run};

#[test]
fn damage_stays_with_its_key_until_a_restore_replaces_it() {
    let mut nodes = Nodes::start(3, "");
    run(
        &nodes,
        "bucket create second --conflict linearizable -n 1 --changes 64MiB",
    );
    nodes.cluster.create_linearizable_bucket("third");
    let mut client = nodes.client();
    client.expect("SELECT 2 => +OK");
    for number in 0..16 {
        push(
            &mut client,
            &format!("list-{number}"),
            0..40 + number % 2 * 60,
        );
        client.expect(&format!("SET plain-{number} v => +OK"));
    }
    let before = export(&nodes, "second");
    run(&nodes, "backup create before -b second");
    nodes.cluster.nodes[2].kill();
    let node = &nodes.cluster.nodes[0];
    wait::until("the node to count as dead", READY_MAX, || {
        let (code, text) = node.operate("ring remove node-3 --force --yes");
        assert!(code == Some(0) || text.contains("still alive"), "{text}");
        (code == Some(0)).then_some(()).ok_or(text)
    });

    // No client has read a damaged key yet.
    let status = node.wait_command("status", "damaged collection");
    let key = status
        .split("Keys: `")
        .nth(1)
        .and_then(|it| it.split('`').next())
        .expect("a key");
    client.expect(&format!(
        "LRANGE {key} 0 -1 => -DAMAGED the collection `{key}` is damaged..."
    ));
    let response = node
        .ask(&Request::get(&format!("/kv/second/{key}")))
        .expect("a response");
    assert!(response.status == 500 && response.text().contains("collection-damaged"));

    client.expect("SET later v => +OK");
    fails(&nodes, "export -b second --file rest.jsonl", key);
    fails(
        &nodes,
        "backup create after -b second",
        "damaged collection",
    );
    fails(
        &nodes,
        "restore after --into copy --yes",
        "damaged collection",
    );
    let mirror = "mirror -b second --to-bucket third --cursor-file cursor";
    fails(&nodes, mirror, key);
    let rest = std::fs::read_to_string(nodes.cluster.folder().join("rest.jsonl")).expect("read");
    let mut rest = rest.lines().collect::<Vec<_>>();
    rest.sort_unstable();
    assert!(
        rest[0].contains("later")
            && export(&nodes, "copy") == rest
            && export(&nodes, "third") == rest
    );

    client.expect("DEL later => :1");
    assert!(report(&nodes, "restore before --only-missing --yes")["repaired"].as_u64() > Some(0));
    run(&nodes, mirror);
    assert!(export(&nodes, "second") == before && export(&nodes, "third") == before);
    run(&nodes, "backup create after -b second");
    wait::until("no damage in the status", READY_MAX, || {
        let status = node.operate("status").1;
        (!status.contains("damaged")).then_some(()).ok_or(status)
    });
}
