//! `docs/tutorial/quickstart.md`, with free ports in place of the default ones.

use std::fs;

use torc_e2e::manual::{Page, Terminal};
use torc_e2e::{lacks, ports};

#[test]
fn one_default_node_serves_all_clients_and_grows_to_three() {
    if lacks(&["curl", "redis-cli"]) {
        return;
    }
    let mut page = Page::read("docs/tutorial/quickstart.md");
    let mut terminal = Terminal::open();
    terminal.run("ln -s $CHECKOUT/client .");
    // The page leaves the first node's addresses to the defaults, which these variables replace.
    for (first_port, variables) in [
        (6379, &[][..]),
        (7081, &["TORC_PEER"][..]),
        (8081, &["TORC_HTTP", "TORC_NODE_URL"][..]),
        (9081, &["TORC_ADMIN", "TORC_ADMIN_URL"][..]),
    ] {
        let addresses = [(); 3].map(|()| ports::free().to_string());
        for (port, address) in (first_port..).zip(&addresses) {
            page.text = page.text.replace(&format!("127.0.0.1:{port}"), address);
        }
        for variable in variables {
            terminal.run(&format!("export {variable}={}", addresses[0]));
        }
    }
    for (language, code) in page.code() {
        match language {
            "sh" => drop(terminal.run(code)),
            "python" => fs::write(terminal.home().join("hello.py"), code).expect("write"),
            _ => panic!("unexpected block: {code}"),
        }
    }
    terminal.interrupt();
}
