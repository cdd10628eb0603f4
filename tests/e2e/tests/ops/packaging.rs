//! `make dist`, the other files of a release, and `cargo install`.

mod contents;
mod long;

use tempfile::TempDir;
use torc_e2e::manual::Page;

use super::compose::stack::succeed;
use super::shell::{fail, root, sh};

/// Unpacks the packages below `tar/` and `deb/`, at the paths where they are installed.
const UNPACK: &str = "umask 022; mkdir -p tar/usr/local
    tar -xf *.tar.gz -C tar/usr/local --strip-components 1
    dpkg-deb -x *.deb deb";

/// Packages the binary under test and unpacks the result. Also returns the output of `make dist`.
fn packages() -> (TempDir, String) {
    let dist = tempfile::tempdir().expect("a directory");
    let script = "umask 077; GZIP_LEVEL=1 make dist WITHOUT_PROFILE=1 2>&1";
    let output = succeed(
        sh(&root(), script)
            .env("TORC_BIN", torc_e2e::binary::torc())
            .env("DIST_DIR", dist.path()),
    );
    succeed(&mut sh(dist.path(), UNPACK));
    (dist, output)
}

#[test]
fn the_packages_contain_what_their_units_and_manual_cite() {
    if torc_e2e::lacks(&["dpkg-shlibdeps"]) {
        return;
    }
    let (directory, output) = packages();
    let dist = directory.path();
    let checked = succeed(&mut sh(dist, &Page::read("SECURITY.md").script()));
    assert_eq!(checked.matches(": OK\n").count(), 3, "{checked}");
    assert!(checked.contains("\ntorc "), "{checked}");
    assert_eq!(
        output.contains("too slow for production"),
        checked.contains("light build"),
        "{output}"
    );
    for prefix in ["tar/usr/local", "deb/usr"] {
        contents::check_files(&dist.join(prefix));
        contents::check_manual(&dist.join(prefix).join("share/doc/torc"));
    }
    contents::check_units(&dist.join("tar"), "usr/local/share/doc/torc/examples");
    contents::check_units(&dist.join("deb"), "lib/systemd/system");
}

#[test]
fn a_file_that_is_not_torc_is_not_packaged() {
    let directory = tempfile::tempdir().expect("a directory");
    if torc_e2e::lacks(&["dpkg-shlibdeps"]) {
        return;
    }
    for (file, message) in [
        ("missing", "not an executable"),
        ("/bin/true", "not a torc binary"),
    ] {
        let error = fail(&mut sh(
            directory.path(),
            &format!("\"$ROOT/scripts/packaging/dist.sh\" {file} out"),
        ));
        assert!(error.contains(message), "{error}");
        assert!(!directory.path().join("out").exists());
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn packaging_needs_a_current_compiler_profile() {
    let directory = tempfile::tempdir().expect("a directory");
    if torc_e2e::lacks(&["dpkg-shlibdeps"]) {
        return;
    }
    let path = directory.path();
    let source = r#"int puts(const char *);
        __attribute__((section(SECTION))) int main(void) { puts("torc 1.0.0 (abc) " KIND); }"#;
    std::fs::write(path.join("torc.c"), source).expect("write the source");
    let package = |kind: &str, section: &str| {
        let script = format!(
            r#"gcc -o torc torc.c -DKIND='"{kind}"' -DSECTION='"{section}"' -Wl,--unique=.text.hot
            make -C "$ROOT" dist TORC_BIN="$PWD/torc" DIST_DIR="$PWD/dist" WITHOUT_PROFILE="#
        );
        sh(path, &script)
    };
    let with_profile = "optimized, with compiler profile";
    for (kind, section, reason) in [
        ("light build", ".text", "light build"),
        (
            "optimized, no compiler profile",
            ".text",
            "no compiler profile",
        ),
        (with_profile, ".text", "has no section of hot code"),
        (with_profile, ".text.hot", "it fits 0 %"),
    ] {
        let error = fail(&mut package(kind, section));
        assert!(
            error.contains(reason) && error.contains("WITHOUT_PROFILE=1"),
            "{error}"
        );
        assert!(!path.join("dist").exists());
    }
}

#[test]
fn the_units_are_hardened() {
    if torc_e2e::lacks(&["systemd-analyze"]) {
        return;
    }
    for unit in [
        "torc.service",
        "torc-backup.service",
        "torc-backup-follow.service",
    ] {
        // The threshold is ten times the exposure level.
        let check = format!("systemd-analyze security --offline=true --threshold=20 docs/{unit}");
        succeed(&mut sh(&root(), &check));
    }
}

#[test]
fn allocator_options_are_linked_into_the_binary() {
    let output = torc_e2e::process::torc(&root())
        .arg("--version")
        .env("MALLOC_CONF", "confirm_conf:true")
        .output();
    let sources = String::from_utf8(output.expect("run torc").stderr).expect("text");
    assert!(
        sources.contains("global variable malloc_conf): \"narenas:1,"),
        "{sources}"
    );
}

#[test]
fn a_clone_has_every_manifest_and_a_current_lock_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let tree = succeed(&mut sh(
        directory.path(),
        r#"git clone --quiet "$ROOT" clone; rm -r clone/.cargo; cd clone
        cargo tree --locked --offline --package torc --depth 0"#,
    ));
    assert!(tree.starts_with("torc v"), "{tree}");
}

#[test]
fn a_tag_must_match_the_version() {
    let error = fail(&mut sh(&root(), "make tag-check TAG=v0.0.1"));
    let expected = concat!("requires v", env!("CARGO_PKG_VERSION"));
    assert!(error.contains(expected), "{error}");
}

#[test]
fn the_workflows_run_only_make_targets_with_the_compiler_of_the_profile() {
    let values = |pattern: &str| {
        let script = format!("grep -hoP '{pattern}' .github/workflows/*.yml");
        succeed(&mut sh(&root(), &script))
    };
    let help = succeed(&mut sh(&root(), "make help"));
    for command in values(r" (run: \K.*|\Karguments: .*)").lines() {
        if command == "make ${{ inputs.arguments }}" {
            continue;
        }
        let arguments = command.strip_prefix("make ");
        let arguments = arguments
            .or(command.strip_prefix("arguments: "))
            .expect(command);
        for target in arguments.split(' ').take_while(|it| !it.contains('=')) {
            assert!(help.contains(&format!("make {target} ")), "{command}");
        }
    }
    for version in values(r" rust:\K[0-9.]+").lines() {
        let profile = format!("scripts/profile/{version}.profdata.gz");
        assert!(root().join(&profile).exists(), "{profile} is missing");
    }
}

#[test]
fn the_schedule_has_every_part_of_the_long_run_and_every_release() {
    let words = |script: &str| {
        let text = succeed(&mut sh(
            &root(),
            &format!("{script} | tr -s ', ' '\\n' | sort"),
        ));
        assert!(text.lines().count() > 1, "{script}");
        text
    };
    assert_eq!(
        words(r"grep -oP '^ +(- |part: \[)\K[a-z][a-z0-9, -]*(?=]?$)' .github/workflows/long.yml"),
        words("grep -o '^[a-z][^ ]*' .config/long-parts.txt")
    );
    assert_eq!(
        words(r"grep -oP 'release: \[\K[^]]*' .github/workflows/upgrade.yml"),
        words(r"grep -oP 'RELEASES:-\K[^}]*' scripts/upgrade-test.sh")
    );
}
