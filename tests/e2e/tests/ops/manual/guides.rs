//! The `sh` blocks of all pages, run against `torc demo`. Pages share a demo to save its startup time.

use std::path::Path;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::manual::{Page, Terminal, UNTIL_INTERRUPTED};
use torc_e2e::{binary, lacks, ports, wait};

use super::coverage::pages;

pub(crate) const TOUR: &str = "docs/tutorial/tour.md";
pub(crate) const TUTORIAL: &str = "docs/tutorial/first-cluster.md";

/// The README comes last, because the other pages expect a ring that has not changed.
const CLIENT_GUIDES: &[&str] = &[
    TOUR,
    "docs/guides/http-api.md",
    "docs/guides/tracing.md",
    "docs/guides/scans.md",
    "docs/guides/siblings.md",
    "docs/guides/conflict-modes.md",
    "docs/guides/locks.md",
    "docs/guides/transactions.md",
    "docs/guides/snapshots.md",
    "docs/guides/changes.md",
    "docs/guides/redis.md",
    "docs/guides/collections.md",
    "docs/guides/recipes.md",
    "docs/guides/import.md",
    "README.md",
];

/// Disaster recovery comes last, because it leaves one node.
const OPERATOR_GUIDES: &[&str] = &[
    "docs/guides/production.md",
    "docs/guides/monitoring.md",
    "docs/guides/backup.md",
    "docs/guides/disk-and-memory.md",
    "docs/guides/overload.md",
    "docs/guides/upgrading.md",
    "docs/guides/ring.md",
    "docs/guides/disaster-recovery.md",
];

/// Returns the line of a script that starts a demo.
fn own_demo(script: &str) -> Option<&str> {
    let mut lines = script.lines();
    lines.find(|line| line.starts_with("torc demo ") && line.contains(UNTIL_INTERRUPTED))
}

/// Runs these pages in order. The demo skips ports in use from `base_port` on, which must lie outside the range of
/// `torc_e2e::ports` and differ between tests.
fn follow(base_port: u16, pages: &[Page]) {
    follow_with(&binary::demo(), base_port, pages);
}

/// Runs the tutorial and the tour with another copy of `torc`. `manual` is the directory that holds their `README.md`.
pub(crate) fn tutorials(torc: &Path, manual: &Path, base_port: u16) {
    for page in [TUTORIAL, TOUR] {
        follow_with(torc, base_port, &[Page::read(manual.join(page))]);
    }
}

fn follow_with(torc: &Path, base_port: u16, pages: &[Page]) {
    if pages.is_empty() || lacks(&["curl", "redis-cli", "redis-server"]) {
        return;
    }
    let first = pages[0].guide_script();
    let demo = own_demo(&first).and_then(|line| line.split(" #").next());
    let demo = demo.unwrap_or("torc demo");
    let mut terminal = Terminal::with_binary(torc);
    let _demo = terminal.start("demo", &format!("{demo} --base-port {base_port}"));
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
        let mut script = page.guide_script().replace("localhost:", "127.0.0.1:");
        if let Some(line) = own_demo(&script) {
            assert_eq!(pages.len(), 1, "{} needs its own demo", page.path.display());
            script = script.replacen(line, "", 1);
        }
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
        terminal.run(&format!("export SPARE_PORT={}", ports::free().port()));
        terminal.run(&script);
        terminal.interrupt();
    }
}

/// Returns the pages with commands that neither list has, or only the page in `MANUAL_PAGE`.
fn other_guides() -> Vec<Page> {
    if let Some(name) = std::env::var_os("MANUAL_PAGE") {
        return vec![Page::read(name)];
    }
    let mut pages = pages();
    for name in CLIENT_GUIDES.iter().chain(OPERATOR_GUIDES) {
        pages.remove(*name).expect(name);
    }
    let pages = pages.into_values();
    pages
        .filter(|page| !page.guide_script().is_empty())
        .collect()
}

mod heavy {
    use super::{CLIENT_GUIDES, OPERATOR_GUIDES, Page, follow, other_guides, own_demo};

    #[test]
    fn the_tour_and_the_client_guides_work_as_written() {
        let pages: Vec<_> = CLIENT_GUIDES.iter().map(Page::read).collect();
        follow(22_781, &pages);
    }

    #[test]
    fn the_operator_guides_work_as_written() {
        let pages: Vec<_> = OPERATOR_GUIDES.iter().map(Page::read).collect();
        follow(22_881, &pages);
    }

    #[test]
    fn the_other_guides_work_as_written() {
        let (alone, shared): (Vec<_>, Vec<_>) = other_guides()
            .into_iter()
            .partition(|page| own_demo(&page.guide_script()).is_some());
        follow(25_481, &shared);
        for page in alone {
            follow(25_481, &[page]);
        }
    }
}
