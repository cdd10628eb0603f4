//! The unchanged files on a host: installed by the commands in docs/guides/setup.md, and started as Debian's service
//! does.

use std::fs;
use std::process::Command;

use tempfile::TempDir;
use torc_e2e::manual::{Page, root};
use torc_e2e::services::program;
use torc_e2e::{binary, lacks, netns, skip};

/// Runs in its own mount, network and PID namespaces, so it can use the real paths and ports. `$1` is `plain` or `tls`.
const HOST: &str = r#"
set -eu -o pipefail
ip link set lo up
cp -r /etc/nginx etc
mount --bind etc /etc/nginx
for directory in /run /var/log/nginx /var/lib/nginx; do mount -t tmpfs tmpfs $directory; done
echo '127.0.0.1 localhost node-1.example node-2.example node-3.example' >hosts
mount --bind hosts /etc/hosts
sudo() { "$@"; }
torc() { "$BINARY" "$@"; }
trap 'cat node.log /var/log/nginx/error.log >&2' EXIT

torc pki init --out pki
torc pki issue node-1 --pki pki --dns torc-nodes
torc pki init --out public
torc pki issue nginx --pki public --dns localhost
cp public/nginx.{pem,key} pki/ca.pem .
if [ "$1" = tls ]; then
  scheme=https node=(--tls-cert pki/node-1.pem --tls-key pki/node-1.key) redis=(--tls --cacert public/ca.pem)
else
  scheme=http node=() redis=()
fi
torc serve --bootstrap --data data --pki pki --resp 127.0.0.1:7379 --set partition_bits=5 "${node[@]}" >node.log 2>&1 &

. ./install.sh
cp "$nginx/torc-stream.conf" /etc/nginx/
echo 'server 127.0.0.1:7379;' >/etc/nginx/torc/servers-resp.conf
"$PROGRAM" -g 'daemon on; master_process on;'
test -s /run/nginx.pid

send() { curl -fsS --noproxy '*' -m 30 --cacert public/ca.pem "$scheme://localhost:8080$1" "${@:2}"; }
send /health/ready --retry 60 --retry-delay 1 --retry-all-errors
# Larger than the body buffer, so the worker needs its temporary directory.
head -c 190000 /dev/urandom >value
send /kv/default/a%2F%2Fb -T value
send /kv/default/a%2F%2Fb | cmp - value
test "$(redis-cli "${redis[@]}" EXISTS a//b)" = 1
grep -q a%2F%2Fb /var/log/nginx/access.log
"#;

#[test]
fn shipped_files_work_on_a_host() {
    if lacks(&["nginx", "curl", "redis-cli", "unshare"]) {
        return;
    }
    if let Err(reason) = netns::available() {
        skip(reason);
        return;
    }
    let page = Page::read("docs/guides/setup.md");
    let files = root().join("docker/nginx").display().to_string();
    let with_tls = page
        .block("nginx=")
        .replace("/usr/share/torc/nginx", &files);
    let plain = with_tls.replace("$nginx/tls", "$nginx/plain");
    for (kind, install) in [("tls", with_tls), ("plain", plain)] {
        let directory = TempDir::with_prefix("torc-e2e-nginx-").expect("a directory");
        fs::write(directory.path().join("install.sh"), install).expect("write");
        let output = Command::new("timeout")
            .args(["--signal", "KILL", "180", "unshare", "--mount", "--net"])
            .args(["--pid", "--mount-proc", "--kill-child"])
            .args(["bash", "-c", HOST, "bash", kind])
            .current_dir(directory.path())
            .env("HOME", directory.path())
            .env("BINARY", binary::torc())
            .env("PROGRAM", program("nginx"))
            .output()
            .expect("run unshare");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{kind}: {errors}");
    }
}
