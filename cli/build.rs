//! Finds the commit and the kind of build for `torc --version`, and links the allocator's options and the check of
//! the CPU.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!(
        "cargo::rustc-env=BUILD_COMMIT={:.12}",
        commit().as_deref().unwrap_or("unknown")
    );
    println!("cargo::rustc-env=BUILD_KIND={}", kind());
    if has_profile() {
        // Keeps hot code in its own section, whose size shows how well the profile fits (`scripts/hot-code-size.sh`).
        println!("cargo::rustc-link-arg-bins=-Wl,-z,keep-text-section-prefix");
    }
    link_source("allocator.c");
    if env::var("CARGO_CFG_TARGET_ARCH").as_deref() == Ok("x86_64") {
        println!(
            "cargo::rustc-link-arg-bins=-DREQUIRED_FEATURES={}",
            required_features()
        );
        link_source("cpu.c");
    }
    // A shared RocksDB outside the loader's path must be found without `LD_LIBRARY_PATH`.
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(directory) = env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg-bins=-Wl,-rpath,{directory}");
    }
}

/// Rust links through the C compiler, which compiles this file for the right target.
fn link_source(name: &str) {
    let directory = env::var("CARGO_MANIFEST_DIR").expect("set by cargo");
    println!("cargo::rerun-if-changed={name}");
    println!("cargo::rustc-link-arg-bins={directory}/{name}");
}

/// Returns the checks of `cpu.c`, for those target features that the C compiler can test.
fn required_features() -> String {
    let enabled = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let testable = "sse3 ssse3 sse4.1 sse4.2 popcnt aes pclmulqdq avx avx2 bmi2 fma avx512f";
    let required = testable
        .split(' ')
        .filter(|name| enabled.split(',').any(|it| it == *name));
    let checks = required.map(|name| format!("REQUIRE(\"{}\")", name.trim_end_matches("qdq")));
    checks.collect::<Vec<_>>().concat()
}

/// Describes the optimization. `scripts/packaging/dist.sh` reads this text.
fn kind() -> &'static str {
    if env::var("PROFILE").as_deref() != Ok("release") {
        "light build"
    } else if has_profile() {
        "optimized, with compiler profile"
    } else {
        "optimized, no compiler profile"
    }
}

fn has_profile() -> bool {
    env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("profile-use"))
}

/// Returns the commit from `BUILD_COMMIT`, from the stamp that `git archive` fills in, or from the checkout.
fn commit() -> Option<String> {
    const ARCHIVED: &str = "$Format:%H$";
    println!("cargo::rerun-if-env-changed=BUILD_COMMIT");
    if let Some(given) = env::var("BUILD_COMMIT")
        .ok()
        .filter(|given| !given.is_empty())
    {
        return Some(given);
    }
    if !ARCHIVED.starts_with('$') {
        return Some(ARCHIVED.to_owned());
    }
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        // Cargo treats a missing file as always changed.
        if let Some(path) =
            git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists())
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .arg("--git-dir=../.git")
        .args(args)
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
