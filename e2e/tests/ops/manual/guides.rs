//! The README's tour and the guides, run against `torc demo`. Pages share a demo to save its startup time.

use torc_e2e::cluster::READY_MAX;
use torc_e2e::manual::{Page, Terminal};
use torc_e2e::{lacks, wait};

/// Runs the `sh` blocks of these pages in order. The demo skips ports in use from `base_port` on, which must
/// lie outside the range of `torc_e2e::ports` and differ between tests.
fn follow(base_port: u16, pages: &[Page]) {
    if lacks(&["curl"]) {
        return;
    }
    let mut terminal = Terminal::open();
    let _demo = terminal.start("demo", &format!("torc demo --base-port {base_port}"));
    // The demo serves this request only once the cluster and its buckets are ready.
    let listing = wait::until("the demo to be ready", 3 * READY_MAX, || {
        terminal.try_run("torc demo ls --output json")
    });
    let listing: serde_json::Value = serde_json::from_str(&listing).expect("JSON");
    let address = |node: usize, listener| {
        let address = listing["nodes"][node][listener].as_str();
        address.expect("an address")
    };
    terminal.run(&format!(
        "export TORC_NODE_URL={} TORC_ADMIN_URL={}",
        address(0, "http"),
        address(0, "admin")
    ));

    for page in pages {
        let mut script = page.blocks("sh").concat();
        assert!(!script.is_empty(), "no commands in {}", page.path.display());
        for node in 0..3 {
            for (port, listener) in [(8081 + node, "http"), (9081 + node, "admin")] {
                script = script.replace(&format!("127.0.0.1:{port}"), address(node, listener));
            }
        }
        eprintln!("== {}", page.path.display());
        terminal.run(&script);
    }
}

fn guide(name: &str) -> Page {
    Page::read(format!("docs/{name}.md"))
}

mod heavy {
    use super::{Page, follow, guide};

    #[test]
    fn the_tour_and_the_client_guides_work_as_written() {
        let tour = Page::read("README.md").section("Tour");
        let pages = [
            tour,
            guide("http-api"),
            guide("scans"),
            guide("siblings"),
            guide("conflict-modes"),
            guide("locks"),
        ];
        follow(22_781, &pages);
    }

    #[test]
    fn the_operator_guides_work_as_written() {
        // Disaster recovery comes last, because it leaves one node.
        let pages = [
            "production",
            "backup",
            "upgrading",
            "ring",
            "disaster-recovery",
        ];
        follow(22_881, &pages.map(guide));
    }
}
