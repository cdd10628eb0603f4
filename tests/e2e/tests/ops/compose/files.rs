//! Static checks of the files in `docker/`. They need no Docker engine.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::Value;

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
