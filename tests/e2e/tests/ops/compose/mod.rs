//! The whole platform in containers, started from the same files that users run. Stand-in images are used when no
//! registry is reachable. Needs a Docker engine, and root (or sudo) to build the stand-in images the first time.

mod autoscale;
mod brokers;
mod files;
mod image;
mod launcher;
mod limits;
mod manual;
mod secure;
pub(crate) mod stack;
mod subnet;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use torc_e2e::http::{self, Client, Request};
use torc_e2e::wait;

use stack::{Compose, Stack, docker, docker_folder, has_engine, succeed};

const RESPONSE_MAX: Duration = Duration::from_secs(30);
const SEEN_MAX: Duration = Duration::from_secs(180);

/// Like [`wait::until`], but checks once a second, because most checks run `docker`.
#[track_caller]
fn poll<T, E: Display>(what: &str, timeout: Duration, check: impl FnMut() -> Result<T, E>) -> T {
    match wait::try_every(Duration::from_secs(1), what, timeout, check) {
        Ok(found) => found,
        Err(timed_out) => panic!("{timed_out}"),
    }
}

/// The name suffix of the networks for containers with a published port. All other networks are internal.
const FRONT: &str = "_front";

/// Checks that a container publishes ports only on loopback, and is otherwise only on internal networks. Returns
/// whether it publishes a port, which only three services may do.
fn check_exposure(name: &str, container: &Value) -> bool {
    let networks = &container["NetworkSettings"];
    let mut is_published = false;
    for (port, bindings) in networks["Ports"].as_object().into_iter().flatten() {
        for binding in bindings.as_array().into_iter().flatten() {
            assert_eq!(
                binding["HostIp"], "127.0.0.1",
                "{name} publishes {port} beyond loopback"
            );
            is_published = true;
        }
    }
    assert_eq!(container["HostConfig"]["PublishAllPorts"], false, "{name}");
    assert_ne!(container["HostConfig"]["NetworkMode"], "host", "{name}");
    let names = networks["Networks"].as_object().into_iter().flatten();
    for (network, _) in names.filter(|(network, _)| *network != "none") {
        let internal = docker(&["network", "inspect", "--format", "{{.Internal}}", network]);
        let is_front = network.ends_with(FRONT);
        assert_eq!(internal.trim() == "true", !is_front, "{network}");
        assert!(!is_front || is_published, "{name} is on {network}");
    }
    is_published
}

/// Checks that no service accepts a missing or well-known password.
fn default_credentials_are_rejected(stack: &Stack) {
    let ask = |service: &str, command: &[&str]| {
        let container = stack.container(service);
        let mut all = Command::new("docker");
        all.args(["exec", &container]).args(command);
        let output = all
            .output()
            .unwrap_or_else(|error| panic!("run {all:?}: {error}"));
        let text = [output.stdout, output.stderr].concat();
        (
            output.status.success(),
            String::from_utf8_lossy(&text).into_owned(),
        )
    };
    let (_, printed) = ask("redis-1", &["redis-cli", "get", "x"]);
    assert!(printed.contains("NOAUTH"), "redis: {printed}");
    let master = ["sentinel", "get-master-addr-by-name", "torc"];
    let command = [&["redis-cli", "-p", "26379"][..], &master].concat();
    let (_, printed) = ask("sentinel-1", &command);
    assert!(printed.contains("NOAUTH"), "sentinel: {printed}");
    let (_, users) = ask("rabbitmq-1", &["rabbitmqctl", "--silent", "list_users"]);
    let names: Vec<_> = users
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    assert!(
        names.contains(&"torc") && !names.contains(&"guest"),
        "rabbitmq: {users}"
    );
    let (is_authenticated, printed) = ask(
        "rabbitmq-1",
        &["rabbitmqctl", "authenticate_user", "torc", "torc"],
    );
    assert!(!is_authenticated, "rabbitmq: {printed}");
}

fn service(container: &Value) -> String {
    container["Config"]["Labels"]["com.docker.compose.service"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Checks the properties that every running container must have.
fn check_containers(stack: &Stack) {
    let mut published = BTreeSet::new();
    for container in stack.inspect() {
        let name = service(&container);
        let host = &container["HostConfig"];
        assert!(
            host["Memory"].as_u64() > Some(0),
            "{name} has no memory limit"
        );
        assert!(
            host["NanoCpus"].as_u64() > Some(0),
            "{name} has no CPU limit"
        );
        assert!(
            host["PidsLimit"].as_i64() > Some(0),
            "{name} has no process limit"
        );
        assert_eq!(
            host["ReadonlyRootfs"], true,
            "{name} has a writable root file system"
        );
        let user = container["Config"]["User"].as_str().unwrap_or_default();
        assert!(
            !matches!(user.split(':').next(), Some("" | "0" | "root")),
            "{name} runs as root"
        );
        let image = container["Config"]["Image"].as_str().unwrap_or_default();
        let tag = image.rsplit_once(':').map_or("", |(_, tag)| tag);
        assert!(
            !matches!(tag, "" | "latest"),
            "{name} has an image without a fixed tag: {image}"
        );
        if name == "pki" {
            assert_eq!(container["State"]["ExitCode"], 0, "{}", container["State"]);
        } else {
            assert_eq!(container["State"]["Health"]["Status"], "healthy", "{name}");
        }
        if check_exposure(&name, &container) {
            published.insert(name.clone());
        }
        // Generated secrets are only in files, never in the output of `docker inspect`.
        for secret in fs::read_dir(docker_folder().join("secrets")).expect("the secrets") {
            let secret = fs::read_to_string(secret.expect("an entry").path()).expect("a secret");
            assert!(
                !container.to_string().contains(&secret),
                "{name} exposes a secret"
            );
        }
    }
    published.remove("grafana"); // It runs only where its image is available.
    assert_eq!(published, ["nginx", "prometheus"].map(str::to_owned).into());
}

/// Nodes and brokers sync every write, which can outlast the default deadline while other tests load the machine.
fn with_long_deadline(request: Request) -> Request {
    request.header("x-torc-deadline", "20s")
}

/// Sends a write until the queue accepts it, as a client does while the broker is unavailable.
fn enqueue(stack: &Stack, request: Request) {
    let request = with_long_deadline(request);
    poll("the queue to accept a write", SEEN_MAX, || {
        let failure = match http::send(stack.http, &request, RESPONSE_MAX) {
            Ok(response) if response.status == 503 => response.text(),
            // Nginx closes connections when it reloads.
            Err(error @ http::HttpError::Closed { .. }) => error.to_string(),
            response => {
                let response = response.expect("a response");
                assert_eq!(response.status, 202, "{}", response.text());
                return Ok(());
            }
        };
        eprintln!("{} was not queued: {failure}", request.target());
        Err(failure)
    });
}

fn put(stack: &Stack, target: &str, value: &str) {
    let request = with_long_deadline(Request::put(target, value));
    let response = http::send(stack.http, &request, RESPONSE_MAX)
        .unwrap_or_else(|error| panic!("PUT {target}: {error}"));
    assert_eq!(response.status, 204, "PUT {target}: {}", response.text());
}

fn only_the_console_port_administers(stack: &Stack) {
    let get = |address, host, path| {
        let request = Request::get(path).header("host", host);
        http::send(address, &request, RESPONSE_MAX)
            .unwrap_or_else(|error| panic!("{path}: {error}"))
    };
    let page = get(stack.console, "localhost", "/").text();
    assert!(page.contains("data-listener=\"admin\""), "{page}");
    for path in ["/tokens", "/kv/default", "/metrics/history?node=node-3"] {
        assert_eq!(get(stack.console, "localhost", path).status, 200, "{path}");
        assert_eq!(get(stack.console, "other.test", path).status, 403, "{path}");
    }
    assert_eq!(get(stack.http, "localhost", "/tokens").status, 404);
}

/// Clients that read one key through Nginx until they are told to stop.
struct Readers {
    stop: Arc<AtomicBool>,
    read: Arc<AtomicUsize>,
    threads: Vec<thread::JoinHandle<Vec<String>>>,
}

impl Readers {
    fn start(stack: &Stack, target: &'static str, value: &'static str) -> Self {
        let (stop, read) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicUsize::new(0)),
        );
        let threads = (0..4)
            .map(|_| {
                let (stop, read) = (Arc::clone(&stop), Arc::clone(&read));
                let address = stack.http;
                let mut client = Client::new(address, RESPONSE_MAX);
                thread::spawn(move || {
                    let mut failures = Vec::new();
                    while !stop.load(Ordering::Relaxed) {
                        // Nginx does not fail over from a hung node if the deadline is longer.
                        let request = Request::get(target).header("x-torc-deadline", "4000ms");
                        let response = match client.send(&request) {
                            // Nginx reloads when the set of nodes changes, and closes idle connections. A request that
                            // races with the close is retried once on a new connection, as HTTP clients do (RFC 9112,
                            // section 9.3.1).
                            Err(http::HttpError::Closed { so_far }) if so_far.is_empty() => {
                                http::send(address, &request, RESPONSE_MAX)
                            }
                            response => response,
                        };
                        match response {
                            Ok(response)
                                if response.status == 200 && response.body == value.as_bytes() => {}
                            Ok(response) => {
                                failures.push(format!("{} {}", response.status, response.text()));
                            }
                            Err(error) => failures.push(error.to_string()),
                        }
                        read.fetch_add(1, Ordering::Relaxed);
                    }
                    failures
                })
            })
            .collect();
        Self {
            stop,
            read,
            threads,
        }
    }

    fn wait(&self, more: usize) {
        let target = self.read.load(Ordering::Relaxed) + more;
        wait::until(&format!("{more} more reads"), SEEN_MAX, || {
            match self.read.load(Ordering::Relaxed) {
                now if now >= target => Ok(()),
                now => Err(format!("{now} of {target}")),
            }
        });
    }

    fn finish(self) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let failures = self
            .threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a reader"));
        let failures = failures.collect();
        (self.read.load(Ordering::Relaxed), failures)
    }
}

/// Waits until Nginx has `count` upstream nodes.
fn wait_upstreams(nginx: &str, count: usize) {
    poll(&format!("nginx to know {count} nodes"), SEEN_MAX, || {
        let servers = docker(&["exec", nginx, "cat", "/etc/nginx/torc/servers.conf"]);
        match servers.matches("server ").count() {
            now if now == count => Ok(()),
            _ => Err(servers),
        }
    });
}

fn reads_survive_a_node_restart(stack: &Stack) {
    put(stack, "/kv/default/read%2Fme", "value");
    let readers = Readers::start(stack, "/kv/default/read%2Fme", "value");
    let (nginx, node) = (stack.container("nginx"), stack.container("node-2"));
    readers.wait(200);
    // Simulate a crash with `docker kill`, because Compose would restart a container that stopped in any other way.
    docker(&["kill", &node]);
    readers.wait(200);
    wait_upstreams(&nginx, 2);
    put(stack, "/kv/default/while-it-is-away", "value");
    docker(&["start", &node]);
    wait_upstreams(&nginx, 3);
    readers.wait(200);
    let (read, failures) = readers.finish();
    assert!(
        failures.is_empty(),
        "{} of {read} GETs failed: {:?}",
        failures.len(),
        failures.first()
    );
    eprintln!("{read} GETs, none failed");
    poll("the node to be healthy again", SEEN_MAX, || {
        let state = docker(&["inspect", "--format", "{{.State.Health.Status}}", &node]);
        if state.trim() == "healthy" {
            Ok(())
        } else {
            Err(state)
        }
    });
}

/// Waits until each Prometheus job has the given number of healthy targets.
fn wait_scraped(stack: &Stack, jobs: &[(&str, usize)]) {
    poll("prometheus to reach everything", SEEN_MAX, || {
        let response = http::send(
            stack.prometheus,
            &Request::get("/api/v1/targets?state=active"),
            RESPONSE_MAX,
        )
        .map_err(|error| error.to_string())?
        .json();
        let targets = response["data"]["activeTargets"]
            .as_array()
            .ok_or("no targets")?;
        for (job, count) in jobs {
            let up = targets
                .iter()
                .filter(|target| target["labels"]["job"] == *job && target["health"] == "up");
            let up = up.count();
            if up != *count {
                return Err(format!("{job}: {up} of {count} are up: {response}"));
            }
        }
        Ok(())
    });
}

/// Waits until the write queue has a replica on each of three clustered brokers.
fn the_queue_is_on_three_brokers(stack: &Stack) {
    let broker = stack.container("rabbitmq-1");
    // Each check starts an Erlang VM.
    let (pause, what) = (Duration::from_secs(3), "a queue replica on each broker");
    let outcome = wait::try_every(pause, what, SEEN_MAX, || {
        let columns = ["--silent", "name", "online"];
        let arguments = ["exec", &broker, "rabbitmqctl", "list_queues"];
        let listed = docker(&[&arguments[..], &columns[..]].concat());
        let writes = listed
            .lines()
            .find(|line| line.starts_with("torc.writes\t"));
        match writes.map_or(0, |line| line.matches("rabbit@").count()) {
            3 => Ok(()),
            _ => Err(listed),
        }
    });
    outcome.unwrap_or_else(|timed_out| panic!("{timed_out}"));
}

/// Checks that Nginx, the queue, the workers, the nodes and the cache are connected to each other.
fn a_write_goes_through_queue_worker_and_cache(stack: &Stack) {
    let ask = |request: &Request| {
        http::send(stack.http, request, RESPONSE_MAX).map_err(|error| error.to_string())
    };
    poll("cache and queue of a node", SEEN_MAX, || {
        let health = ask(&Request::get("/health"))?.json();
        let parts = &health["components"];
        if parts["cache"]["status"] == "ok" && parts["queue"]["status"] == "ok" {
            Ok(())
        } else {
            Err(health.to_string())
        }
    });
    let put = Request::put("/kv", r#"{"data":{"key":"queued","value":"v"}}"#);
    enqueue(stack, put);
    poll("the queued write, from the cache", SEEN_MAX, || {
        let response = ask(&Request::get("/kv?key=queued"))?;
        let data = &response.json()["data"];
        if data["value"] == "v" && data["source"] == "cache" {
            Ok(())
        } else {
            Err(response.text())
        }
    });
}

/// Runs `redis-cli` in a Redis or sentinel container. The output is empty while the server starts.
fn redis_cli(container: &str, command: &str) -> String {
    let password = "REDISCLI_AUTH=$(cat /run/secrets/redis_password)";
    let script = format!("{password} redis-cli {command} || true");
    docker(&["exec", container, "sh", "-c", &script])
}

/// Makes a Redis server other than the first the master.
fn redis_fails_over(stack: &Stack) {
    let (server, sentinel) = (stack.container("redis-1"), stack.container("sentinel-1"));
    let master = || redis_cli(&sentinel, "-p 26379 sentinel get-master-addr-by-name torc");
    let first = master();
    docker(&["kill", &server]);
    poll("another master", SEEN_MAX, || match master() {
        now if now == first => Err(now),
        _ => Ok(()),
    });
    docker(&["start", &server]);
    poll("the old master to follow", SEEN_MAX, || {
        let info = redis_cli(&server, "info replication");
        if info.contains("master_link_status:up") {
            Ok(())
        } else {
            Err(info)
        }
    });
}

/// Starts the full profile without TLS, and checks its containers and their connections.
fn start_and_check(stack: &Stack) {
    let printed = stack.up("full");
    let duration = printed
        .lines()
        .find(|line| line.starts_with("all healthy after "))
        .unwrap_or_else(|| panic!("up.sh did not print its duration: {printed}"));
    eprintln!("{duration}");
    assert!(
        printed.contains(&format!("Console: http://{}/", stack.console)),
        "{printed}"
    );
    check_containers(stack);
    only_the_console_port_administers(stack);
    wait_scraped(
        stack,
        &[
            ("torc", 3),
            ("torc-workers", 2),
            ("torc-autoscaler", 1),
            ("rabbitmq", 3),
            ("prometheus", 1),
        ],
    );
    the_queue_is_on_three_brokers(stack);
    brokers::the_first_broker_pauses_in_a_minority(stack);
    a_write_goes_through_queue_worker_and_cache(stack);
}

/// Kills a broker, a node and the Redis master. Afterwards the first Redis server is a replica, which must not block
/// the next start.
fn survives_failures(stack: &Stack) {
    thread::scope(|scope| {
        scope.spawn(|| brokers::the_first_broker_rejoins_after_losing_its_volume(stack));
        reads_survive_a_node_restart(stack);
        redis_fails_over(stack);
    });
}

fn down_leaves_nothing(mut stack: Stack) {
    stack.down();
    assert_eq!(stack.resources(), [""; 0]);
}

/// Runs every scenario on one set of volumes: first without TLS, and then with it and the other version of Compose.
fn run_on_one_stack() {
    let mut stack = Stack::new(Compose::One.or_other());
    stack.variables = autoscale::VARIABLES.to_vec();
    start_and_check(&stack);
    thread::scope(|scope| {
        scope.spawn(|| default_credentials_are_rejected(&stack));
        autoscale::nodes_and_workers_scale_without_losing_writes(&stack);
    });
    survives_failures(&stack);
    stack.stop();
    stack.compose = Compose::Two.or_other();
    let stored = [("while-it-is-away", "value")];
    secure::every_service_works_with_tokens_and_tls(&mut stack, &stored);
    down_leaves_nothing(stack);
}

/// Covers what [`run_on_one_stack`] does not: a broker that dies while it joins, a restart without TLS, and a stack
/// that is secure from its first start.
fn run_on_separate_stacks() {
    let stack = Stack::new(Compose::Two.or_other());
    brokers::the_cluster_forms_although_a_join_is_interrupted(&stack);
    start_and_check(&stack);
    default_credentials_are_rejected(&stack);
    survives_failures(&stack);
    stack.stop();
    stack.up("full");
    let request = with_long_deadline(Request::get("/kv/default/while-it-is-away"));
    let read = http::send(stack.http, &request, RESPONSE_MAX);
    let read = read.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((read.status, read.text().as_str()), (200, "value"));
    down_leaves_nothing(stack);

    let mut stack = Stack::new(Compose::Two.or_other());
    secure::every_service_works_with_tokens_and_tls(&mut stack, &[]);
    down_leaves_nothing(stack);
}

#[test]
fn every_profile_is_valid_for_either_version_of_compose() {
    if !has_engine() {
        return;
    }
    succeed(&mut Command::new(docker_folder().join("secrets.sh")));
    for profile in ["core", "full", "offline"] {
        let variables = format!("env/{profile}.env");
        let arguments = ["-f", "compose.yaml", "--env-file", &variables];
        let mut seen = Vec::new();
        for compose in Compose::all() {
            let ask = |options: &[&str]| {
                let mut command = compose.command();
                command.current_dir(docker_folder()).args(arguments);
                succeed(command.args(["--profile", profile, "config"]).args(options))
            };
            assert_eq!(ask(&["-q"]).trim(), "", "{compose:?} printed warnings");
            let listed = ask(&["--services"]);
            let services: BTreeSet<String> = listed.lines().map(str::to_owned).collect();
            assert!(services.contains("nginx"), "{compose:?}: {services:?}");
            seen.push(services);
        }
        // Version 1 lists all services, regardless of the profile.
        if let [two, one] = &seen[..] {
            assert!(two.is_subset(one), "{seen:?}");
            assert!(profile != "full" || two == one, "{seen:?}");
        }
    }
}

mod long {
    use super::{has_engine, run_on_one_stack, run_on_separate_stacks};

    #[test]
    fn the_platform_scales_survives_failures_and_restarts_with_tls() {
        if has_engine() {
            run_on_one_stack();
        }
    }

    #[test]
    fn the_platform_survives_an_interrupted_start_and_starts_with_tls() {
        if has_engine() {
            run_on_separate_stacks();
        }
    }
}
