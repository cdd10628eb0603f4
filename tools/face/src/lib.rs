//! Health and metrics endpoints for processes other than nodes: `/health`, `/health/live`, `/health/ready` and
//! `/metrics` on a small HTTP/1.1 listener, for probes, Prometheus and operators.
//!
//! The listener is read-only, and limits the number and lifetime of connections. Each serves one request and says so,
//! which keeps a timeout or a stop from closing it under the next one. Nodes have their own HTTP server.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tracing::debug;

/// Maximum number of open connections; further ones wait.
const CONNECTIONS_MAX: usize = 64;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a connection. Scrapes and probes are short.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

const JSON: &str = "application/json";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

/// The health and metrics that a process exposes.
pub trait Face: Send + Sync + 'static {
    /// Checks whether the process can do its work.
    ///
    /// # Errors
    /// The reason why it is not ready.
    fn ready(&self) -> Result<(), String>;

    /// Returns its detailed state; `status` is `ok` or `down`.
    fn health(&self) -> Value;

    /// Returns its metrics in the Prometheus text format.
    fn metrics(&self) -> String;

    /// Returns the path and current body of an additional plain-text route, if any.
    fn more(&self) -> Option<(&'static str, String)> {
        None
    }
}

/// Serves in the background until `stopping` becomes true. Returns the bound address.
///
/// # Errors
/// When the address cannot be bound.
pub async fn serve(
    address: SocketAddr,
    face: Arc<impl Face>,
    mut stopping: watch::Receiver<bool>,
) -> std::io::Result<SocketAddr> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    tokio::spawn(async move {
        loop {
            // The semaphore is never closed.
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
                return;
            };
            let accepted = tokio::select! {
                _ = stopping.wait_for(|stop| *stop) => return,
                accepted = listener.accept() => accepted,
            };
            let Ok((stream, _)) = accepted else {
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let face = Arc::clone(&face);
            tokio::spawn(async move {
                let service = service_fn(move |request: Request<Incoming>| {
                    let response = respond(request.method(), request.uri().path(), &*face);
                    async move { Ok::<_, Infallible>(response) }
                });
                let connection = http1::Builder::new()
                    .keep_alive(false)
                    .timer(TokioTimer::new())
                    .header_read_timeout(HEADER_TIMEOUT)
                    .serve_connection(TokioIo::new(stream), service);
                match tokio::time::timeout(CONNECTION_TIMEOUT, connection).await {
                    Ok(Ok(())) | Err(_) => {}
                    Ok(Err(error)) => debug!(%error, "connection closed"),
                }
                drop(permit);
            });
        }
    });
    Ok(address)
}

fn respond(method: &Method, path: &str, face: &impl Face) -> Response<Full<Bytes>> {
    let json = |status, document: &Value| build_response(status, JSON, document.to_string());
    if !matches!(*method, Method::GET | Method::HEAD) {
        let detail = json!({"detail": "only GET and HEAD are supported"});
        let mut refused = json(StatusCode::METHOD_NOT_ALLOWED, &detail);
        let allowed = HeaderValue::from_static("GET, HEAD");
        refused.headers_mut().insert(header::ALLOW, allowed);
        return refused;
    }
    let ready = face.ready();
    let status = match ready {
        Ok(()) => StatusCode::OK,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    let more = face.more();
    match (path, ready, more) {
        ("/health/live", ..) => json(StatusCode::OK, &json!({"status": "alive"})),
        ("/health/ready", Ok(()), _) => json(status, &json!({"status": "ready"})),
        ("/health/ready", Err(reason), _) => {
            json(status, &json!({"status": "not ready", "reason": reason}))
        }
        ("/health", ..) => json(status, &face.health()),
        ("/metrics", ..) => build_response(StatusCode::OK, PROMETHEUS, face.metrics()),
        (path, _, Some((known, text))) if path == known => {
            build_response(StatusCode::OK, TEXT, text)
        }
        (_, _, more) => {
            let more = more.map_or(String::new(), |(route, _)| format!(", {route}"));
            let detail = format!(
                "not found; available paths: /health, /health/live, /health/ready, /metrics{more}"
            );
            json(StatusCode::NOT_FOUND, &json!({ "detail": detail }))
        }
    }
}

fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: String,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Worker(Result<(), String>);

    impl Face for Worker {
        fn ready(&self) -> Result<(), String> {
            self.0.clone()
        }

        fn health(&self) -> Value {
            json!({"status": if self.0.is_ok() { "ok" } else { "down" }})
        }

        fn metrics(&self) -> String {
            "torc_x 1\n".to_owned()
        }

        fn more(&self) -> Option<(&'static str, String)> {
            Some(("/draining", "node-4\n".to_owned()))
        }
    }

    #[tokio::test]
    async fn a_response_announces_the_end_of_its_connection() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let (_stop, stopping) = watch::channel(false);
        let serving = serve(
            ([127, 0, 0, 1], 0).into(),
            Arc::new(Worker(Ok(()))),
            stopping,
        );
        let address = serving.await.expect("a port");
        let mut stream = tokio::net::TcpStream::connect(address)
            .await
            .expect("connect");
        let request = b"GET /metrics HTTP/1.1\r\nhost: torc.test\r\n\r\n";
        stream.write_all(request).await.expect("send");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("read");
        assert!(response.contains("connection: close\r\n"), "{response}");
    }

    #[test]
    fn route_status_reflects_readiness() {
        let (healthy, unhealthy) = (Worker(Ok(())), Worker(Err("no broker".to_owned())));
        for (path, if_healthy, if_unhealthy) in [
            ("/health/live", 200, 200),
            ("/health/ready", 200, 503),
            ("/health", 200, 503),
            ("/metrics", 200, 200),
            ("/draining", 200, 200),
            ("/", 404, 404),
        ] {
            let status = |worker| respond(&Method::GET, path, worker).status().as_u16();
            assert_eq!(
                (status(&healthy), status(&unhealthy)),
                (if_healthy, if_unhealthy),
                "{path}"
            );
        }
        let refused = respond(&Method::POST, "/health", &healthy);
        assert_eq!(refused.status(), 405);
        assert_eq!(refused.headers()[header::ALLOW], "GET, HEAD");
    }
}
