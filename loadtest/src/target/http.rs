//! A minimal HTTP/1.1 connection: one request at a time, reused buffers, headers parsed by `httparse`.
//!
//! It is custom code because the load generator must be cheap compared with its target (docs/internals/adr/0021):
//! hyper's client takes about twice the time per operation. It supports what the benchmarked servers send: bodies with
//! a length, chunked bodies, or no body. After a failure or timeout it moves to the next address, as a load balancer
//! would.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use torc_client::Credentials;

use super::Failure;
use crate::address::Address;

/// The maximum number of headers in a response.
const HEADERS_MAX: usize = 64;
/// The maximum size of a response with its headers. It exceeds the largest value, even in base64.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// The initial size of the response buffer.
const BUFFER_BYTES_INITIAL: usize = 16 << 10;
/// The delay after every address has refused a connection, which avoids a busy loop against a dead server.
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);

/// A TCP or TLS stream.
type Stream = Box<dyn Duplex>;

trait Duplex: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Duplex for T {}

/// A connection that is opened on first use.
#[derive(Debug)]
pub(crate) struct Http {
    addresses: Arc<[Address]>,
    /// The timeout of one request and its response.
    deadline: Duration,
    at: usize,
    connect_failures: usize,
    stream: Option<Stream>,
    credentials: Credentials,
    out: Vec<u8>,
    input: Vec<u8>,
    filled: usize,
}

/// A response. Its body is a range of the connection's buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) body: Range<usize>,
}

/// The parts of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpRequest<'a> {
    pub(crate) method: &'static str,
    /// The path and query, as parts to concatenate.
    pub(crate) path: &'a [&'a str],
    pub(crate) content_type: Option<&'static str>,
    /// Name and value of one more header.
    pub(crate) header: Option<(&'static str, &'a str)>,
    pub(crate) body: &'a [u8],
}

impl<'a> HttpRequest<'a> {
    pub(crate) fn get(path: &'a [&'a str]) -> Self {
        Self::new("GET", path, &[])
    }

    /// Creates a request without a content type or extra header.
    pub(crate) fn new(method: &'static str, path: &'a [&'a str], body: &'a [u8]) -> Self {
        Self {
            method,
            path,
            content_type: None,
            header: None,
            body,
        }
    }

    pub(crate) fn post(path: &'a [&'a str], content_type: &'static str, body: &'a [u8]) -> Self {
        Self {
            content_type: Some(content_type),
            ..Self::new("POST", path, body)
        }
    }
}

impl Http {
    /// Creates a connection to these addresses, starting with number `first`.
    pub(crate) fn new(addresses: Arc<[Address]>, first: usize, deadline: Duration) -> Self {
        let at = first % addresses.len().max(1);
        Self {
            addresses,
            deadline,
            at,
            connect_failures: 0,
            stream: None,
            credentials: Credentials::default(),
            out: Vec::with_capacity(4 << 10),
            input: vec![0; BUFFER_BYTES_INITIAL],
            filled: 0,
        }
    }

    pub(crate) fn with_credentials(self, credentials: Credentials) -> Self {
        Self {
            credentials,
            ..self
        }
    }

    /// Returns the bytes of a response body.
    pub(crate) fn body(&self, range: &Range<usize>) -> &[u8] {
        &self.input[range.clone()]
    }

    /// Returns the failure that an error response stands for.
    pub(crate) fn failure(&self, response: &HttpResponse) -> Failure {
        Failure::of_response(response.status, self.body(&response.body))
    }

    /// Returns the status of the last response and one of its headers.
    pub(crate) fn last_header(&self, name: &str) -> Option<(u16, String)> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        response.parse(&self.input[..self.filled]).ok()?;
        let header = response
            .headers
            .iter()
            .find(|header| header.name.eq_ignore_ascii_case(name))?;
        Some((
            response.code?,
            String::from_utf8_lossy(header.value).into_owned(),
        ))
    }

    /// Sends a request and reads its response, within the deadline.
    pub(crate) async fn exchange(
        &mut self,
        request: HttpRequest<'_>,
    ) -> Result<HttpResponse, Failure> {
        let result = tokio::time::timeout(self.deadline, self.send(request)).await;
        result.unwrap_or_else(|_| {
            self.next_address();
            Err(Failure::Timeout)
        })
    }

    /// Returns the body of the response, or fails unless its status is 200.
    pub(crate) async fn fetch(&mut self, request: HttpRequest<'_>) -> Result<&[u8], Failure> {
        let response = self.exchange(request).await?;
        if response.status != 200 {
            return Err(self.failure(&response));
        }
        Ok(self.body(&response.body))
    }

    async fn send(&mut self, request: HttpRequest<'_>) -> Result<HttpResponse, Failure> {
        self.write_request(request);
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.connect().await?,
        };
        let mut keep_alive = false;
        let result = self.round_trip(&mut stream, &mut keep_alive).await;
        match &result {
            Ok(_) if keep_alive => self.stream = Some(stream),
            Ok(_) => {}
            Err(_) => self.next_address(),
        }
        result
    }

    /// Switches to the next address.
    fn next_address(&mut self) {
        self.at = (self.at + 1) % self.addresses.len();
    }

    fn write_request(&mut self, request: HttpRequest<'_>) {
        let out = &mut self.out;
        out.clear();
        out.extend_from_slice(request.method.as_bytes());
        out.push(b' ');
        for part in request.path {
            out.extend_from_slice(part.as_bytes());
        }
        out.extend_from_slice(b" HTTP/1.1\r\nhost: ");
        out.extend_from_slice(self.addresses[self.at].text.as_bytes());
        if let Some(token) = self.credentials.authorization() {
            out.extend_from_slice(b"\r\nauthorization: ");
            out.extend_from_slice(token.as_bytes());
        }
        if let Some(content_type) = request.content_type {
            out.extend_from_slice(b"\r\ncontent-type: ");
            out.extend_from_slice(content_type.as_bytes());
        }
        if let Some((name, value)) = request.header {
            for part in ["\r\n", name, ": ", value] {
                out.extend_from_slice(part.as_bytes());
            }
        }
        if !matches!(request.method, "GET" | "DELETE") {
            out.extend_from_slice(b"\r\ncontent-length: ");
            out.extend_from_slice(request.body.len().to_string().as_bytes());
        }
        out.extend_from_slice(b"\r\n\r\n");
        out.extend_from_slice(request.body);
    }

    async fn dial(&self) -> io::Result<Stream> {
        let address = &self.addresses[self.at];
        let stream = TcpStream::connect(address.socket).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = self.credentials.tls() else {
            return Ok(Box::new(stream));
        };
        let (host, _) = address.text.rsplit_once(':').unwrap_or_default();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .map_err(io::Error::other)?;
        Ok(Box::new(
            TlsConnector::from(tls).connect(name, stream).await?,
        ))
    }

    async fn connect(&mut self) -> Result<Stream, Failure> {
        match Box::pin(self.dial()).await {
            Ok(stream) => {
                self.connect_failures = 0;
                Ok(stream)
            }
            Err(error) => {
                self.connect_failures += 1;
                if self.connect_failures >= self.addresses.len() {
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                }
                self.next_address();
                Err(match error.kind() {
                    io::ErrorKind::ConnectionRefused => Failure::ConnectionRefused,
                    _ => Failure::NotConnected,
                })
            }
        }
    }

    async fn round_trip(
        &mut self,
        stream: &mut Stream,
        keep_alive: &mut bool,
    ) -> Result<HttpResponse, Failure> {
        let lost = |_| Failure::ConnectionLost;
        stream.write_all(&self.out).await.map_err(lost)?;
        stream.flush().await.map_err(lost)?;
        self.filled = 0;
        let parsed = loop {
            self.fill(stream).await?;
            if let Some(parsed) = parse_headers(&self.input[..self.filled])? {
                break parsed;
            }
        };
        *keep_alive = parsed.keep_alive;
        let body = match parsed.body {
            Body::Length(length) => {
                let end = parsed.len + length;
                if end > RESPONSE_BYTES_MAX {
                    return Err(Failure::Malformed);
                }
                while self.filled < end {
                    self.fill(stream).await?;
                }
                parsed.len..end
            }
            Body::Chunks => self.chunks(stream, parsed.len).await?,
        };
        Ok(HttpResponse {
            status: parsed.status,
            body,
        })
    }

    /// Reads more bytes into the buffer.
    async fn fill(&mut self, stream: &mut Stream) -> Result<(), Failure> {
        if self.filled == self.input.len() {
            if self.filled >= RESPONSE_BYTES_MAX {
                return Err(Failure::Malformed);
            }
            self.input.resize(self.filled * 2, 0);
        }
        match stream.read(&mut self.input[self.filled..]).await {
            Ok(0) | Err(_) => Err(Failure::ConnectionLost),
            Ok(count) => {
                self.filled += count;
                Ok(())
            }
        }
    }

    /// Reads a chunked body, and joins the chunks in place.
    async fn chunks(&mut self, stream: &mut Stream, start: usize) -> Result<Range<usize>, Failure> {
        let (mut at, mut end) = (start, start);
        loop {
            let (prefix, len) = loop {
                match httparse::parse_chunk_size(&self.input[at..self.filled]) {
                    Ok(httparse::Status::Complete(found)) => break found,
                    Ok(httparse::Status::Partial) => self.fill(stream).await?,
                    Err(_) => return Err(Failure::Malformed),
                }
            };
            let len = usize::try_from(len)
                .ok()
                .filter(|len| *len <= RESPONSE_BYTES_MAX);
            let len = len.ok_or(Failure::Malformed)?;
            at += prefix;
            // Each chunk ends with a line break. No trailers are expected after the last, empty chunk.
            while self.filled < at + len + 2 {
                self.fill(stream).await?;
            }
            if &self.input[at + len..at + len + 2] != b"\r\n" {
                return Err(Failure::Malformed);
            }
            self.input.copy_within(at..at + len, end);
            end += len;
            at += len + 2;
            if len == 0 {
                return Ok(start..end);
            }
        }
    }
}

enum Body {
    Length(usize),
    Chunks,
}

struct ResponseHeaders {
    len: usize,
    status: u16,
    body: Body,
    keep_alive: bool,
}

/// Parses the status line and headers of a response. Returns `None` if they are incomplete.
fn parse_headers(bytes: &[u8]) -> Result<Option<ResponseHeaders>, Failure> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let len = match response.parse(bytes) {
        Ok(httparse::Status::Complete(len)) => len,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(_) => return Err(Failure::Malformed),
    };
    let status = response.code.unwrap_or(0);
    let mut body = None;
    let mut keep_alive = response.version == Some(1);
    for header in response.headers.iter() {
        if header.name.eq_ignore_ascii_case("content-length") {
            let text = std::str::from_utf8(header.value).map_err(|_| Failure::Malformed)?;
            let length = text.trim().parse().map_err(|_| Failure::Malformed)?;
            if length > RESPONSE_BYTES_MAX {
                return Err(Failure::Malformed);
            }
            body = Some(Body::Length(length));
        } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
            if !header.value.eq_ignore_ascii_case(b"chunked") {
                return Err(Failure::Malformed);
            }
            body = Some(Body::Chunks);
        } else if header.name.eq_ignore_ascii_case("connection") {
            keep_alive = !header.value.eq_ignore_ascii_case(b"close");
        }
    }
    let body = match (status, body) {
        (204 | 304, _) => Body::Length(0),
        (200.., Some(body)) => body,
        // The body would be delimited by the end of the connection, which no benchmarked server does.
        _ => return Err(Failure::Malformed),
    };
    Ok(Some(ResponseHeaders {
        len,
        status,
        body,
        keep_alive,
    }))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that accepts one connection, and sends one of these responses per request, in small pieces.
    async fn server(responses: Vec<&'static [u8]>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            for response in responses {
                let mut buffer = [0; 4096];
                let _ = stream.read(&mut buffer).await.expect("a request");
                for piece in response.chunks(7) {
                    stream.write_all(piece).await.expect("written");
                    stream.flush().await.expect("flushed");
                    tokio::task::yield_now().await;
                }
            }
        });
        address
    }

    async fn exchange(http: &mut Http) -> Result<(u16, Vec<u8>), Failure> {
        let request = HttpRequest {
            header: None,
            method: "GET",
            path: &["/", "x"],
            content_type: None,
            body: &[],
        };
        let response = http.exchange(request).await?;
        Ok((response.status, http.body(&response.body).to_vec()))
    }

    async fn client(responses: Vec<&'static [u8]>) -> Http {
        http([&server(responses).await.to_string()])
    }

    fn http<const N: usize>(addresses: [&String; N]) -> Http {
        let addresses =
            addresses.map(|address| Address::check(address, false).expect("a local address"));
        Http::new(addresses.into(), 0, Duration::from_secs(20))
    }

    #[tokio::test]
    async fn sized_chunked_and_empty_bodies_share_a_connection() {
        let mut http = client(vec![
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello",
            b"HTTP/1.1 204 No Content\r\netag: \"x\"\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nover\r\nb\r\n the border\r\n0\r\n\r\n",
            b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
        ])
        .await;
        assert_eq!(exchange(&mut http).await, Ok((200, b"hello".to_vec())));
        assert_eq!(exchange(&mut http).await, Ok((204, Vec::new())));
        assert_eq!(
            exchange(&mut http).await,
            Ok((200, b"over the border".to_vec()))
        );
        assert_eq!(exchange(&mut http).await, Ok((404, Vec::new())));
    }

    #[tokio::test]
    async fn malformed_responses_fail() {
        for response in [
            &b"HTTP/1.1 200 OK\r\ncontent-length: many\r\n\r\n"[..],
            b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n\r\nwithout end",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: gzip\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nxx\r\n",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nabc\r\n",
            b"220 mail.example ESMTP\r\n",
        ] {
            let mut http = client(vec![response]).await;
            let text = String::from_utf8_lossy(response);
            assert_eq!(exchange(&mut http).await, Err(Failure::Malformed), "{text}");
        }
        let mut http = client(vec![b"HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhalf"]).await;
        assert_eq!(exchange(&mut http).await, Err(Failure::ConnectionLost));
    }

    #[tokio::test]
    async fn refused_connection_moves_to_the_next_address() {
        let dead = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = dead.local_addr().expect("an address").to_string();
        drop(dead);
        let alive = server(vec![b"HTTP/1.1 204 No Content\r\n\r\n"])
            .await
            .to_string();
        let mut http = http([&address, &alive]);
        assert_eq!(exchange(&mut http).await, Err(Failure::ConnectionRefused));
        assert_eq!(exchange(&mut http).await, Ok((204, Vec::new())));
    }

    #[tokio::test]
    async fn timeout_moves_to_the_next_address() {
        // The kernel accepts connections but nothing reads from them, as with a suspended process.
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = silent.local_addr().expect("an address").to_string();
        let alive = server(vec![b"HTTP/1.1 204 No Content\r\n\r\n"])
            .await
            .to_string();
        let mut http = http([&address, &alive]);
        http.deadline = Duration::from_millis(50);
        assert_eq!(exchange(&mut http).await, Err(Failure::Timeout));
        http.deadline = Duration::from_secs(20);
        assert_eq!(exchange(&mut http).await, Ok((204, Vec::new())));
    }
}
