//! The several-machines guide of `docs/SETUP.md`, run on loopback.

use std::fs;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::manual::{Page, Terminal};
use torc_e2e::{ports, wait};

#[test]
fn the_guide_leads_to_a_secured_cluster() {
    let guide = Page::read("docs/SETUP.md").section("On several machines");
    let [prepare, _bootstrap, verify, ..] = guide.blocks("sh")[..] else {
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
            "--bootstrap".to_owned()
        } else {
            localize("--join node-1.example:7081", 0)
        };
        terminal.start(&file, &format!("torc serve --config {file} {start}"))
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
