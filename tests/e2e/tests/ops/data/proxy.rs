//! An HTTP/1.1 proxy that responds to some requests itself.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

/// A status line and a body, or `None` to forward the request.
type Reply = Option<(&'static str, String)>;

/// Starts a proxy that shows each request's header and body to `intercept`.
pub(super) fn start(
    server: SocketAddr,
    mut intercept: impl FnMut(&str, &[u8]) -> Reply + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // Ignore errors, because the client reports a failed request.
            let _ = serve(&client, server, &mut intercept);
        }
    });
    address
}

fn serve(
    mut client: &TcpStream,
    server: SocketAddr,
    intercept: &mut impl FnMut(&str, &[u8]) -> Reply,
) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let mut header = String::new();
    while reader.read_line(&mut header)? > 2 {}
    let length = header.lines().find_map(|line| {
        let line = line.to_ascii_lowercase();
        line.strip_prefix("content-length: ")?.parse().ok()
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    if let Some((status, reply)) = intercept(&header, &body) {
        return write!(
            client,
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{reply}",
            reply.len()
        );
    }
    let mut upstream = TcpStream::connect(server)?;
    let header = header.replacen("\r\n", "\r\nConnection: close\r\n", 1);
    upstream.write_all(&[header.as_bytes(), &body].concat())?;
    io::copy(&mut upstream, &mut client)?;
    client.shutdown(Shutdown::Both)
}
