//! The Redis protocol through the Nginx configuration of Compose.

use std::fs;
use std::process::Command;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::redis::Client;
use torc_e2e::services::{Service, docker, program};
use torc_e2e::{lacks, ports, process, wait};

use super::Nodes;

/// Runs the container's start scripts and Nginx, with the cluster's directory in place of the container's paths.
pub(super) fn start(nodes: &Nodes, listen: &str) -> Service {
    let folder = nodes.cluster.folder();
    let http = ports::free().to_string();
    let here = folder.display();
    let replacements = [
        (" /tmp/", format!(" {here}/")),
        (" /etc/nginx/torc", format!(" {here}/torc")),
        (" /tls/", format!(" {here}/pki/")),
        (" /ca/", format!(" {here}/pki/")),
        ("/var/log/nginx/error.log", "stderr".to_owned()),
        ("/var/log/nginx/", format!("{here}/")),
        ("listen 8080", format!("listen {http}")),
        ("listen 9080", format!("listen {}", ports::free())),
        ("listen 6379", format!("listen {listen}")),
    ];
    fs::create_dir_all(folder.join("torc")).expect("a directory");
    for directory in ["", "plain", "tls"] {
        fs::create_dir_all(folder.join(directory)).expect("a directory");
        for entry in fs::read_dir(docker().join("nginx").join(directory)).expect("a directory") {
            let entry = entry.expect("an entry");
            if entry.path().is_file() {
                let mut text = fs::read_to_string(entry.path()).expect("a text file");
                for (from, to) in &replacements {
                    text = text.replace(from, to);
                }
                fs::write(folder.join(directory).join(entry.file_name()), text).expect("write");
            }
        }
    }
    let script = Command::new("sh").arg(folder.join("container.sh")).status();
    assert!(script.expect("run sh").success());
    // The first server is down.
    let addresses = [ports::free()].into_iter().chain(nodes.resp.clone());
    let servers = addresses.map(|it| format!("server {it} max_fails=1 fail_timeout=5s;"));
    let servers = servers.collect::<Vec<_>>().join("\n");
    for name in ["servers", "servers-again", "servers-resp", "servers-admin"] {
        fs::write(folder.join(format!("torc/{name}.conf")), &servers).expect("write");
    }
    let nginx = |config: &str| {
        let mut command = Command::new(program("nginx"));
        command
            .args(["-e", "stderr", "-g", "daemon off;", "-c"])
            .arg(folder.join(config));
        command
    };
    let checked = nginx("nginx-hash.conf").arg("-t").status();
    assert!(checked.expect("run nginx").success());
    Service::start("nginx", folder, &nginx("nginx.conf"))
}

#[test]
fn stream_proxy_skips_dead_nodes_and_serves_tls() {
    if lacks(&["nginx", "redis-cli"]) {
        return;
    }
    let (mut nodes, address) = (Nodes::start(1, ""), ports::free());
    let mut proxy = start(&nodes, &address.to_string());
    for count in 1..=3 {
        let mut client = wait::until("Nginx", READY_MAX, || Client::try_connect(address));
        client.expect(&format!("INCR n => :{count}"));
    }
    proxy.kill();

    let (folder, pki) = (
        nodes.cluster.folder().to_owned(),
        nodes.cluster.pki().to_owned(),
    );
    let mut issue = process::torc(&folder);
    issue.args([
        "pki",
        "issue",
        "nginx",
        "--dns",
        "torc-nodes",
        "--ip",
        "127.0.0.1",
        "--pki",
    ]);
    assert!(issue.arg(&pki).status().expect("run torc").success());
    let file = |name: &str| pki.join(name).display().to_string();
    let node = &mut nodes.cluster.nodes[0];
    node.stop();
    let flags = [
        "--tls-cert".to_owned(),
        file("nginx.pem"),
        "--tls-key".to_owned(),
        file("nginx.key"),
    ];
    node.options.arguments.extend(flags);
    node.launch(&torc_e2e::cluster::Formation::Known);
    let address = ports::free();
    let _proxy = start(&nodes, &address.to_string());
    wait::slowly_until("a read over TLS", READY_MAX, || {
        let mut get = Command::new("redis-cli");
        get.args([
            "--tls",
            "--cacert",
            &file("ca.pem"),
            "-p",
            &address.port().to_string(),
            "GET",
            "n",
        ]);
        let output = get.output().expect("run redis-cli");
        (output.stdout == b"3\n")
            .then_some(())
            .ok_or(format!("{output:?}"))
    });
}
