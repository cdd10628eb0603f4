//! The control channel of a running demo: a Unix socket in a directory that only this user can access.
//!
//! Each connection carries one request and one reply, each a line of JSON. This is not a public interface.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::support::errors::Unreachable;

/// Maximum line length.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Timeouts for receiving a request and for producing a reply. A restart waits for the node to stop.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of queued requests.
const PENDING_MAX: usize = 16;

/// An action on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    Kill,
    Pause,
    Resume,
    Restart,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "request")]
pub(crate) enum ControlRequest {
    List,
    Act {
        action: Action,
        node: u16,
    },
    Add {
        region: Option<String>,
    },
    /// Cuts the links between nodes of different groups. An empty list restores all links.
    Partition {
        groups: Vec<Vec<u16>>,
    },
}

/// A node in `torc demo ls`; its JSON is a stable interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeView {
    pub(crate) node: usize,
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) pid: Option<u32>,
    pub(crate) http: String,
    pub(crate) admin: String,
    pub(crate) peer: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) resp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) region: Option<String>,
    pub(crate) log: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "reply")]
pub(crate) enum ControlReply {
    Nodes { nodes: Vec<NodeView> },
    Done { message: String, admin: String },
    Refused { reason: String },
}

/// A request and the channel for its reply.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub(crate) request: ControlRequest,
    pub(crate) reply: oneshot::Sender<ControlReply>,
}

/// The demo's side of the control channel.
#[derive(Debug)]
pub(crate) struct ControlSocket {
    requests: mpsc::Receiver<PendingRequest>,

    path: PathBuf,
}

impl ControlSocket {
    /// Listens on a socket named after this process's id.
    pub(crate) fn open() -> anyhow::Result<Self> {
        let directory = directory();
        make_private(&directory)?;
        let path = directory.join(format!("demo-{}.sock", std::process::id()));
        // A killed process with the same id may have left the socket behind.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot remove {}", path.display()));
            }
            _ => {}
        }
        let listener = UnixListener::bind(&path)
            .with_context(|| format!("cannot listen on {}", path.display()))?;
        let (sender, requests) = mpsc::channel(PENDING_MAX);
        tokio::spawn(accept(listener, sender));
        Ok(Self { requests, path })
    }

    /// Waits for the next request.
    pub(crate) async fn next(&mut self) -> PendingRequest {
        match self.requests.recv().await {
            Some(pending) => pending,
            // The accept loop holds a sender until the runtime ends.
            None => std::future::pending().await,
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // If this fails, the next command removes the stale socket. The last demo to exit removes the directory.
        let _ = fs::remove_file(&self.path);
        let _ = fs::remove_dir(directory());
    }
}

async fn accept(listener: UnixListener, requests: mpsc::Sender<PendingRequest>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::spawn(serve(stream, requests.clone()));
            }
            // Out of file descriptors: an immediate retry would fail too.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn serve(mut stream: UnixStream, requests: mpsc::Sender<PendingRequest>) {
    let Ok(Some(request)) =
        timeout(REQUEST_TIMEOUT, read_line::<ControlRequest>(&mut stream)).await
    else {
        return;
    };
    let (reply, replied) = oneshot::channel();
    let response = match requests.try_send(PendingRequest { request, reply }) {
        Ok(()) => replied.await.ok(),
        Err(_) => Some(ControlReply::Refused {
            reason: "too many pending commands".to_owned(),
        }),
    };
    if let Some(response) = response {
        // The requester may have disconnected.
        let _ = timeout(REQUEST_TIMEOUT, write_line(&mut stream, &response)).await;
    }
}

async fn read_line<T: serde::de::DeserializeOwned>(stream: &mut UnixStream) -> Option<T> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX))
        .read_line(&mut line)
        .await
        .ok()?;
    serde_json::from_str(&line).ok()
}

async fn write_line(stream: &mut UnixStream, value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

/// Sends a request to the demo with this process id, or to the only running demo.
pub(crate) async fn send_request(
    pid: Option<u32>,
    request: &ControlRequest,
) -> anyhow::Result<ControlReply> {
    let mut stream = find(pid).await?;
    let exchange = async {
        write_line(&mut stream, request).await.ok()?;
        read_line::<ControlReply>(&mut stream).await
    };
    timeout(REPLY_TIMEOUT, exchange)
        .await
        .ok()
        .flatten()
        .with_context(|| {
            format!(
                "the demo did not respond within {} s",
                REPLY_TIMEOUT.as_secs()
            )
        })
}

/// Connects to the demo with this process id, or to the only running demo. Removes stale sockets.
async fn find(pid: Option<u32>) -> anyhow::Result<UnixStream> {
    let directory = directory();
    let mut found = Vec::new();
    for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| {
            name.strip_prefix("demo-")?
                .strip_suffix(".sock")?
                .parse::<u32>()
                .ok()
        });
        let Some(number) = number else { continue };
        match UnixStream::connect(entry.path()).await {
            Ok(stream) => found.push((number, stream)),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                // Another command may have removed it at the same time.
                let _ = fs::remove_file(entry.path());
            }
            Err(_) => {}
        }
    }
    let running = found.iter().map(|(pid, _)| pid.to_string());
    let running = running.collect::<Vec<_>>().join(", ");
    if let Some(pid) = pid {
        found.retain(|(number, _)| *number == pid);
    }
    match found.len() {
        0 if !running.is_empty() => {
            bail!("no demo has this process id; running demos: {running}")
        }
        0 => Err(Unreachable("no demo is running; start one with `torc demo`".to_owned()).into()),
        1 => Ok(found.remove(0).1),
        _ => bail!("several demos are running; select one with --demo: {running}"),
    }
}

/// Returns this user's runtime directory for demo sockets.
fn directory() -> PathBuf {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR")
        .map(PathBuf::from)
        .filter(|path| path.is_dir());
    match runtime {
        Some(path) => path.join("torc"),
        None => std::env::temp_dir().join(format!("torc-{}", nix::unistd::geteuid())),
    }
}

/// Creates the directory. Fails if another user owns it or can write to it.
fn make_private(directory: &Path) -> anyhow::Result<()> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(error).with_context(|| format!("cannot create {}", directory.display()));
        }
        _ => {}
    }
    let found = fs::symlink_metadata(directory)
        .with_context(|| format!("cannot stat {}", directory.display()))?;
    let is_own = found.is_dir()
        && found.uid() == nix::unistd::geteuid().as_raw()
        && found.mode() & 0o022 == 0;
    if !is_own {
        bail!(
            "{} is owned or writable by another user; remove it",
            directory.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_listing_json_is_stable() {
        let view = NodeView {
            node: 1,
            name: "node-1".into(),
            state: "running".into(),
            pid: Some(7),
            http: "127.0.0.1:8081".into(),
            admin: "127.0.0.1:9081".into(),
            peer: "127.0.0.1:7081".into(),
            resp: None,
            region: None,
            log: "/tmp/node-1.log".into(),
        };
        let expected = r#"{"node":1,"name":"node-1","state":"running","pid":7,"http":"127.0.0.1:8081","admin":"127.0.0.1:9081","peer":"127.0.0.1:7081","log":"/tmp/node-1.log"}"#;
        assert_eq!(serde_json::to_string(&view).ok().as_deref(), Some(expected));
    }

    #[test]
    fn world_writable_directory_is_rejected() {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir().expect("a directory");
        let private = directory.path().join("own");
        make_private(&private).expect("create");
        make_private(&private).expect("reuse");
        fs::set_permissions(&private, fs::Permissions::from_mode(0o777)).expect("chmod");
        assert!(make_private(&private).is_err());
    }
}
