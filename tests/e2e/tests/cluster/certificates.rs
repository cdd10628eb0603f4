//! Peer certificates and CAs are renewed while nodes run, and their expiry is reported.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, Issuer, KeyPair, SanType};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::process::torc;
use torc_e2e::wait;

use super::disasters::small_cluster;

fn read(pki: &Path, file: &str) -> String {
    fs::read_to_string(pki.join(file)).expect(file)
}

fn issue(pki: &Path, name: &str) {
    let output = torc(pki)
        .args(["pki", "issue", name, "--pki"])
        .arg(pki)
        .output()
        .expect("runs");
    assert!(output.status.success(), "{output:?}");
}

/// Applies `change` to the certificate files and waits until every node has reloaded them.
fn reload(nodes: &[Node], change: impl FnOnce()) {
    let offsets: Vec<usize> = nodes.iter().map(|node| node.log().len()).collect();
    change();
    for (node, offset) in nodes.iter().zip(offsets) {
        wait::until("a reload", READY_MAX, || {
            let log = node.log_since(offset);
            if log.contains("reloaded peer certificates") {
                Ok(())
            } else {
                Err(log)
            }
        });
    }
}

#[test]
fn the_ca_is_replaced_without_a_restart() {
    let mut cluster = small_cluster(2);
    let next = Cluster::empty(Options::default());
    let pki = cluster.pki();
    let new_ca = read(next.pki(), "ca.pem");
    reload(&cluster.nodes, || {
        fs::write(pki.join("ca.pem"), new_ca.clone() + &read(pki, "ca.pem")).unwrap();
    });
    fs::copy(next.pki().join("ca.key"), pki.join("ca.key")).unwrap();
    reload(&cluster.nodes, || {
        for node in &cluster.nodes {
            issue(pki, &node.name);
        }
    });
    reload(&cluster.nodes, || {
        fs::write(pki.join("ca.pem"), new_ca).unwrap();
    });

    // The joiner knows only the new CA. It dials the members, and they dial it back.
    cluster.use_pki_of(&next);
    let join = Formation::Join(vec![cluster.nodes[0].peer]);
    cluster.add().start(&join);
    cluster.wait_members(3);
    cluster.nodes[0].put("/kv/default/key?w=all", "value");
}

/// Follows "A node's key has leaked" in `CLOUD/security.md`.
#[test]
fn replacing_the_ca_locks_out_a_leaked_key() {
    let mut cluster = small_cluster(2);
    let pki = cluster.pki().to_owned();
    let join = Formation::Join(vec![cluster.nodes[0].peer]);
    cluster.nodes[0].put("/kv/default/key?w=all", "value");
    // The third node has its own files, and keeps them: they are the leaked ones.
    let (leaked, next) = (
        Cluster::empty(Options::default()),
        Cluster::empty(Options::default()),
    );
    let install = |from: &Path, to: &Path, name: &str| {
        issue(from, name);
        for file in [format!("{name}.key"), format!("{name}.pem")] {
            fs::copy(from.join(&file), to.join(&file)).unwrap();
        }
    };
    install(&pki, leaked.pki(), "node-3");
    let (old_ca, new_ca) = (read(&pki, "ca.pem"), read(next.pki(), "ca.pem"));
    // It may even know the new CA's certificate, which is public.
    fs::write(leaked.pki().join("ca.pem"), old_ca.clone() + &new_ca).unwrap();
    for dir in [&pki, leaked.pki()] {
        fs::remove_file(dir.join("ca.key")).unwrap();
    }
    cluster.use_pki_of(&leaked);
    cluster.add().start(&join);
    cluster.wait_members(3);

    let trusted = &cluster.nodes[..2];
    reload(trusted, || {
        fs::write(pki.join("ca.pem"), new_ca.clone() + &old_ca).unwrap();
    });
    reload(trusted, || {
        for node in trusted {
            install(next.pki(), &pki, &node.name);
        }
    });
    reload(trusted, || fs::write(pki.join("ca.pem"), &new_ca).unwrap());

    // Its process still runs, but has lost its connections.
    for node in trusted {
        node.wait_metric("torc_nodes_live", &[], |live| (1.5..2.5).contains(&live));
    }
    trusted[0].wait_command("ring remove node-3 --force --yes", "done");
    cluster.nodes[2].kill();
    cluster.wait_members(2);

    // The key cannot join again as a new node either.
    fs::remove_dir_all(&cluster.nodes[2].data).unwrap();
    cluster.nodes[2].assert_exits(&join, "refused this node: the certificate is not accepted");
    assert_eq!(cluster.nodes[0].members().unwrap().len(), 2);
    assert_eq!(
        cluster.nodes[1].get("/kv/default/key?r=all"),
        Some("value".into())
    );
}

#[test]
fn expiring_expired_and_invalid_certificates_are_reported_until_renewed() {
    let cluster = small_cluster(3);
    let (pki, observer, node) = (cluster.pki(), &cluster.nodes[0], &cluster.nodes[1]);
    let expire_in = |seconds| {
        let key = |file| KeyPair::from_pem(&read(pki, file)).unwrap();
        let ca = Issuer::from_ca_cert_pem(&read(pki, "ca.pem"), key("ca.key")).unwrap();
        let mut params = CertificateParams::new(["peer.torc".to_owned()]).unwrap();
        params
            .subject_alt_names
            .push(SanType::URI("torc://node/node-2".try_into().unwrap()));
        params.not_after = (SystemTime::now() + Duration::from_secs(seconds)).into();
        fs::write(
            pki.join("node-2.pem"),
            params.signed_by(&key("node-2.key"), &ca).unwrap().pem(),
        )
        .unwrap();
    };
    expire_in(86_400);
    observer.wait_command(
        "status --until healthy",
        "Note: The peer certificate of node-2 expires",
    );
    fs::write(pki.join("node-2.pem"), "truncated").unwrap();
    observer.wait_command("status", "node-2 keeps its previous peer certificates");
    node.put("/kv/default/key?w=all", "value");

    expire_in(6);
    let status = observer.wait_command("status", "certificate of node-2 expired");
    assert!(
        status.starts_with("degraded") && status.contains("torc pki issue node-2"),
        "{status}"
    );
    let health = node.ask(&Request::get("/health")).unwrap().json();
    assert_eq!(health["status"], "degraded");
    assert_eq!(health["findings"][0]["kind"], "certificate-expired");

    issue(pki, "node-2");
    observer.assert_command("status --until healthy", 0, "healthy");
    node.wait_metric("torc_certificate_seconds_left", &[], |left| left > 1e7);
}

#[test]
fn an_expiring_expired_or_invalid_https_certificate_is_reported_until_renewed() {
    let mut cluster = small_cluster(2);
    let [cert_file, key_file] = ["https.pem", "https.key"].map(|name| cluster.folder().join(name));
    let key = KeyPair::generate().unwrap();
    fs::write(&key_file, key.serialize_pem()).unwrap();
    let expire_in = |seconds| {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_after = (SystemTime::now() + Duration::from_secs(seconds)).into();
        fs::write(&cert_file, params.self_signed(&key).unwrap().pem()).unwrap();
    };
    expire_in(86_400);
    let join = Formation::Join(vec![cluster.nodes[0].peer]);
    let node = cluster.add();
    node.options.arguments.extend([
        format!("--tls-cert={}", cert_file.display()),
        format!("--tls-key={}", key_file.display()),
    ]);
    node.launch(&join);
    let metrics_url = format!("https://{}/metrics", node.admin);
    let metrics = || {
        let output = Command::new("curl")
            .args(["-sk", "--noproxy", "*", &metrics_url])
            .output();
        String::from_utf8(output.expect("run curl").stdout).unwrap()
    };
    let observer = &cluster.nodes[0];
    observer.wait_command(
        "status --until healthy",
        "Note: The HTTPS certificate of node-3 expires",
    );
    assert!(metrics().contains("\ntorc_https_certificate_seconds_left 8"));

    fs::write(&cert_file, "truncated").unwrap();
    observer.wait_command("status", "node-3 keeps its previous HTTPS certificate");

    expire_in(6);
    let status = observer.wait_command("status", "HTTPS certificate of node-3 expired");
    assert!(
        status.starts_with("degraded") && !status.contains("keeps its previous"),
        "{status}"
    );
    assert!(metrics().contains(r#"torc_finding{kind="certificate-expired"} 1"#));

    expire_in(90 * 86_400);
    observer.assert_command("status --until healthy", 0, "healthy");
    let status = observer.assert_command("status", 0, "healthy");
    assert!(!status.contains("certificate"), "{status}");
}
