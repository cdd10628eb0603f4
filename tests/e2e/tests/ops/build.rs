//! The scripts behind `make build`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::compose::stack::succeed;
use super::shell::{fail, sh, write_executable};

/// Builds a library with one dependency, both at `version`, and returns the library's symbol names.
fn symbols(directory: &Path, version: &str, wrapper: &str) -> String {
    for (name, dependencies, source) in [
        (
            "torc-example",
            "helper = { path = \"../helper\" }",
            "#[inline(never)] pub fn call() -> u8 { helper::value() }",
        ),
        ("helper", "", "#[inline(never)] pub fn value() -> u8 { 1 }"),
    ] {
        let package = directory.join(name);
        fs::create_dir_all(package.join("src")).expect("create the package");
        fs::write(package.join("src/lib.rs"), source).expect("write the source");
        let manifest = format!(
            "[package]\nname = \"{name}\"\nversion = \"{version}\"\nedition = \"2021\"\n[dependencies]\n{dependencies}\n"
        );
        fs::write(package.join("Cargo.toml"), manifest).expect("write the manifest");
    }
    let script = format!(
        "cd torc-example; rm -rf target
        RUSTC_WRAPPER={wrapper} cargo build --offline --release --target-dir target
        grep -aoE '_(ZN|R)[[:alnum:]_]*(call|value)[[:alnum:]_]*' target/release/libtorc_example.rlib | sort -u"
    );
    succeed(&mut sh(directory, &script))
}

#[test]
fn symbol_names_survive_manifest_edits() {
    let directory = tempfile::tempdir().expect("a directory");
    let build = |wrapper| ["1.0.0", "1.1.0"].map(|it| symbols(directory.path(), it, wrapper));
    let [before, after] = build("");
    assert_ne!(before, after, "the wrapper is no longer needed");
    let [before, after] = build("\"$ROOT/scripts/stable-rustc\"");
    assert!(
        before.contains("call") && before.contains("value"),
        "{before}"
    );
    assert_eq!(before, after);
}

/// Returns a command that runs `scripts/release.sh` with a cargo that compiles nothing: it prints its arguments, and
/// calls the compiler wrapper once.
fn release(directory: &Path, variables: &str) -> Command {
    fs::create_dir_all(directory.join("bin")).expect("create the directory");
    for (name, script) in [
        (
            "cargo",
            r#"echo "$*"; ${RUSTC_WRAPPER:-} echo -C metadata=volatile"#,
        ),
        (
            "compiler",
            r#"echo "release: $(basename scripts/profile/*.profdata.gz .profdata.gz)"
            echo "host: x86_64-unknown-linux-gnu""#,
        ),
        ("wrapper", r#"echo "wrapped: $*""#),
    ] {
        let path = directory.join("bin").join(name);
        write_executable(&path, &format!("#!/bin/sh\n{script}\n"));
    }
    let script = format!(
        r#"unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS RUSTC_WRAPPER NEEDS_PROFILE
        export CARGO_HOME="$PWD" TORC_CACHE_DIR="$PWD" RUSTC=compiler CARGO_PKG_NAME=torc
        {variables} "$ROOT/scripts/release.sh""#
    );
    sh(directory, &script)
}

#[test]
fn the_profile_is_used_with_the_users_compiler_wrapper() {
    let directory = tempfile::tempdir().expect("a directory");
    let output = succeed(&mut release(directory.path(), "RUSTC_WRAPPER=wrapper"));
    assert!(
        output.contains("-Cprofile-use=") && output.contains("wrapped: echo -C metadata=torc\n"),
        "{output}"
    );
}

#[test]
fn rustflags_do_not_drop_the_profile_silently() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let output = succeed(&mut release(path, "RUSTFLAGS=-g 2>&1"));
    assert!(
        output.contains("without the compiler profile") && !output.contains("-Cprofile-use="),
        "{output}"
    );
    let error = fail(&mut release(path, "RUSTFLAGS=-g NEEDS_PROFILE=1"));
    assert!(error.contains("RUSTFLAGS replaces"), "{error}");
}

#[test]
fn another_checkouts_build_is_not_reused() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let kept_after = |change: &str| {
        let script = format!(
            r#"mkdir -p debug/.fingerprint/tokio-1 debug/.fingerprint/torc-node-1
            {change}
            CARGO_TARGET_DIR="$PWD" "$ROOT/scripts/deps.sh" >&2
            ls debug/.fingerprint"#
        );
        succeed(&mut sh(path, &script))
    };
    assert_eq!(kept_after("echo /another/checkout >checkout"), "tokio-1\n");
    assert_eq!(kept_after(""), "tokio-1\ntorc-node-1\n");
}

#[test]
fn a_prebuilt_rocksdb_must_be_the_right_release() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let check = |variables: &str| {
        let script = format!(
            "env -u ROCKSDB_STATIC -u ROCKSDB_INCLUDE_DIR ROCKSDB_LIB_DIR=$PWD {variables} \"$ROOT/scripts/check-rocksdb.sh\""
        );
        sh(path, &script)
    };
    assert!(fail(&mut check("")).contains("has no librocksdb.so"));
    assert!(fail(&mut check("ROCKSDB_STATIC=1")).contains("has no librocksdb.a"));

    let install = |major: u8, minor: u8, symbol: &str| {
        let library = format!("librocksdb.so.{major}.{minor}.1");
        fs::create_dir_all(path.join("include/rocksdb")).expect("create the directory");
        let header =
            format!("#define ROCKSDB_MAJOR {major}\n#define ROCKSDB_MINOR {minor}\n{symbol}");
        for name in [&library, "librocksdb.a", "include/rocksdb/version.h"] {
            fs::write(path.join(name), &header).expect("write the file");
        }
        symlink(library, path.join("link")).expect("link");
        fs::rename(path.join("link"), path.join("librocksdb.so")).expect("rename");
    };
    for variables in ["", "ROCKSDB_STATIC=1"] {
        install(7, 8, "ZSTD_decompress");
        let error = fail(&mut check(variables));
        assert!(error.contains("has RocksDB 7.8"), "{error}");
        install(11, 8, "");
        assert!(fail(&mut check(variables)).contains("built without zstd"));
        install(11, 8, "ZSTD_decompress");
        succeed(&mut check(variables));
    }

    let with_zlib = "echo 'int deflate(); int f() { return deflate(); }' | gcc -xc -c -o zlib.o -
        rm librocksdb.a; ar rc librocksdb.a zlib.o";
    succeed(&mut sh(path, with_zlib));
    let error = fail(&mut check("ROCKSDB_STATIC=1"));
    assert!(error.contains("a library other than LZ4"), "{error}");
}

#[test]
fn a_release_fails_without_the_advisories() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    fs::create_dir_all(path.join("tools/bin")).expect("create the directory");
    let offline = r#"#!/bin/sh
        case $* in
          --version) sed -n 's/^VERSION=/cargo-deny /p' scripts/deny.sh ;;
          *fetch*) echo "no network"; exit 1 ;;
        esac"#;
    write_executable(&path.join("tools/bin/cargo-deny"), offline);
    let make = |target| {
        let script = format!(
            r#"unset NEEDS_ADVISORIES; TORC_CACHE_DIR="$PWD" make -s -C "$ROOT" -o deps {target}"#
        );
        sh(path, &script)
    };
    assert!(succeed(&mut make("deny")).contains("SKIPPED: the advisory database"));
    let error = fail(&mut make("advisories"));
    assert!(error.contains("cannot fetch the advisory"), "{error}");
}

#[test]
fn warnings_of_a_newer_rust_fail_only_in_ci() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    write_executable(
        &path.join("rustc"),
        "#!/bin/sh\necho \"rustc $RUST.0 (id)\"\n",
    );
    let level = |variables: &str| {
        let script = format!(r#"PATH="$PWD:$PATH" {variables} "$ROOT/scripts/lint-level.sh""#);
        succeed(&mut sh(path, &script))
    };
    let tested = r#"$(grep -oP '^FROM rust:\K[0-9.]+' "$ROOT/docker/Dockerfile")"#;
    assert_eq!(level(&format!("CI= RUST={tested}")), "-D warnings\n");
    assert_eq!(level("CI= RUST=1.90"), "-D warnings\n");
    assert_eq!(level("CI= RUST=1.999"), "");
    assert_eq!(level("CI=true RUST=1.999"), "-D warnings\n");
}

#[test]
fn a_build_names_the_features_that_the_cpu_lacks() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    // With this Rust, the script ends at its next check, and installs nothing.
    write_executable(&path.join("rustc"), "#!/bin/sh\necho rustc 1.0.0\n");
    let error = |flags: &str, variables: &str| {
        fs::write(path.join("cpu"), format!("flags\t\t: {flags}\n")).expect("write the flags");
        let script = format!(
            r#"unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS; . "$ROOT/scripts/env.sh"
            PATH="$PWD:$PATH" TORC_TEST_CPU_INFO="$PWD/cpu" {variables} "$ROOT/scripts/deps.sh""#
        );
        fail(&mut sh(path, &script))
    };
    let kvm64 = "fpu sse sse2 pni cx16";
    let refusal = error(kvm64, "");
    assert!(
        refusal.contains("needs: popcnt ssse3 sse4_1 sse4_2\n"),
        "{refusal}"
    );
    for passed in [
        error(kvm64, "RUSTFLAGS=-Ctarget-cpu=x86-64"),
        error("fpu sse sse2 pni ssse3 cx16 sse4_1 sse4_2 popcnt", ""),
    ] {
        assert!(passed.contains("Rust 1.0 is too old"), "{passed}");
    }
}
