//! Fake nodes that misbehave on purpose and record their requests.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behaviour {
    /// Reads the request and closes without a response, like a node that is killed mid-request.
    Drops,
    /// Responds with 503 and its own port in the body.
    Refuses,
    /// Responds with 200 and its own port in the body.
    Succeeds,
    /// Responds with 200, but only after Nginx's timeout for quick reads.
    Slow,
    /// Reads the request, and never responds.
    Hangs,
}

pub(crate) struct FakeNode {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl FakeNode {
    pub(crate) fn start(behaviour: Behaviour) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
        let address = listener.local_addr().expect("an address");
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&requests);
        // The thread runs until the test process exits. It holds only its port.
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let seen = Arc::clone(&seen);
                thread::spawn(move || serve(stream, behaviour, address.port(), &seen));
            }
        });
        Self { address, requests }
    }

    /// Returns the request lines that have arrived since the last call.
    pub(crate) fn requests(&self) -> Vec<String> {
        std::mem::take(&mut *self.requests.lock().expect("an unpoisoned lock"))
    }
}

fn serve(mut stream: TcpStream, behaviour: Behaviour, port: u16, seen: &Mutex<Vec<String>>) {
    let _ = stream.set_read_timeout(Some(Duration::from_secs(30)));
    let mut bytes = Vec::new();
    let mut block = [0; 4096];
    // Requests in these tests have bodies of a few bytes, which arrive with the header or just after it.
    while !bytes.windows(4).any(|window| window == b"\r\n\r\n") {
        match stream.read(&mut block) {
            Ok(0) | Err(_) => return,
            Ok(length) => bytes.extend_from_slice(&block[..length]),
        }
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let line = text.lines().next().unwrap_or_default().to_owned();
    seen.lock().expect("an unpoisoned lock").push(line);
    let status = match behaviour {
        Behaviour::Drops => return,
        Behaviour::Refuses => "503 Service Unavailable",
        Behaviour::Succeeds => "200 OK",
        Behaviour::Slow => {
            thread::sleep(Duration::from_secs(6));
            "200 OK"
        }
        Behaviour::Hangs => return drop(stream.read(&mut block)),
    };
    let body = port.to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    let _ = stream.write_all(response.as_bytes());
}
