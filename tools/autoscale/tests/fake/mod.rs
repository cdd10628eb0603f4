//! Fakes of Prometheus, a node and a Docker engine, as far as the autoscaler uses them. All three share one state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
};
use tokio::io::{BufReader, copy};
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// The timeout of every wait. It exceeds the time for which a node is drained.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const PROJECT: &str = "p";

/// The state of the fakes.
#[derive(Debug, Default)]
pub(crate) struct World {
    /// The result of each query.
    pub(crate) loads: BTreeMap<&'static str, f64>,
    /// `member`, `joining` or `leaving`, by name.
    pub(crate) members: BTreeMap<String, &'static str>,
    pub(crate) ring_version: u64,
    /// The labels of each container and whether it runs, by name.
    pub(crate) containers: BTreeMap<String, (Value, bool)>,
    /// Labels by name.
    pub(crate) volumes: BTreeMap<String, Value>,
    /// The number of requests for the ring.
    pub(crate) ring_requests: usize,
}

/// A fake platform with one node, one worker, and whatever the autoscaler adds.
pub(crate) struct FakePlatform {
    world: Arc<Mutex<World>>,
    pub(crate) prometheus: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) engine: PathBuf,
}

impl FakePlatform {
    pub(crate) async fn start(name: &str) -> Self {
        let mut world = World::default();
        world.members.insert("node-1".to_owned(), "member");
        for service in ["node-1", "worker-1", "pki"] {
            let labels = json!({
                "com.docker.compose.project": PROJECT, "com.docker.compose.service": service,
                "torc.role": if service == "worker-1" { "worker" } else { "other" },
            });
            let container = format!("{PROJECT}-{service}-1");
            world.containers.insert(container, (labels, true));
        }
        let world = Arc::new(Mutex::new(world));
        let file = format!("torc-autoscale-{}-{name}", std::process::id());
        let engine = std::env::temp_dir().join(file);
        let listener = UnixListener::bind(&engine).expect("a socket");
        let shared = Arc::clone(&world);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Self {
            prometheus: listen(&world).await,
            admin: listen(&world).await,
            engine,
            world,
        }
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    /// Adds a node that the autoscaler created long ago.
    pub(crate) fn add_node(&self, name: &str, state: &'static str) {
        let labels = json!({
            "torc.project": PROJECT, "torc.added": "node", "torc.name": name, "torc.created": "1",
        });
        let mut world = self.world();
        world.members.insert(name.to_owned(), state);
        let container = format!("{PROJECT}-{name}");
        world.containers.insert(container, (labels.clone(), true));
        world
            .volumes
            .insert(format!("{PROJECT}_{name}-data"), labels);
    }

    /// Waits until the autoscaler has completed another full round.
    pub(crate) async fn round(&self) {
        // The ring is requested twice in each round.
        let ring_requests = self.world().ring_requests + 6;
        self.until("a round", |world| world.ring_requests > ring_requests)
            .await;
    }

    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&World) -> bool) {
        let began = Instant::now();
        while !holds(&self.world()) {
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "{what}: {:#?}",
                *self.world()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for FakePlatform {
    fn drop(&mut self) {
        // A leftover socket file is harmless.
        let _ = std::fs::remove_file(&self.engine);
    }
}

async fn listen(world: &Arc<Mutex<World>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
    let address = listener.local_addr().expect("an address");
    let world = Arc::clone(world);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&world)));
        }
    });
    address
}

/// Serves one HTTP/1.1 request.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, world: Arc<Mutex<World>>) {
    let mut stream = BufReader::new(stream);
    let (mut headers, mut length) = (Vec::new(), 0);
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await.expect("a line");
        let line = line.trim_end();
        if let Some(text) = line.strip_prefix("content-length:") {
            length = text.trim().parse().expect("a length");
        }
        if line.is_empty() {
            break;
        }
        headers.push(line.to_owned());
    }
    let Some(first) = headers.first() else {
        return;
    };
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.expect("a body");
    let body = serde_json::from_slice(&body).unwrap_or_default();
    let (method, target) = first.split_once(' ').expect("a request");
    let target = target.split(' ').next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = percent_decode_str(query).decode_utf8_lossy();
    let response = world
        .lock()
        .respond(method, path, &query, &body)
        .to_string();
    let length = response.len();
    let response = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{response}"
    );
    // The autoscaler may have been stopped.
    let _ = stream.write_all(response.as_bytes()).await;
}

/// Returns whether `labels` match all label filters of a query.
fn matches_filters(query: &str, labels: &Value) -> bool {
    let filters = query
        .split('&')
        .find_map(|part| part.strip_prefix("filters="));
    let filters: Value = serde_json::from_str(filters.unwrap_or("{}")).expect("filters");
    let each = filters["label"].as_array().cloned().unwrap_or_default();
    each.iter().all(|filter| {
        let (name, value) = filter
            .as_str()
            .and_then(|text| text.split_once('='))
            .expect("a label");
        labels[name] == value
    })
}

impl World {
    /// Returns the name of a running node or worker that the autoscaler added.
    pub(crate) fn added(&self, kind: &str) -> Option<String> {
        let mut all = self.containers.values();
        let (labels, _) = all.find(|(labels, runs)| *runs && labels["torc.added"] == kind)?;
        labels["torc.name"].as_str().map(str::to_owned)
    }

    fn respond(&mut self, method: &str, path: &str, query: &str, body: &Value) -> Value {
        let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        match (method, parts.as_slice()) {
            ("GET", ["api", ..]) => {
                let load = self.loads[query.strip_prefix("query=").expect("a query")];
                json!({"status": "success", "data": {"resultType": "scalar", "result": [1, load.to_string()]}})
            }
            ("GET", ["ring", ..]) => self.ring(),
            ("POST", ["ring", "commit"]) => {
                let node = body["changes"][0]["node"].as_str().expect("a node");
                self.members.insert(node.to_owned(), "leaving");
                self.ring_version += 1;
                json!({"config_version": self.ring_version, "ring_version": self.ring_version})
            }
            ("GET", ["version"]) => json!({"ApiVersion": "1.44"}),
            ("GET", ["containers", "json"]) => {
                let all = self
                    .containers
                    .iter()
                    .filter(|(_, (labels, _))| matches_filters(query, labels));
                let all = all.map(|(name, (labels, runs))| {
                    let state = if *runs { "running" } else { "exited" };
                    json!({"Id": name, "Labels": labels, "State": state})
                });
                all.collect()
            }
            ("GET", ["containers", ..]) => json!({"Config": {}, "HostConfig": {}}),
            ("GET", ["volumes"]) => {
                let all = self
                    .volumes
                    .iter()
                    .filter(|(_, labels)| matches_filters(query, labels));
                let all: Value = all.map(|(name, labels)| volume(name, labels)).collect();
                json!({"Volumes": all})
            }
            ("POST", ["volumes", "create"]) => {
                let name = body["Name"].as_str().expect("a name");
                self.volumes.insert(name.to_owned(), body["Labels"].clone());
                volume(name, &body["Labels"])
            }
            ("DELETE", ["volumes", name]) => {
                self.volumes.remove(*name);
                Value::Null
            }
            ("POST", ["containers", "create"]) => {
                let name = query.split('&').find_map(|part| part.strip_prefix("name="));
                let name = name.expect("a name").to_owned();
                self.containers
                    .insert(name, (body["Labels"].clone(), false));
                json!({"Id": "new", "Warnings": []})
            }
            ("POST", ["containers", name, what @ ("start" | "stop")]) => {
                if let Some((_, runs)) = self.containers.get_mut(*name) {
                    *runs = *what == "start";
                }
                Value::Null
            }
            ("POST", ["containers", _, "wait"]) => json!({"StatusCode": 0}),
            ("DELETE", ["containers", name]) => {
                self.containers.remove(*name);
                Value::Null
            }
            other => panic!("unexpected request {other:?}"),
        }
    }

    /// Returns a body that serves both `GET /ring` and `GET /ring/change`.
    fn ring(&mut self) -> Value {
        self.ring_requests += 1;
        let changing = self.members.values().any(|state| *state != "member");
        let members: Value = self
            .members
            .iter()
            .map(|(name, state)| {
                json!({
                    "id": name, "name": name, "zone": "a", "weight": 100, "peer": "", "http": "",
                    "alive": true, "state": state,
                })
            })
            .collect();
        json!({
            "config_version": self.ring_version, "ring_version": self.ring_version, "partition_bits": 1,
            "token_seed": "0", "changing": changing, "members": members,
            "phase": if changing { "moving" } else { "idle" }, "nodes": [], "waiting": [],
        })
    }
}

fn volume(name: &str, labels: &Value) -> Value {
    json!({"Name": name, "Driver": "local", "Mountpoint": "", "Labels": labels, "Options": {}, "Scope": "local"})
}

/// Returns the raw response to a GET, or an empty string if nothing listens.
pub(crate) async fn get(address: SocketAddr, path: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address).await else {
        return String::new();
    };
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    let mut response = Vec::new();
    if stream.write_all(request.as_bytes()).await.is_ok() {
        let _ = copy(&mut stream, &mut response).await;
    }
    String::from_utf8_lossy(&response).into_owned()
}
