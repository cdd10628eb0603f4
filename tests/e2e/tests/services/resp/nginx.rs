//! The Redis protocol through the Nginx configuration of Compose.

use std::fs;
use std::process::Command;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::services::{Service, docker, program};
use torc_e2e::{lacks, ports, process, wait};

use super::Nodes;
use super::client::Client;

/// Runs the container's start scripts and Nginx, with the cluster's directory in place of the container's paths.
fn start(nodes: &Nodes, listen: &str) -> Service {
    let folder = nodes.cluster.folder();
    let http = ports::free().to_string();
    for entry in fs::read_dir(docker().join("nginx")).expect("a directory") {
        let entry = entry.expect("an entry");
        let mut text = fs::read_to_string(entry.path()).expect("a text file");
        for (from, to) in [
            ("/tmp/", ""),
            ("/etc/nginx/", ""),
            ("/tls/", "tls/"),
            ("/ca/", "pki/"),
        ] {
            text = text.replace(&format!(" {from}"), &format!(" @/{to}"));
            text = text.replace(&format!(">{from}"), &format!(">@/{to}"));
        }
        let text = text.replace("@/", &format!("{}/", folder.display()));
        let text = text.replace("listen 8080", &format!("listen {http}"));
        let text = text.replace("listen 9080", &format!("listen {}", ports::free()));
        let text = text.replace("listen 6379", &format!("listen {listen}"));
        fs::write(folder.join(entry.file_name()), text).expect("write");
    }
    let script = Command::new("sh").arg(folder.join("resp.sh")).status();
    assert!(script.expect("run sh").success());
    // The first server is down.
    let servers = format!("server {}; server {};", ports::free(), nodes.resp[0]);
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
    std::os::unix::fs::symlink(&pki, folder.join("tls")).expect("a link");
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
