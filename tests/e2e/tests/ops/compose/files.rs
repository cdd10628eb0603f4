//! Static checks of the files in `docker/`. They need no Docker engine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::Value;
use tempfile::TempDir;

use super::super::shell::root;
use super::stack::docker_folder;

/// The services that are reachable from outside, with their published ports.
const PUBLISHED: [(&str, &str); 4] = [
    (
        "nginx",
        "${TORC_BIND:-127.0.0.1}:${TORC_HTTP_PORT:-8080}:8080",
    ),
    ("nginx", "127.0.0.1:${TORC_CONSOLE_PORT:-9080}:9080"),
    (
        "prometheus",
        "${TORC_BIND:-127.0.0.1}:${TORC_PROMETHEUS_PORT:-9090}:9090",
    ),
    (
        "grafana",
        "${TORC_BIND:-127.0.0.1}:${TORC_GRAFANA_PORT:-3000}:3000",
    ),
];

pub(super) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Parses `compose.yaml`. Merge keys are expanded, but variables are not substituted.
pub(super) fn compose() -> Value {
    let text = read(&docker_folder().join("compose.yaml"));
    serde_saphyr::from_str(&text).unwrap_or_else(|error| panic!("compose.yaml: {error}"))
}

pub(super) fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn texts(value: &Value) -> Vec<&str> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect()
}

#[test]
fn only_front_services_are_published_and_default_to_loopback() {
    let file = compose();
    let mut published = BTreeMap::new();
    let mut on_front_network = BTreeSet::new();
    for (name, service) in fields(&file["services"]) {
        assert!(
            service["network_mode"].is_null() || service["network_mode"] == "none",
            "{name} has a special network mode: {}",
            service["network_mode"]
        );
        let ports = texts(&service["ports"]);
        if !ports.is_empty() {
            published.insert(name.as_str(), ports);
        }
        let networks = match &service["networks"] {
            Value::Object(map) => map.keys().map(String::as_str).collect(),
            list => texts(list),
        };
        assert_eq!(networks.contains(&"front"), name == "nginx", "{name}");
        if networks.iter().any(|network| network.ends_with("front")) {
            on_front_network.insert(name.as_str());
        }
    }
    let mut expected = BTreeMap::<_, Vec<_>>::new();
    for (name, port) in PUBLISHED {
        expected.entry(name).or_default().push(port);
    }
    assert_eq!(published, expected);
    // All other services are only on internal networks, with no traffic in or out.
    assert_eq!(on_front_network, published.keys().copied().collect());
    for (name, network) in fields(&file["networks"]) {
        assert_eq!(
            network["internal"] == true,
            !name.ends_with("front"),
            "{name}"
        );
    }
}

#[test]
fn no_service_has_a_password_in_the_file_or_by_default() {
    let file = compose();
    let mut secrets = BTreeSet::new();
    for (name, service) in fields(&file["services"]) {
        for (variable, value) in fields(&service["environment"]) {
            let value = value.as_str().unwrap_or_default();
            let is_secret = ["PASSWORD", "SECRET", "TOKEN", "COOKIE"]
                .iter()
                .any(|word| variable.contains(word));
            if is_secret {
                let is_file = variable.ends_with("_FILE")
                    && (value.starts_with("/run/secrets/")
                        || value == format!("${{{variable}:-}}"));
                assert!(is_file, "{name}: {variable}={value}");
            }
        }
        secrets.extend(texts(&service["secrets"]).into_iter().map(str::to_owned));
    }
    let defined: BTreeSet<String> = fields(&file["secrets"])
        .map(|(name, _)| name.clone())
        .collect();
    assert_eq!(secrets, defined, "each is used, and none is missing");
    // secrets.sh generates each secret at random, and git ignores them.
    let script = read(&docker_folder().join("secrets.sh"));
    for name in &defined {
        assert!(
            script.contains(&format!("make {name} \"$(random)\"")),
            "{name}"
        );
        let path = &file["secrets"][name]["file"];
        assert_eq!(*path, format!("./secrets/{name}"), "{name}");
    }
    assert!(
        read(&root().join(".gitignore"))
            .lines()
            .any(|line| line == "/docker/secrets")
    );
    // RabbitMQ does not create `guest` when another default user is set.
    let rabbit = read(&docker_folder().join("rabbitmq/rabbitmq.conf"));
    assert!(rabbit.contains("default_user = torc"));
    assert!(!rabbit.contains("default_pass"));
}

#[test]
fn changing_a_mounted_file_replaces_its_service() {
    let file = compose();
    let script = read(&docker_folder().join("up.sh"));
    let directories = script
        .lines()
        .find_map(|line| line.strip_prefix("for folder in ")?.strip_suffix("; do"));
    let checksummed: BTreeSet<&str> = directories.expect("the directories").split(' ').collect();
    let mut mounted = BTreeSet::new();
    for (name, service) in fields(&file["services"]) {
        for volume in texts(&service["volumes"]) {
            let Some((directory, _)) = volume
                .strip_prefix("./")
                .and_then(|path| path.split_once('/'))
            else {
                continue;
            };
            let sum = format!("${{TORC_FILES_{}:-}}", directory.to_uppercase());
            assert_eq!(service["labels"]["torc.files"], sum, "{name}: {volume}");
            mounted.insert(directory.to_owned());
        }
    }
    assert!(mounted.iter().map(String::as_str).eq(checksummed));
}

#[test]
fn manual_compose_uses_the_same_project_as_make() {
    let scripts = read(&docker_folder().join("lib.sh"));
    assert!(scripts.contains("project=${COMPOSE_PROJECT_NAME:-torc}"));
    for profile in ["core", "full", "offline"] {
        let variables = read(&docker_folder().join(format!("env/{profile}.env")));
        let mut lines = variables.lines();
        assert!(
            lines.any(|line| line == "COMPOSE_PROJECT_NAME=torc"),
            "{profile}"
        );
    }
}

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

#[test]
fn the_build_context_holds_every_crate_and_nothing_secret() {
    let context = context();
    // Cargo needs the manifests of all members, and a source file for each target.
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args([
            "metadata",
            "--no-deps",
            "--offline",
            "--locked",
            "--format-version",
            "1",
        ])
        .current_dir(context.path())
        .output()
        .expect("run cargo");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    // Every file that the sources include is present. Tests are copied but not built.
    let found: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let packages = found["packages"].as_array().expect("packages");
    assert!(packages.len() > 8, "{} packages", packages.len());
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
