//! The stages of `docker/Dockerfile` that compile torc.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::super::shell::{root, sh};
use super::files::read;
use super::stack::succeed;

/// Copies the image's build context to a temporary directory.
fn context() -> TempDir {
    let into = TempDir::with_prefix("torc-context-").expect("a directory");
    let rules = read(&root().join(".dockerignore"));
    let mut rules = rules.lines().filter(|line| !line.starts_with('#'));
    assert_eq!(rules.next(), Some("*"), "everything is excluded by default");
    for rule in rules {
        let path = rule
            .strip_prefix('!')
            .unwrap_or_else(|| panic!("not an exception: {rule}"));
        copy(&root().join(path), &into.path().join(path));
    }
    into
}

/// Copies a file or directory. Ignores missing paths, as Docker does.
fn copy(from: &Path, to: &Path) {
    if from.is_dir() {
        for entry in fs::read_dir(from).expect("a directory") {
            let name = entry.expect("an entry").file_name();
            copy(&from.join(&name), &to.join(&name));
        }
    } else if from.is_file() {
        fs::create_dir_all(to.parent().expect("a parent")).expect("a directory");
        fs::copy(from, to).unwrap_or_else(|error| panic!("{}: {error}", from.display()));
    }
}

/// Returns the commands that a stage of the Dockerfile runs.
fn commands(stage: &str) -> Vec<String> {
    let dockerfile = read(&root().join("docker/Dockerfile")).replace("\\\n", "");
    let (_, rest) = dockerfile
        .split_once(&format!(" AS {stage}\n"))
        .expect(stage);
    rest.lines()
        .take_while(|line| !line.starts_with("FROM "))
        .filter_map(|line| line.strip_prefix("RUN "))
        .flat_map(|line| line.split(" && ").map(str::to_owned))
        .collect()
}

#[test]
fn cargo_accepts_each_stage() {
    let mut builds = [commands("dependencies"), commands("build")].concat();
    builds.retain(|command| command.starts_with("scripts/release.sh"));
    let [outline_build, full_build] = &builds[..] else {
        panic!("expected two builds: {builds:?}");
    };
    let context = context();
    let plan = |build: &str| {
        // With `--unit-graph`, cargo stops just before it would compile.
        let script =
            format!("RUSTC_BOOTSTRAP=1 {build} --offline -Z unstable-options --unit-graph");
        let graph = succeed(sh(context.path(), &script).env("CARGO_TARGET_DIR", "target"));
        assert!(graph.contains("cli/src/main.rs"), "{graph:.300}");
    };
    plan(full_build);
    succeed(&mut sh(context.path(), &commands("outline").join("\n")));
    assert!(!context.path().join("http/assets").exists());
    plan(outline_build);
}

#[test]
fn the_build_context_holds_embedded_files_and_nothing_secret() {
    let context = context();
    for (in_checkout, in_context) in included(&root(), context.path()) {
        assert!(
            in_context.is_file(),
            "{} is not in the context",
            in_checkout.display()
        );
    }
    for secret in ["docker/secrets", ".git", "target"] {
        assert!(!context.path().join(secret).exists(), "{secret}");
    }
}

/// Returns each file that the context's sources embed with `include_str!` or `include_bytes!`, as its path in the
/// checkout and its path in the context.
fn included(checkout: &Path, context: &Path) -> Vec<(PathBuf, PathBuf)> {
    let (mut found, mut directories) = (Vec::new(), vec![context.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                if !path.ends_with("e2e") && !path.ends_with("tests") {
                    directories.push(path);
                }
            } else if path.extension().is_some_and(|end| end == "rs") {
                for part in read(&path).split("include_").skip(1) {
                    let quoted = part
                        .strip_prefix("str!(\"")
                        .or(part.strip_prefix("bytes!(\""));
                    if let Some((name, _)) = quoted.and_then(|rest| rest.split_once('"')) {
                        let in_context = directory.join(name);
                        let relative = in_context.strip_prefix(context).unwrap_or(&in_context);
                        found.push((checkout.join(relative), in_context.clone()));
                    }
                }
            }
        }
    }
    assert!(!found.is_empty(), "the console's page must be embedded");
    found
}

mod long {
    use torc_e2e::manual::{Page, Terminal};
    use torc_e2e::{lacks, ports};

    use super::super::down_leaves_nothing;
    use super::super::stack::{Compose, IMAGE, Stack, docker, has_engine};
    use super::{root, sh, succeed};
    use crate::manual::TOUR;

    /// Runs the README's key operations and the tour with the image's binary, and with Nginx in the place of every node.
    fn tour_through_nginx(stack: &Stack, resp_port: u16) {
        let directory = tempfile::tempdir().expect("a directory");
        let node = stack.container("node-3");
        let copy = format!("docker cp {node}:/usr/local/bin/torc .");
        succeed(&mut sh(directory.path(), &copy));
        let mut script = Page::read("README.md")
            .section("Read and write keys")
            .guide_script();
        script += &Page::read(TOUR).guide_script();
        for port in 8081..=8083 {
            script = script.replace(&format!("127.0.0.1:{port}"), &stack.http.to_string());
        }
        let script = script
            .replace("127.0.0.1:6379", &format!("127.0.0.1:{resp_port}"))
            .replace("torc demo kill 3", &format!("docker kill {node}"))
            .replace("torc demo restart 3", &format!("docker start {node}"));
        let mut terminal = Terminal::with_binary(&directory.path().join("torc"));
        terminal.run(&format!(
            "export TORC_NODE_URL={} TORC_ADMIN_URL={}",
            stack.http, stack.console
        ));
        terminal.run(&script);
    }

    /// The first half of the build, as a separate part of the long run. The next test reuses its layers.
    #[test]
    fn the_dependencies_build_in_their_own_stage() {
        if has_engine() {
            let commands = "docker/offline/images.sh build rust
                mkdir -p docker/build && touch docker/build/torc
                image=$(docker build --quiet -f docker/Dockerfile --target dependencies .)
                docker run --rm --network none $image find /target -name librocksdb.a";
            let output = succeed(&mut sh(&root(), commands));
            assert!(output.contains("/librocksdb.a"), "{output}");
        }
    }

    #[test]
    fn the_image_builds_from_source_and_serves_the_tour_through_nginx() {
        if !has_engine() || lacks(&["curl", "redis-cli"]) {
            return;
        }
        let stack = Stack::new(Compose::Two.or_other());
        let resp_port = ports::free().port();
        let page = Page::read("docs/guides/setup.md");
        // Without TORC_TARGET, `make up` would not accept a stand-in for the Rust image.
        let commands = format!(
            "docker/offline/images.sh build rust
            make image IMAGE={IMAGE}
            export TORC_TARGET=runtime TORC_RESP_PORT={resp_port}
            {}",
            page.block("make up RESP=1")
        );
        let commit = succeed(&mut sh(&root(), "git rev-parse --short=12 HEAD"));
        succeed(stack.documented(&commands).env_remove("TORC_BIN"));
        let version = docker(&["exec", &stack.container("node-1"), "torc", "--version"]);
        assert!(
            version.contains("optimized") && version.contains(commit.trim()),
            "{version}"
        );
        tour_through_nginx(&stack, resp_port);
        down_leaves_nothing(stack);
    }
}
