//! Unary gRPC calls over plaintext HTTP/2.
//!
//! Like etcd's own client, a worker multiplexes its calls over one connection per address, which lets both
//! sides batch their writes. After a transport failure a caller moves on to the next address.
//!
//! Source: `doc/PROTOCOL-HTTP2.md` in the gRPC repository.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, TE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Uri};
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::Failure;
use crate::address::Address;

/// Length of the prefix of a message: a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Flow-control window, large enough that the server never waits for an update.
const WINDOW_BYTES: u32 = 64 << 20;
/// Delay after every address has refused a connection.
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);

/// The connections of one worker, opened on first use.
#[derive(Clone, Debug)]
pub(crate) struct Pool(Arc<[Endpoint]>);

#[derive(Debug)]
struct Endpoint {
    address: Address,
    sender: Mutex<Option<SendRequest<Bytes>>>,
}

impl Pool {
    pub(crate) fn new(addresses: &[Address]) -> Self {
        let endpoints = addresses.iter().map(|address| Endpoint {
            address: address.clone(),
            sender: Mutex::default(),
        });
        Self(endpoints.collect())
    }
}

impl Endpoint {
    /// Returns a handle to the connection, and reconnects if it was closed.
    async fn sender(&self) -> io::Result<SendRequest<Bytes>> {
        let mut shared = self.sender.lock().await;
        if let Some(sender) = shared.clone()
            && let Ok(sender) = sender.ready().await
        {
            return Ok(sender);
        }
        let sender = Box::pin(self.connect()).await?;
        Ok(shared.insert(sender).clone())
    }

    async fn connect(&self) -> io::Result<SendRequest<Bytes>> {
        let stream = TcpStream::connect(self.address.socket).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .enable_push(false)
            .handshake(stream)
            .await
            .map_err(io::Error::other)?;
        // The task ends when the last handle is dropped. Its errors reach the calls in flight.
        tokio::spawn(connection);
        sender.ready().await.map_err(io::Error::other)
    }
}

/// Makes one call at a time over a [`Pool`].
#[derive(Debug)]
pub(crate) struct Channel {
    pool: Pool,
    current: usize,
    connect_failures: usize,
    deadline: Duration,
}

impl Channel {
    /// Creates a channel that starts with address number `first`.
    pub(crate) fn new(pool: Pool, first: usize, deadline: Duration) -> Self {
        Self {
            current: first % pool.0.len().max(1),
            pool,
            connect_failures: 0,
            deadline,
        }
    }

    /// Calls the method at `path` within the deadline.
    pub(crate) async fn call<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Failure> {
        let exchange = tokio::time::timeout(self.deadline, self.exchange(path, frame(request)));
        match exchange.await.unwrap_or(Err(Failure::Timeout)) {
            Ok(response) => unframe(response),
            Err(failure) => {
                if !matches!(failure, Failure::GrpcStatus(_)) {
                    self.current = (self.current + 1) % self.pool.0.len();
                }
                Err(failure)
            }
        }
    }

    async fn sender(&mut self) -> Result<SendRequest<Bytes>, Failure> {
        match self.pool.0[self.current].sender().await {
            Ok(sender) => {
                self.connect_failures = 0;
                Ok(sender)
            }
            Err(error) => {
                self.connect_failures += 1;
                if self.connect_failures >= self.pool.0.len() {
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                }
                Err(match error.kind() {
                    io::ErrorKind::ConnectionRefused => Failure::ConnectionRefused,
                    _ => Failure::NotConnected,
                })
            }
        }
    }

    async fn exchange(&mut self, path: &'static str, body: Bytes) -> Result<Bytes, Failure> {
        let lost = |_| Failure::ConnectionLost;
        let request =
            headers(&self.pool.0[self.current].address, path).map_err(|_| Failure::NotConnected)?;
        let mut sender = self.sender().await?;
        let (response, mut stream) = sender.send_request(request, false).map_err(lost)?;
        // If the server has already reset the stream, the response says why.
        let _ = stream.send_data(body, true);
        let (response, mut stream) = response.await.map_err(lost)?.into_parts();
        if response.status != http::StatusCode::OK {
            return Err(Failure::Status(response.status.as_u16()));
        }
        let mut body = BytesMut::new();
        while let Some(chunk) = stream.data().await {
            let chunk = chunk.map_err(lost)?;
            // This fails only if the stream is closed, and then the window no longer matters.
            let _ = stream.flow_control().release_capacity(chunk.len());
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(Failure::Malformed);
            }
            body.extend_from_slice(&chunk);
        }
        // An error without a message body has its status in the headers.
        let trailers = stream.trailers().await.map_err(lost)?;
        check_status(trailers.as_ref().unwrap_or(&response.headers))?;
        Ok(body.freeze())
    }
}

fn headers(address: &Address, path: &'static str) -> http::Result<http::Request<()>> {
    let uri = Uri::builder()
        .scheme(Scheme::HTTP)
        .authority(address.text.parse::<Authority>()?)
        .path_and_query(PathAndQuery::from_static(path))
        .build()?;
    http::Request::builder()
        .method(Method::POST)
        .uri(uri)
        .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
        .header(TE, HeaderValue::from_static("trailers"))
        .body(())
}

fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let status = headers.get("grpc-status");
    match status.and_then(|status| status.to_str().ok()?.parse().ok()) {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::GrpcStatus(code)),
        None => Err(Failure::Malformed),
    }
}

fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    let encoded = message.encode(&mut frame);
    debug_assert!(encoded.is_ok(), "the buffer grows on demand");
    frame.freeze()
}

fn unframe<R: Message + Default>(mut body: Bytes) -> Result<R, Failure> {
    if body.len() < PREFIX_BYTES {
        return Err(Failure::Malformed);
    }
    let (compressed, length) = (body.get_u8(), body.get_u32());
    if compressed != 0 || length as usize != body.len() {
        return Err(Failure::Malformed);
    }
    R::decode(body).map_err(|_| Failure::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_exactly_one_uncompressed_message() {
        let message = "value".to_owned();
        let framed = frame(&message);
        assert_eq!(unframe(framed.clone()), Ok(message));
        let truncated = (0..framed.len()).map(|length| framed.slice(..length));
        let compressed = [&[1], &framed[1..]].concat();
        let doubled = framed.repeat(2);
        for body in truncated.chain([compressed.into(), doubled.into()]) {
            assert_eq!(unframe::<String>(body), Err(Failure::Malformed));
        }
    }
}
