//! The HTTP connection to an OpenTelemetry collector.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use opentelemetry_http::{HttpClient, HttpError};
use torc_client::Credentials;

use crate::config::Otlp;
use crate::logs::{info, warn};

const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Sends the exporter thread's requests, and logs when they begin and cease to fail.
#[derive(Clone, Debug)]
pub(super) struct Collector {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: tokio::runtime::Handle,
    is_failing: Arc<AtomicBool>,
}

impl Collector {
    pub(super) fn new(settings: &Otlp) -> Result<Self, HttpError> {
        let mut credentials = Credentials::default();
        if let Some(ca) = &settings.ca {
            credentials = credentials.with_ca_file(ca)?;
        }
        let credentials = credentials.for_addresses(std::slice::from_ref(&settings.endpoint));
        Ok(Self {
            client: Client::builder(TokioExecutor::new())
                .build(credentials.connector(HttpConnector::new())),
            runtime: tokio::runtime::Handle::current(),
            is_failing: Arc::default(),
        })
    }

    /// Returns whether the last export failed.
    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    async fn send(self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let exchange = async {
            let (parts, body) = self
                .client
                .request(request.map(Full::new))
                .await?
                .into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
            Ok::<_, HttpError>(Response::from_parts(parts, body.to_bytes()))
        };
        tokio::time::timeout(TIMEOUT, exchange).await?
    }
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let url = request.uri().clone();
        let result = self.runtime.spawn(self.clone().send(request)).await?;
        let error = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(response.status().to_string()),
            Err(error) => Some(root_cause(error.as_ref())),
        };
        match (
            self.is_failing.swap(error.is_some(), Ordering::Relaxed),
            error,
        ) {
            (false, Some(error)) => {
                warn!(%url, %error, "cannot export traces; `otlp.endpoint` must accept OTLP over HTTP, usually on port 4318");
            }
            (true, None) => info!(%url, "exporting traces again"),
            _ => {}
        }
        result
    }
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
