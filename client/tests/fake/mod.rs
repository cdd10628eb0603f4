//! A fake node that responds as a test scripts it, and records its requests.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The reaction of a fake node to a request.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Responds with a status, additional header lines and a body.
    Respond(u16, String, String),
    /// Reads the request and closes the connection.
    HangUp,
    /// Reads the request and never responds.
    Hang,
}

/// A received request: `(method and target, header section, body)`.
pub(crate) type ReceivedRequest = (String, String, Vec<u8>);

/// A node on a free loopback port. It stops with the runtime.
#[derive(Clone)]
pub(crate) struct FakeNode {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
}

impl FakeNode {
    /// Starts a node. `action` chooses the reaction to each request from its request line.
    pub(crate) async fn start(action: impl Fn(&str) -> Action + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let node = Self {
            address,
            requests: Arc::default(),
        };
        let requests = Arc::clone(&node.requests);
        let action = Arc::new(action);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (action, requests) = (Arc::clone(&action), Arc::clone(&requests));
                tokio::spawn(async move { serve(stream, &*action, &requests).await });
            }
        });
        node
    }

    /// Starts a node that always sends the same response.
    pub(crate) async fn responding(status: u16, headers: &str, body: &str) -> Self {
        let response = Action::Respond(status, headers.to_owned(), body.to_owned());
        Self::start(move |_| response.clone()).await
    }

    pub(crate) fn name(&self) -> String {
        self.address.to_string()
    }

    /// Returns the requests in order of arrival, without the client's background fetches of the ring.
    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests
            .iter()
            .filter(|(line, ..)| line != "GET /ring")
            .cloned()
            .collect()
    }

    pub(crate) fn request_lines(&self) -> Vec<String> {
        self.requests().into_iter().map(|(line, ..)| line).collect()
    }
}

async fn serve(
    mut stream: TcpStream,
    action: &(dyn Fn(&str) -> Action + Send + Sync),
    requests: &Mutex<Vec<ReceivedRequest>>,
) {
    let mut pending = Vec::new();
    while let Some((line, head, body)) = read_request(&mut stream, &mut pending).await {
        let action = action(&line);
        let is_head = line.starts_with("HEAD ");
        requests
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((line, head, body));
        match action {
            Action::Respond(status, headers, body) => {
                let length = if status == 204 || status == 304 {
                    String::new()
                } else {
                    format!("content-length: {}\r\n", body.len())
                };
                let body = if is_head { "" } else { &body };
                let text = format!("HTTP/1.1 {status} x\r\n{length}{headers}\r\n{body}");
                if stream.write_all(text.as_bytes()).await.is_err() {
                    return;
                }
            }
            Action::HangUp => return,
            Action::Hang => tokio::time::sleep(Duration::from_secs(60)).await,
        }
    }
}

async fn read_request(stream: &mut TcpStream, pending: &mut Vec<u8>) -> Option<ReceivedRequest> {
    let end = loop {
        if let Some(end) = pending.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
            break end + 4;
        }
        if stream.read_buf(pending).await.ok()? == 0 {
            return None;
        }
    };
    let head = String::from_utf8_lossy(&pending[..end]).to_ascii_lowercase();
    let line = String::from_utf8_lossy(&pending[..end])
        .lines()
        .next()?
        .trim_end_matches(" HTTP/1.1")
        .to_owned();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .and_then(|length| length.parse().ok())
        .unwrap_or(0);
    while pending.len() < end + length {
        if stream.read_buf(pending).await.ok()? == 0 {
            return None;
        }
    }
    let body = pending[end..end + length].to_vec();
    pending.drain(..end + length);
    Some((line, head, body))
}

/// Returns an address on which nothing listens.
pub(crate) async fn unused_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    listener.local_addr().expect("address").to_string()
}

/// Returns a response with a problem document and an optional `outcome`.
pub(crate) fn problem(status: u16, kind: &str, outcome: Option<&str>) -> Action {
    let outcome = outcome.map_or(String::new(), |outcome| {
        format!(r#","outcome":"{outcome}""#)
    });
    let body = format!(
        r#"{{"type":"urn:torc:problem:{kind}","title":"{kind}","status":{status},"detail":"here","required":2,"received":1{outcome}}}"#
    );
    Action::Respond(
        status,
        "content-type: application/problem+json\r\n".to_owned(),
        body,
    )
}
