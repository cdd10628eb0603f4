//! The README's tour and the guides, run against `torc demo`. Pages share a demo to save its startup time.

use torc_e2e::cluster::READY_MAX;
use torc_e2e::manual::{Page, Terminal};
use torc_e2e::{lacks, wait};

pub(super) const CLIENT_GUIDES: &[&str] = &[
    "docs/http-api.md",
    "docs/scans.md",
    "docs/siblings.md",
    "docs/conflict-modes.md",
    "docs/locks.md",
    "docs/transactions.md",
    "docs/snapshots.md",
    "docs/changes.md",
    "docs/redis.md",
    "docs/collections.md",
    "docs/recipes.md",
    "docs/import.md",
];

/// Disaster recovery comes last, because it leaves one node.
pub(super) const OPERATOR_GUIDES: &[&str] = &[
    "docs/production.md",
    "docs/monitoring.md",
    "docs/backup.md",
    "docs/disk-and-memory.md",
    "docs/overload.md",
    "docs/upgrading.md",
    "docs/ring.md",
    "docs/disaster-recovery.md",
];

/// Runs the `sh` blocks of these pages in order. The demo skips ports in use from `base_port` on, which must
/// lie outside the range of `torc_e2e::ports` and differ between tests.
fn follow(base_port: u16, flags: &str, pages: &[Page]) {
    if lacks(&["curl", "redis-cli"]) {
        return;
    }
    let mut terminal = Terminal::open();
    let _demo = terminal.start(
        "demo",
        &format!("torc demo --base-port {base_port} {flags}"),
    );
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
        let mut script = page.script().replace("localhost:", "127.0.0.1:");
        assert!(!script.is_empty(), "no commands in {}", page.path.display());
        for node in 0..listing["nodes"].as_array().map_or(0, Vec::len) {
            for (port, listener) in [
                (8081 + node, "http"),
                (9081 + node, "admin"),
                (6379 + node, "resp"),
            ] {
                script = script.replace(&format!("127.0.0.1:{port}"), address(node, listener));
            }
        }
        eprintln!("== {}", page.path.display());
        terminal.run(&script);
    }
}

mod heavy {
    use super::{CLIENT_GUIDES, OPERATOR_GUIDES, Page, follow};

    #[test]
    fn the_tour_and_the_client_guides_work_as_written() {
        let mut pages = vec![Page::read("README.md").section("Tour")];
        pages.extend(CLIENT_GUIDES.iter().map(Page::read));
        follow(22_781, "", &pages);
    }

    #[test]
    fn the_operator_guides_work_as_written() {
        let pages: Vec<_> = OPERATOR_GUIDES.iter().map(Page::read).collect();
        follow(22_881, "", &pages);
    }

    #[test]
    fn the_regions_guide_works_as_written() {
        let flags = "--regions eu,us --rtt 10ms --durability os";
        follow(25_481, flags, &[Page::read("docs/regions.md")]);
    }
}
