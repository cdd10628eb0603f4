//! The guides that start their own nodes, run on loopback.

use std::fs;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::manual::{Page, Terminal};
use torc_e2e::{lacks, ports, wait};

/// A cluster with few partitions forms quickly.
const SERVE: &str = "torc serve --set partition_bits=5";

#[test]
fn the_guide_leads_to_a_secured_cluster() {
    let guide = Page::read("docs/guides/setup.md").section("On several machines");
    let [prepare, bootstrap, verify, ..] = guide.blocks("sh")[..] else {
        panic!("code blocks are missing: {guide:?}")
    };
    let config = guide.blocks("toml")[0];
    let addresses = [(); 3].map(|()| [7081, 8081, 9081].map(|port| (port, ports::free())));
    let localize = |text: &str, node: usize| {
        let mut text = text
            .replace("0.0.0.0", "node-1.example")
            .replace("/etc/torc/", "")
            .replace("/var/lib/torc/", "node-1-");
        for (port, address) in addresses[node] {
            text = text.replace(&format!("node-1.example:{port}"), &address.to_string());
        }
        text.replace("node-1", &format!("node-{}", node + 1))
    };

    let mut terminal = Terminal::open();
    terminal.run(prepare);
    let _nodes = [0, 1, 2].map(|node| {
        let file = format!("{node}.toml");
        fs::write(terminal.home().join(&file), localize(config, node)).expect("write");
        let start = if node == 0 {
            // The packaging test runs a node as the user `torc`.
            bootstrap
                .replace("sudo -u torc torc serve", SERVE)
                .replace("/etc/torc/torc.toml", &file)
        } else {
            let join = localize("--join node-1.example:7081", 0);
            format!("{SERVE} --config {file} {join}")
        };
        terminal.start(&file, &start)
    });
    for node in 0..3 {
        let health = localize(
            "torc health --ca pki/ca.pem --node node-1.example:8081",
            node,
        );
        wait::until("the node to be ready", READY_MAX, || {
            terminal.try_run(&health)
        });
    }
    terminal.run(&localize(verify, 0));
    let anonymous = "curl -i --cacert pki/ca.pem https://node-1.example:8081/ring # => 401";
    terminal.run(&localize(anonymous, 2));
}

#[test]
fn security_guide_leaves_no_context_and_no_node() {
    if lacks(&["curl"]) {
        return;
    }
    let guide = Page::read("docs/guides/security.md").section("A secured cluster");
    let mut script = guide.script().replace("torc serve", SERVE);
    for port in [7081, 7082, 7083, 8081, 8082, 8083, 9081, 9082, 9083] {
        script = script.replace(&format!(":{port}"), &format!(":{}", ports::free().port()));
    }
    let mut terminal = Terminal::open();
    terminal.run(&script);
    let contexts = terminal.run("torc context list --output json");
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&contexts).expect("JSON"),
        serde_json::json!({"current": null, "contexts": []})
    );
    assert_eq!(
        terminal.run("wait; env -u TORC_TEST_SEED | sed -n /^TORC_/p"),
        ""
    );
}
