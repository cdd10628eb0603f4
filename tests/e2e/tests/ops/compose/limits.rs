//! Settings of the side services that must agree with each other or with `compose.yaml`.

use super::files::{compose, fields, read};
use super::stack::docker_folder;

/// Returns the first number on the line that starts with `name`.
fn setting(file: &str, name: &str) -> u64 {
    let text = read(&docker_folder().join(file));
    let value = text.lines().find_map(|line| line.trim().strip_prefix(name));
    let number = value.and_then(|value| {
        value
            .trim_matches(|c: char| !c.is_ascii_digit())
            .parse()
            .ok()
    });
    number.unwrap_or_else(|| panic!("{file} does not set {name} to a number"))
}

#[test]
fn the_brokers_fit_their_wal_in_memory_and_accept_the_largest_value() {
    let file = "rabbitmq/rabbitmq.conf";
    let watermark = setting(file, "vm_memory_high_watermark.absolute") * 1_000_000;
    assert!(4 * setting(file, "raft.wal_max_size_bytes") <= watermark);
    assert!(setting(file, "max_message_size") > 64 << 20);
    let text = read(&docker_folder().join(file));
    assert!(
        !text.contains("randomized_startup_delay"),
        "RabbitMQ 4 refuses it"
    );
}

#[test]
fn nginx_fits_its_container_on_any_host() {
    let pids = compose()["services"]["nginx"]["pids_limit"].as_u64();
    for file in ["nginx/nginx.conf", "nginx/nginx-hash.conf"] {
        // After a reload, old workers stay until their watches end.
        assert!(Some(8 * setting(file, "worker_processes")) <= pids);
        assert!(setting(file, "worker_rlimit_nofile") >= 2 * setting(file, "worker_connections"));
    }
}

#[test]
fn one_service_builds_the_image_and_its_other_users_wait_for_it() {
    let file = compose();
    for (name, service) in fields(&file["services"]) {
        assert_eq!(service["build"].is_object(), name == "pki", "{name}");
        if name != "pki" && service["image"] == file["services"]["pki"]["image"] {
            assert_eq!(service["pull_policy"], "never", "{name}");
            assert!(service["depends_on"]["pki"].is_object(), "{name}");
        }
    }
}

#[test]
fn the_legacy_api_setting_reaches_every_node() {
    for node in ["node-1", "node-2", "node-3"] {
        let environment = &compose()["services"][node]["environment"];
        assert_eq!(environment["TORC_LEGACY_API"], "${TORC_LEGACY_API:-}");
    }
}
