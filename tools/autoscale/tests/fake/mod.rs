//! Prometheus, a node and a Docker engine as far as the autoscaler asks them: one state behind three listeners.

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

/// For anything to happen: longer than the time for which a node is drained.
const SOON: Duration = Duration::from_secs(60);
pub(crate) const PROJECT: &str = "p";

/// What there is.
#[derive(Debug, Default)]
pub(crate) struct World {
    /// What each query finds.
    pub(crate) loads: BTreeMap<&'static str, f64>,
    /// `member`, `joining` or `leaving`, by name.
    pub(crate) members: BTreeMap<String, &'static str>,
    pub(crate) ring_version: u64,
    /// Labels and whether it runs, by name.
    pub(crate) containers: BTreeMap<String, (Value, bool)>,
    /// Labels by name.
    pub(crate) volumes: BTreeMap<String, Value>,
    /// How often the ring was looked at.
    pub(crate) looks: usize,
}

/// A platform of one node, a worker, and what the autoscaler makes of it.
pub(crate) struct Pretended {
    world: Arc<Mutex<World>>,
    pub(crate) prometheus: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) engine: PathBuf,
}

impl Pretended {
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
        let of = Arc::clone(&world);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(answer(stream, Arc::clone(&of)));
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

    /// A node that was added long ago.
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

    /// Until the autoscaler has gone round once more, whatever it is at now.
    pub(crate) async fn round(&self) {
        // The ring is asked twice in each round.
        let looks = self.world().looks + 6;
        self.until("a round", |world| world.looks > looks).await;
    }

    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&World) -> bool) {
        let began = Instant::now();
        while !holds(&self.world()) {
            assert!(began.elapsed() < SOON, "{what}: {:#?}", *self.world());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for Pretended {
    fn drop(&mut self) {
        // Where it is left, nobody is hurt.
        let _ = std::fs::remove_file(&self.engine);
    }
}

async fn listen(world: &Arc<Mutex<World>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
    let address = listener.local_addr().expect("an address");
    let world = Arc::clone(world);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer(stream, Arc::clone(&world)));
        }
    });
    address
}

/// One request of HTTP/1.1 with its answer.
async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin, world: Arc<Mutex<World>>) {
    let mut stream = BufReader::new(stream);
    let (mut head, mut length) = (Vec::new(), 0);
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
        head.push(line.to_owned());
    }
    let Some(first) = head.first() else {
        return;
    };
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.expect("a body");
    let body = serde_json::from_slice(&body).unwrap_or_default();
    let (method, target) = first.split_once(' ').expect("a request");
    let target = target.split(' ').next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = percent_decode_str(query).decode_utf8_lossy();
    let answer = world.lock().answer(method, path, &query, &body).to_string();
    let length = answer.len();
    let answer = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{answer}"
    );
    // The autoscaler may have been stopped.
    let _ = stream.write_all(answer.as_bytes()).await;
}

/// Whether all labels are there that a query asks for.
fn wanted(query: &str, labels: &Value) -> bool {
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
    /// Name of a node or worker that was added and runs.
    pub(crate) fn added(&self, kind: &str) -> Option<String> {
        let mut all = self.containers.values();
        let (labels, _) = all.find(|(labels, runs)| *runs && labels["torc.added"] == kind)?;
        labels["torc.name"].as_str().map(str::to_owned)
    }

    fn answer(&mut self, method: &str, path: &str, query: &str, body: &Value) -> Value {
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
                    .filter(|(_, (labels, _))| wanted(query, labels));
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
                    .filter(|(_, labels)| wanted(query, labels));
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
            other => panic!("nobody answers {other:?}"),
        }
    }

    /// `GET /ring` and `GET /ring/change` in one.
    fn ring(&mut self) -> Value {
        self.looks += 1;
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

/// What is answered there; empty while nobody listens.
pub(crate) async fn get(address: SocketAddr, path: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address).await else {
        return String::new();
    };
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    let mut answer = Vec::new();
    if stream.write_all(request.as_bytes()).await.is_ok() {
        let _ = copy(&mut stream, &mut answer).await;
    }
    String::from_utf8_lossy(&answer).into_owned()
}
