//! The hash ring, during a join and an outage.

use serde_json::{Value, json};
use torc_e2e::browser::Browser;
use torc_e2e::cluster::{Cluster, Formation, Node};
use torc_e2e::http::Request;

use super::{admin_request, assert_clean, assert_fits, open, start, texts};

/// Types a key, and checks its position and replicas against `/ring/owners`, which it returns.
#[track_caller]
pub(super) fn locate(browser: &mut Browser, node: &Node, bucket: &str, key: &str) -> Value {
    let request = Request::get(&format!("/ring/owners?bucket={bucket}&key={key}"));
    let expected = node.ask_admin(&request).expect("a response").json();
    let token = expected["token"].as_str().expect("a token");
    browser.choose("#ownership-bucket", bucket);
    browser.fill("#ring-key", key);
    let position = format!("{token}, in partition {}.", expected["partition"]);
    browser.shows("#ring-selection", &position);
    for (role, field) in [("replica", "owners"), ("fallback", "stand_ins")] {
        let nodes = expected[field].as_array().expect("nodes");
        let names: Value = nodes.iter().map(|it| it["name"].clone()).collect();
        assert_eq!(texts(browser, &format!(".preference .{role} .name")), names);
    }
    let angle = browser.eval("document.querySelector('.pin').transform.baseVal[0].angle");
    let turns = f64::from(u16::from_str_radix(&token[..4], 16).expect("hexadecimal")) / 65536.0;
    assert!((angle.as_f64().expect("degrees") - 360.0 * turns).abs() < 0.01);
    expected
}

#[test]
fn ring_follows_a_join_and_an_outage() {
    if Browser::is_missing() {
        return;
    }
    let (mut cluster, mut browser) = start(3);
    let (browser, admin) = (&mut browser, cluster.nodes[0].admin);
    let settings = json!({"ordered": true, "colocate": 1, "sloppy": true});
    assert!(admin_request(&cluster.nodes[0], "", "PUT", "/buckets/carts", &settings).status < 300);
    open(browser, admin, "page=ring&key=%3Cb%3Ek");
    browser.shows("#ring-selection", "<b>k hashes to");
    browser.fill("#ring-key", &"k".repeat(1025));
    browser.shows("#ring-selection .bad", "1024");
    browser.activate("[data-partition='0']");
    browser.shows("#ring-selection", "Partition 0");

    join_is_shown(browser, &mut cluster);
    outage_is_shown(browser, &mut cluster);

    cluster.nodes[0].pause();
    let is_marked = "document.querySelector('#ring-stale').checkVisibility()";
    browser.until("the ring to be marked as outdated", is_marked);
    assert_clean(browser, admin);
}

fn join_is_shown(browser: &mut Browser, cluster: &mut Cluster) {
    for number in 0..64 {
        cluster.nodes[0].put(&format!("/kv/default/{number}"), vec![7; 32 << 10]);
    }
    let formation = Formation::Join(vec![cluster.nodes[0].peer]);
    let joiner = cluster.add();
    let throttle = ["--set", "transfer_rate=16KiB"].map(String::from);
    joiner.options.arguments.extend(throttle);
    joiner.launch(&formation);
    browser.shows("#ring-notices", "are moving");
    browser.shows("#ring-nodes tbody tr:last-child", "% copied");
    let flows = texts(browser, ".ring .flow").to_string();
    assert_eq!(flows.matches("node-4 takes over").count(), 3, "{flows}");
    assert_fits(browser, "ring-join");

    joiner.kill();
    joiner.options.arguments = super::options().arguments;
    joiner.launch(&formation);
    cluster.wait_members(4);
    let is_settled = "!document.querySelector('.ring :is(.moving, .flow, .sign)')";
    browser.until("the join to end", is_settled);
}

fn outage_is_shown(browser: &mut Browser, cluster: &mut Cluster) {
    let owners = locate(browser, &cluster.nodes[0], "carts", "ann/1");
    browser.shows("#ring-selection", "begin with ann/ are colocated");
    let position = |owner: &Value| cluster.nodes.iter().position(|it| owner["name"] == it.name);
    let fallback = position(&owners["stand_ins"][0]).expect("a fallback replica");
    let replicas = owners["owners"].as_array().expect("replicas").iter();
    let dead = replicas.filter_map(position).max().expect("a replica");
    cluster.nodes[dead].kill();
    let note = format!("takes sloppy writes for {}", cluster.nodes[dead].name);
    browser.shows(".preference .fallback", &note);
    browser.shows("#ring-notices", "all still have a majority");

    cluster.nodes[0].put("/kv/carts/ann/1?w=all", "v");
    let has_hint = "document.querySelector('.ring .member.dead').textContent.includes('1 hint')";
    browser.until("the hint", has_hint);
    let seen = cluster.nodes[fallback].ask_admin(&Request::get("/cluster"));
    let seen = seen.expect("a response").json();
    let mut targets = seen["nodes"].as_array().expect("nodes").iter();
    assert!(targets.any(|it| it["hints_waiting"] == 1), "{seen}");
    assert_fits(browser, "ring-outage");
}
