//! Installation and publication with the tools that users and maintainers run.

use std::env;

use torc_e2e::binary::torc;
use torc_e2e::manual::{Page, root};
use torc_e2e::{lacks, ports};

use super::super::compose::stack::{has_engine, succeed};
use super::super::manual::tutorials;
use super::super::shell::{sh, write_executable};
use super::{UNPACK, packages};

const BASE_PORT: u16 = 25_681;

/// Runs the unpacked aarch64 binary. torc executes itself, so the kernel must know the emulator. Since Linux 6.7, a user
/// namespace can register one without affecting the machine. Byte 18 of an ELF file starts its machine type.
const EMULATED_TORC: &str = r#"#!/bin/sh
export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu DIST="$(dirname "$(realpath "$0")")"
exec unshare --map-root-user --mount sh -euc '
  mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
  printf %s ":aarch64:M:18:\xb7\x00::$DIST/qemu/qemu-aarch64:" >/proc/sys/fs/binfmt_misc/register
  exec "$DIST/tar/usr/local/bin/torc" "$@"' sh "$@"
"#;

#[test]
fn the_packages_run_their_own_tutorial() {
    if lacks(&["dpkg-shlibdeps"]) {
        return;
    }
    let (dist, _) = packages();
    for prefix in ["tar/usr/local", "deb/usr"] {
        let prefix = dist.path().join(prefix);
        tutorials(
            &prefix.join("bin/torc"),
            &prefix.join("share/doc/torc"),
            BASE_PORT,
        );
    }
}

#[test]
fn the_deb_works_under_systemd() {
    if lacks(&["dpkg-shlibdeps"]) || !has_engine() {
        return;
    }
    let (dist, _) = packages();
    let script = r#""$ROOT/scripts/packaging/test-deb.sh" *.deb"#;
    succeed(&mut sh(dist.path(), script));
}

#[test]
fn a_release_is_published_once_and_completely() {
    if lacks(&["dpkg-shlibdeps"]) || !has_engine() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let script = format!(
        r#""$ROOT/tests/e2e/tests/ops/packaging/release.sh" "$TORC" 127.0.0.1:{}"#,
        ports::free().port()
    );
    succeed(sh(directory.path(), &script).env("TORC", torc()));
}

/// Cross-compiles the light build, unless `TORC_AARCH64_BIN` names a binary.
#[test]
fn the_aarch64_tarball_runs_the_tutorial() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let script = format!(
        r#"if [ -z "${{TORC_AARCH64_BIN:-}}" ]; then
          "$ROOT/scripts/packaging/cross.sh" --locked -p torc >&2
          TORC_AARCH64_BIN=$CARGO_TARGET_DIR/cross/aarch64-unknown-linux-gnu/debug/torc
        fi
        GZIP_LEVEL=1 make -C "$ROOT" dist ARCH=aarch64 WITHOUT_PROFILE=1 TORC_BIN="$TORC_AARCH64_BIN" DIST_DIR="$PWD" >&2
        {UNPACK}
        dpkg-deb --field torc_*_arm64.deb Depends"#
    );
    let depends = succeed(&mut sh(path, &script));
    assert!(
        depends.contains("libc6 (") && !depends.contains("arm64"),
        "{depends}"
    );
    let mut torc = path.join("tar/usr/local/bin/torc");
    if !cfg!(target_arch = "aarch64") {
        let fetch = r#""$ROOT/tests/e2e/tests/ops/packaging/fetch-qemu.sh""#;
        succeed(&mut sh(path, fetch));
        torc = path.join("emulated");
        write_executable(&torc, EMULATED_TORC);
    }
    // jemalloc aborts if the kernel's pages are larger than its own, and aarch64 kernels use up to 64 KiB.
    let script = r#"MALLOC_CONF=stats_print:true "$TORC" --version 2>&1"#;
    let statistics = succeed(sh(path, script).env("TORC", &torc));
    assert!(statistics.contains("Page size: 65536"), "{statistics}");
    tutorials(&torc, &root(), BASE_PORT + 20);
}

/// Compiles the last commit from nothing, as a light build. `TORC_INSTALL_FLAGS=` selects the much longer release build.
#[test]
fn cargo_installs_from_a_git_url() {
    let directory = tempfile::tempdir().expect("a directory");
    let page = Page::read("docs/guides/setup.md");
    let mut spans = page.text.split('`');
    let install = spans.find(|span| span.starts_with("cargo install"));
    let install = install
        .expect("the command")
        .replace("URL", r#""file://$(realpath "$ROOT")""#);
    let script = format!(
        r#"cp "$ROOT/scripts/rocksdb-c++" .
        light="--debug --config env.CXX='$PWD/rocksdb-c++' --config env.TORC_CACHE_DIR='$PWD'"
        {install} --root . ${{TORC_INSTALL_FLAGS-$light}}"#
    );
    let mut command = sh(directory.path(), &script);
    for (name, _) in env::vars().filter(|(name, _)| !is_user_variable(name)) {
        command.env_remove(name);
    }
    succeed(&mut command);
    tutorials(&directory.path().join("bin/torc"), &root(), BASE_PORT + 40);
}

/// Keeps what finds the toolchain and the network, and none of the build settings of `scripts/env.sh` and `.cargo`.
fn is_user_variable(name: &str) -> bool {
    let parts = [
        "HOME",
        "PROXY",
        "SSL_",
        "CARGO_HTTP_",
        "CARGO_NET_",
        "RUSTUP_",
    ];
    ["PATH", "ROOT", "TMPDIR", "TORC_INSTALL_FLAGS"].contains(&name)
        || parts.iter().any(|part| name.to_uppercase().contains(part))
}
