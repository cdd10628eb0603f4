//! The several-machines guide of `docs/SETUP.md`, run on loopback.

use std::fs;

use torc_e2e::services::Service;
use torc_e2e::{binary, ports};

use super::compose::stack::succeed;
use super::shell::{fail, root, sh};

#[test]
fn the_guide_leads_to_a_secured_cluster() {
    let page = fs::read_to_string(root().join("docs/SETUP.md")).expect("the guide");
    let (_, section) = page
        .split_once("## On several machines")
        .expect("the section");
    let blocks: Vec<_> = section
        .split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| Some(block.split_once('\n')?.1))
        .collect();
    let [prepare, config, _bootstrap, verify, ..] = blocks[..] else {
        panic!("code blocks are missing: {blocks:?}")
    };
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    std::os::unix::fs::symlink(binary::torc(), directory.join("torc")).expect("link");
    let run = |script: &str| {
        sh(
            directory,
            &format!(
                "unset $(env | grep -o '^TORC_[A-Z_]*') ROOT; HOME=$PWD PATH=$PWD:$PATH; {script}"
            ),
        )
    };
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

    succeed(&mut run(prepare));
    let _nodes = [0, 1, 2].map(|node| {
        fs::write(
            directory.join(format!("{node}.toml")),
            localize(config, node),
        )
        .expect("write");
        let start = if node == 0 {
            "--bootstrap".to_owned()
        } else {
            localize("--join node-1.example:7081", 0)
        };
        Service::start(
            &node.to_string(),
            directory,
            &run(&format!("exec torc serve --config {node}.toml {start}")),
        )
    });
    for node in 0..3 {
        let health = localize(
            "TORC_CA=pki/ca.pem torc health --node node-1.example:8081",
            node,
        );
        torc_e2e::wait::until("the node to be ready", torc_e2e::cluster::READY_MAX, || {
            let output = run(&health).output().expect("run torc");
            output
                .status
                .success()
                .then_some(())
                .ok_or(format!("{output:?}"))
        });
    }
    succeed(&mut run(&localize(verify, 0)));
    let anonymous =
        "curl -fsS -m 30 --noproxy '*' --cacert pki/ca.pem https://node-1.example:8081/ring";
    assert!(fail(&mut run(&localize(anonymous, 2))).contains("401"));
}
