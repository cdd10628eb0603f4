//! A worker's HTTP client for the nodes, with failover to the next node.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use torc_client::Credentials;

use super::{classify, content_type};
use crate::log_rate_limiter::LogRateLimiter;
use crate::logs::warn;
use crate::side::envelope::WRITE_ID;

/// Timeout for one node's response; longer than the nodes' own deadline.
const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// Shorter than the nodes' idle timeout, so that the worker is the one to close an idle connection.
const IDLE_MAX: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// The nodes count as unreachable once all requests have failed for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// The result of sending a message to the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The write was stored, or superseded.
    Stored {
        /// A newer version already exists.
        superseded: bool,
    },
    /// No node can store it now.
    Unavailable,
    /// Its bucket is read-only, or its replicas are down or full. Other writes may succeed.
    Blocked,
    /// A node refused it, but a retry may succeed.
    Refused(String),
    /// It can never be stored.
    Never(String),
    /// The message is not a valid queued write.
    Poison(String),
}

pub(super) struct Nodes {
    addresses: Vec<String>,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    credentials: Credentials,
    warnings: LogRateLimiter,
    started: Instant,
    next: AtomicUsize,
    /// Since when requests have got no response, or only a rejection of the token.
    failing_since: Mutex<Option<Instant>>,
}

impl Nodes {
    pub(super) fn new(addresses: &[String], credentials: Credentials) -> Self {
        let credentials = credentials.for_addresses(addresses);
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_MAX));
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_MAX)
            .build(credentials.connector(connector));
        let bare = |address: &String| {
            let address = address
                .trim_start_matches("http://")
                .trim_start_matches("https://");
            address.trim_end_matches('/').to_owned()
        };
        Self {
            addresses: addresses.iter().map(bare).collect(),
            client,
            credentials,
            warnings: LogRateLimiter::new(1),
            started: Instant::now(),
            next: AtomicUsize::new(0),
            failing_since: Mutex::default(),
        }
    }

    pub(super) fn are_unreachable(&self) -> bool {
        self.failing_since
            .lock()
            .is_some_and(|it| it.elapsed() >= UNREACHABLE_AFTER)
    }

    /// Updates [`Self::are_unreachable`] with an empty message, which no node stores.
    pub(super) async fn probe(&self) {
        self.store(&Bytes::new()).await;
    }

    fn record_contact(&self, is_reached: bool) {
        let mut since = self.failing_since.lock();
        *since = (!is_reached).then(|| since.unwrap_or_else(Instant::now));
    }

    pub(super) async fn store(&self, message: &Bytes) -> Answer {
        self.ask("/writes", message, None).await
    }

    /// The `id` identifies a write whose message the nodes no longer accept.
    pub(super) async fn give_up(&self, message: &Bytes, id: Option<&str>, reason: &str) -> Answer {
        // Truncate the reason, and replace characters that a query string would have to escape.
        let fit = |c: char| if c.is_ascii_alphanumeric() { c } else { '+' };
        let reason: String = reason.chars().take(200).map(fit).collect();
        self.ask(&format!("/writes?give_up={reason}"), message, id)
            .await
    }

    /// Tries each node once, in turn, until one gives a response other than `Unavailable` or `Blocked`.
    async fn ask(&self, target: &str, message: &Bytes, id: Option<&str>) -> Answer {
        let mut failure = Answer::Unavailable;
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        for at in 0..self.addresses.len() {
            let at = first.wrapping_add(at) % self.addresses.len();
            let Some(address) = self.addresses.get(at) else {
                continue;
            };
            match timeout(TIMEOUT, self.ask_one(address, target, message, id)).await {
                Ok(Some(Answer::Unavailable) | None) => {}
                Err(_) => self.record_contact(false),
                Ok(Some(Answer::Blocked)) => failure = Answer::Blocked,
                Ok(Some(answer)) => return answer,
            }
        }
        failure
    }

    /// Logs at most once in ten seconds.
    pub(super) fn warn(&self, node: &str, reason: &str) {
        if self
            .warnings
            .admits(self.started.elapsed().as_secs() / 10)
            .is_some()
        {
            warn!(
                node,
                reason, "cannot deliver a queued write; it stays queued"
            );
        }
    }

    async fn ask_one(
        &self,
        address: &str,
        target: &str,
        message: &Bytes,
        id: Option<&str>,
    ) -> Option<Answer> {
        let (name, value) = content_type();
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(format!("{}://{address}{target}", self.credentials.scheme()))
            .header(name, value)
            .body(Full::new(message.clone()))
            .ok()?;
        // Anyone with access to the broker can set the id, and nodes refuse a request with oversized headers.
        let id = id.filter(|id| id.len() <= torc_protocol::queued::ID_TEXT_MAX);
        if let Some(id) = id.and_then(|id| HeaderValue::from_str(id).ok()) {
            request.headers_mut().insert(WRITE_ID, id);
        }
        if let Some(token) = self.credentials.authorization() {
            request
                .headers_mut()
                .insert(http::header::AUTHORIZATION, token.clone());
        }
        let response = self.client.request(request).await;
        self.record_contact(response.as_ref().is_ok_and(|it| it.status() != 401));
        let response = response
            .inspect_err(|error| self.warn(address, &format!("{error:?}")))
            .ok()?;
        let status = response.status();
        let superseded = response.headers().contains_key("x-torc-superseded");
        let problem = problem(response).await;
        let (kind, detail) =
            problem.unwrap_or_else(|| (String::new(), format!("a node responded with {status}")));
        let answer = classify(status, superseded, &kind, detail.clone());
        if matches!(status.as_u16(), 401 | 403) || answer == Answer::Blocked {
            self.warn(address, &detail);
        }
        Some(answer)
    }
}

/// Returns the last part of a problem document's `type`, and its `detail`.
async fn problem(response: Response<Incoming>) -> Option<(String, String)> {
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX);
    let body = body.collect().await.ok()?.to_bytes();
    let document: serde_json::Value = serde_json::from_slice(&body).ok()?;
    let kind = document["type"].as_str()?.rsplit(':').next()?;
    Some((kind.to_owned(), document["detail"].as_str()?.to_owned()))
}
