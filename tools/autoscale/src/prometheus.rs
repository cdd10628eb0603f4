//! Queries a single number from Prometheus.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

/// The timeout of one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A Prometheus client.
#[derive(Clone, Debug)]
pub(crate) struct Prometheus {
    address: String,
    client: Client<HttpConnector, Empty<Bytes>>,
}

/// The error of a query.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PrometheusError {
    #[error("Prometheus at {address} did not respond within {QUERY_TIMEOUT:?}")]
    Timeout { address: String },
    #[error("Prometheus at {address}: {source}")]
    Unreachable {
        address: String,
        source: hyper_util::client::legacy::Error,
    },
    #[error("Prometheus at {address} sent an invalid query response with status {status}: {body}")]
    InvalidResponse {
        address: String,
        status: u16,
        body: String,
    },
}

impl Prometheus {
    /// Creates a client. `address` is `host:port`, with or without `http://`.
    pub(crate) fn new(address: &str) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Self {
            address: address
                .trim_start_matches("http://")
                .trim_end_matches('/')
                .to_owned(),
            client: Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(QUERY_TIMEOUT)
                .build(connector),
        }
    }

    /// Returns the first value of an instant query; `None` if the result is empty or not a finite number.
    pub(crate) async fn number(&self, query: &str) -> Result<Option<f64>, PrometheusError> {
        match timeout(QUERY_TIMEOUT, self.fetch(query)).await {
            Ok(result) => result,
            Err(_) => Err(PrometheusError::Timeout {
                address: self.address.clone(),
            }),
        }
    }

    async fn fetch(&self, query: &str) -> Result<Option<f64>, PrometheusError> {
        let invalid = |status: u16, body: &[u8]| PrometheusError::InvalidResponse {
            address: self.address.clone(),
            status,
            body: String::from_utf8_lossy(&body[..body.len().min(200)]).into_owned(),
        };
        let query = utf8_percent_encode(query, NON_ALPHANUMERIC);
        let uri = format!("http://{}/api/v1/query?query={query}", self.address);
        let Ok(uri) = uri.parse() else {
            return Err(invalid(0, b"invalid address"));
        };
        let unreachable = |source| PrometheusError::Unreachable {
            address: self.address.clone(),
            source,
        };
        let response = self.client.get(uri).await.map_err(unreachable)?;
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        let Ok(body) = body.collect().await else {
            return Err(invalid(status, b"(truncated)"));
        };
        let body = body.to_bytes();
        match parse(&body) {
            Some(QueryResult::Number(number)) => Ok(Some(number)),
            Some(QueryResult::NoData) => Ok(None),
            None => Err(invalid(status, &body)),
        }
    }
}

/// The result of a query.
#[derive(Clone, Copy, Debug, PartialEq)]
enum QueryResult {
    Number(f64),
    NoData,
}

/// Parses a query response. Returns `None` if it is invalid.
fn parse(body: &[u8]) -> Option<QueryResult> {
    let result: serde_json::Value = serde_json::from_slice(body).ok()?;
    let data = (result["status"] == "success").then_some(&result["data"])?;
    let value = match data["resultType"].as_str()? {
        "vector" => match data["result"].as_array()?.first() {
            Some(series) => &series["value"],
            None => return Some(QueryResult::NoData),
        },
        "scalar" => &data["result"],
        _ => return None,
    };
    let number: f64 = value[1].as_str()?.parse().ok()?;
    Some(if number.is_finite() {
        QueryResult::Number(number)
    } else {
        QueryResult::NoData
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_distinguishes_numbers_no_data_and_invalid_responses() {
        let vector = |values: &str| {
            format!(
                r#"{{"status":"success","data":{{"resultType":"vector","result":[{values}]}}}}"#
            )
        };
        let one = vector(r#"{"metric":{},"value":[1700000000.1,"2.5"]}"#);
        assert_eq!(parse(one.as_bytes()), Some(QueryResult::Number(2.5)));
        assert_eq!(parse(vector("").as_bytes()), Some(QueryResult::NoData));
        let none = vector(r#"{"metric":{},"value":[1700000000.1,"NaN"]}"#);
        assert_eq!(parse(none.as_bytes()), Some(QueryResult::NoData));
        let scalar = r#"{"status":"success","data":{"resultType":"scalar","result":[1,"3"]}}"#;
        assert_eq!(parse(scalar.as_bytes()), Some(QueryResult::Number(3.0)));
        for invalid in [
            "",
            "<html>",
            "{}",
            r#"{"status":"error","error":"parse error"}"#,
        ] {
            assert_eq!(parse(invalid.as_bytes()), None, "{invalid}");
        }
    }
}
