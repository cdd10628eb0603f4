//! A graceful stop, as HTTP clients see it that never send a request twice.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::Signal;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, STOP_MAX};
use torc_e2e::http::{Connection, Request};
use torc_e2e::wait;

const CLIENTS: usize = 16;
/// The time between a response and a busy client's next request.
const PAUSE: Duration = Duration::from_millis(20);

const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const LAST_STREAM_MAX: u32 = u32::MAX >> 1;

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// Starts a node whose stop takes longer than the test waits, if any connection holds it up.
fn start() -> Cluster {
    Cluster::start(1, Options::with_config("[limits]\nshutdown = \"10m\"\n"))
}

/// Restarts the node with TLS, and returns the settings of a client that trusts it.
fn secure(cluster: &mut Cluster) -> Arc<ClientConfig> {
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    cluster.nodes[0].stop();
    for (flag, pem) in [
        ("--tls-cert", pair.cert.pem()),
        ("--tls-key", pair.signing_key.serialize_pem()),
    ] {
        let file = cluster.folder().join(&flag[2..]);
        fs::write(&file, pem).expect("write a PEM file");
        let arguments = &mut cluster.nodes[0].options.arguments;
        arguments.extend([flag.to_owned(), file.display().to_string()]);
    }
    cluster.nodes[0].launch(&Formation::Known);
    let mut roots = RootCertStore::empty();
    roots.add(pair.cert.der().clone()).expect("a root");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("TLS versions");
    let config = Arc::new(config.with_root_certificates(roots).with_no_client_auth());
    wait::until("a write over TLS", READY_MAX, || {
        let head = connect(cluster.nodes[0].admin, Some(&config))
            .and_then(|mut stream| put(&mut *stream, 0))
            .map_err(|error| error.to_string())?;
        head.starts_with("HTTP/1.1 204").then_some(()).ok_or(head)
    });
    config
}

fn connect(address: SocketAddr, tls: Option<&Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(READY_MAX))?;
    let Some(config) = tls else {
        return Ok(Box::new(socket));
    };
    let name = "localhost".try_into().expect("a name");
    let session = ClientConnection::new(Arc::clone(config), name).expect("a session");
    Ok(Box::new(StreamOwned::new(session, socket)))
}

/// Writes a key over HTTP/1.1, and returns the header of the response.
fn put(stream: &mut dyn Stream, client: usize) -> io::Result<String> {
    stream.write_all(&Request::put(&format!("/kv/default/{client}"), "v").encode())?;
    let (mut head, mut byte) = (String::new(), [0]);
    while !head.ends_with("\r\n\r\n") {
        stream.read_exact(&mut byte)?;
        head.push(byte[0].into());
    }
    Ok(head)
}

/// Writes until a response says that the connection closes.
fn write_over_http1(stream: &mut dyn Stream, client: usize, written: &AtomicUsize) {
    loop {
        let head = put(stream, client).expect("a response");
        assert!(head.starts_with("HTTP/1.1 204"), "{head}");
        written.fetch_add(1, Ordering::Relaxed);
        let is_last = head.contains("connection: close\r\n");
        assert_ne!(
            head.contains("keep-alive: timeout=120\r\n"),
            is_last,
            "{head}"
        );
        if is_last {
            return;
        }
        thread::sleep(PAUSE);
    }
}

fn send_frame(stream: &mut dyn Stream, kind: u8, flags: u8, id: u32, payload: &[u8]) {
    let length = (payload.len() as u32).to_be_bytes();
    let frame = [&length[1..], &[kind, flags], &id.to_be_bytes(), payload].concat();
    stream.write_all(&frame).expect("send a frame");
}

/// Returns a frame's type, flags and payload, or nothing at the end of the connection.
fn receive_frame(stream: &mut dyn Stream) -> Option<(u8, u8, Vec<u8>)> {
    let mut header = [0; 9];
    match stream.read_exact(&mut header) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return None,
        result => result.expect("a frame"),
    }
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
    let mut payload = vec![0; length as usize];
    stream.read_exact(&mut payload).expect("a payload");
    Some((header[3], header[4], payload))
}

/// An HTTP/2 client with one request at a time, which reads only while it waits for a response.
struct Http2<'a> {
    stream: &'a mut dyn Stream,
    next_id: u32,
    /// The last stream of each GOAWAY.
    goaways: Vec<u32>,
}

impl<'a> Http2<'a> {
    fn open(stream: &'a mut dyn Stream) -> Self {
        let preface = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        preface.expect("send the preface");
        send_frame(stream, SETTINGS, 0, 0, &[]);
        Self {
            stream,
            next_id: 1,
            goaways: Vec::new(),
        }
    }

    /// Writes an empty value, which must succeed.
    fn put(&mut self, client: usize) {
        // HPACK (RFC 7541): the indexes 2, 4 and 1 are `:method`, `:path` and `:authority`.
        const SCHEME_HTTP: u8 = 0x86;
        const STATUS_204: u8 = 0x89;
        const END_STREAM_AND_HEADERS: u8 = 5;
        let mut block = vec![SCHEME_HTTP];
        for (index, value) in [
            (2, "PUT"),
            (4, &format!("/kv/default/{client}")),
            (1, "torc.test"),
        ] {
            block.extend([index, value.len() as u8]);
            block.extend(value.bytes());
        }
        send_frame(
            self.stream,
            HEADERS,
            END_STREAM_AND_HEADERS,
            self.next_id,
            &block,
        );
        self.next_id += 2;
        assert_eq!(self.response().expect("a response")[0], STATUS_204);
    }

    /// Returns the next header block, or nothing at the end of the connection.
    fn response(&mut self) -> Option<Vec<u8>> {
        loop {
            match receive_frame(self.stream)? {
                (HEADERS, _, block) => return Some(block),
                (SETTINGS, 0, _) => send_frame(self.stream, SETTINGS, 1, 0, &[]),
                (PING, 0, payload) => send_frame(self.stream, PING, 1, 0, &payload),
                (GOAWAY, _, payload) => {
                    assert_eq!(payload[4..], [0; 4], "an error code");
                    let last = payload[..4].try_into().expect("a stream");
                    self.goaways.push(u32::from_be_bytes(last));
                }
                _ => {}
            }
        }
    }
}

/// Writes until GOAWAY arrives. A second one must then name the last request.
fn write_over_http2(stream: &mut dyn Stream, client: usize, written: &AtomicUsize) {
    let mut http2 = Http2::open(stream);
    while http2.goaways.is_empty() {
        http2.put(client);
        written.fetch_add(1, Ordering::Relaxed);
        thread::sleep(PAUSE);
    }
    assert_eq!(http2.response(), None);
    assert_eq!(http2.goaways, [LAST_STREAM_MAX, http2.next_id - 2]);
}

/// Stops the node beside busy clients of both versions, on both ports.
fn stop_under_load(node: &mut Node, tls: Option<&Arc<ClientConfig>>) {
    let written = [const { AtomicUsize::new(0) }; 2 * CLIENTS];
    thread::scope(|scope| {
        for (client, written) in written.iter().enumerate() {
            let address = [node.http, node.admin][client % 2];
            let write = [write_over_http1, write_over_http2][client / CLIENTS];
            let mut stream = connect(address, tls).expect("connect");
            scope.spawn(move || write(&mut *stream, client, written));
        }
        let is_busy = wait::try_until("busy clients", READY_MAX, || {
            let all = written.iter().all(|it| it.load(Ordering::Relaxed) >= 3);
            all.then_some(()).ok_or("a client has not written yet")
        });
        // The clients end only with the node.
        node.stop();
        assert!(is_busy.is_ok());
    });
}

#[test]
fn busy_clients_get_a_response_to_every_request() {
    let mut cluster = start();
    stop_under_load(&mut cluster.nodes[0], None);
}

#[test]
fn busy_tls_clients_get_a_response_to_every_request() {
    let mut cluster = start();
    let tls = secure(&mut cluster);
    stop_under_load(&mut cluster.nodes[0], Some(&tls));
}

fn open(node: &Node) -> Connection {
    Connection::open(node.http, READY_MAX).expect("connect")
}

fn assert_is_told_to_close(connection: &mut Connection) -> u16 {
    let response = connection.receive(false, READY_MAX).expect("a response");
    assert_eq!(response.header("connection"), Some("close"));
    response.status
}

#[test]
fn a_watch_that_is_sent_during_the_stop_gets_a_response() {
    let mut cluster = start();
    let node = &mut cluster.nodes[0];
    let post = |target, body: serde_json::Value| {
        let request = Request::new("POST", target).body(body.to_string());
        request.header("content-type", "application/json")
    };
    let settings = json!({"ordered": true, "changes": "1MiB"}).to_string();
    let create = Request::put("/buckets/b", settings).header("content-type", "application/json");
    assert!(node.ask_admin(&create).expect("a response").status < 300);
    node.put("/kv/b/k", "v");
    let watch = |target: &str| {
        let current = node.ask(&Request::get(target)).expect("a response");
        let etag = current.header("etag").expect("an ETag");
        Request::get(&format!("{target}&wait=5m")).header("if-none-match", etag)
    };
    let page = node.ask(&post("/kv/b/_changes", json!({})));
    let cursor = page.expect("a response").json()["cursor"].clone();
    let watches = [
        watch("/kv/b/k?r=1"),
        watch("/kv/b?prefix=k"),
        post("/kv/b/_changes", json!({"cursor": cursor, "wait": "5m"})),
    ];
    let mut connections = [(); 3].map(|()| open(node));

    node.signal(Signal::SIGTERM);
    wait::until("the port to close", READY_MAX, || {
        TcpStream::connect(node.http).err().ok_or("open")
    });
    for (connection, watch) in connections.iter_mut().zip(&watches) {
        connection.send(&watch.encode()).expect("send");
    }
    let statuses = connections.each_mut().map(assert_is_told_to_close);
    // A stopping node starts no scan for a range watch.
    assert_eq!(statuses, [304, 503, 200]);
    assert!(node.wait_exit(STOP_MAX).success());
}

#[test]
fn requests_that_wait_to_be_accepted_get_a_response() {
    let mut cluster = start();
    let node = &mut cluster.nodes[0];
    node.pause();
    let mut connections = [(); 200].map(|()| open(node));
    for connection in &mut connections {
        let request = Request::get("/health/live").encode();
        connection.send(&request).expect("send");
    }
    node.signal(Signal::SIGTERM);
    node.resume();
    for mut connection in connections {
        let response = connection.receive(false, READY_MAX).expect("a response");
        assert_eq!(response.status, 200);
    }
    assert!(node.wait_exit(STOP_MAX).success());
}

#[test]
fn idle_connections_do_not_hold_up_the_stop() {
    let mut cluster = start();
    let node = &mut cluster.nodes[0];
    let [mut http1, mut http2, _silent] =
        [(); 3].map(|()| connect(node.http, None).expect("connect"));
    put(&mut *http1, 0).expect("a response");
    Http2::open(&mut *http2).put(0);
    let mut unfinished = open(node);
    unfinished
        .send(b"PUT /kv/default/k HTTP/1.1\r\n")
        .expect("send");

    node.stop();
    assert_eq!(assert_is_told_to_close(&mut unfinished), 408);
    assert_eq!(http1.read(&mut [0]).expect("the end"), 0);
    let mut frames = std::iter::from_fn(|| receive_frame(&mut *http2));
    assert!(frames.any(|(kind, ..)| kind == GOAWAY));
}
