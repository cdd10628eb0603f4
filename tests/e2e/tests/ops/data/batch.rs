//! What `torc batch` sends, and what it says when it stops. A stub takes the place of the node.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use torc_e2e::{process, wait};

use super::{Running, TIMEOUT};

const INCR: &str = "{\"op\":\"incr\",\"key\":\"é\"}\n";
const LATIN_1: &[u8] = b"{\"op\":\"incr\",\"key\":\"\xe9\"}\n";
const APPLIED: &str = "{\"status\":200}\n";

struct Batch {
    process: Running,
    node: TcpListener,
    _directory: TempDir,
}

impl Batch {
    /// Runs `torc batch` on a file, or else on a pipe.
    fn start(file: Option<&[u8]>, flags: &[&str]) -> Self {
        let directory = TempDir::new().expect("a directory");
        let node = TcpListener::bind("127.0.0.1:0").expect("bind");
        node.set_nonblocking(true).expect("a listener");
        let mut command = process::torc(directory.path());
        let address = node.local_addr().expect("an address").to_string();
        command.args(["batch", "--deadline", "60s", "--node", &address]);
        command.args(flags).stdin(Stdio::piped());
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        if let Some(content) = file {
            fs::write(directory.path().join("operations"), content).expect("write");
            command.arg(directory.path().join("operations"));
        }
        Self {
            process: Running(process::spawn(command)),
            node,
            _directory: directory,
        }
    }

    fn child(&mut self) -> &mut Child {
        &mut self.process.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.child()
            .stdin
            .as_mut()
            .expect("a pipe")
            .write_all(bytes)
            .expect("write");
    }

    /// Returns the next request's connection and body.
    fn receive(&mut self) -> (TcpStream, String) {
        let (stream, _) = wait::until("a request", TIMEOUT, || {
            let accepted = self.node.accept();
            assert!(accepted.is_ok() || self.child().try_wait().expect("wait").is_none());
            accepted
        });
        stream.set_read_timeout(Some(TIMEOUT)).expect("a stream");
        let mut reader = BufReader::new(stream);
        let head = reader.by_ref().lines().map(|line| line.expect("a header"));
        let head: Vec<_> = head.take_while(|line| !line.is_empty()).collect();
        let length = head
            .iter()
            .find_map(|it| it.strip_prefix("content-length: "));
        let mut body = vec![0; length.expect("a length").parse().expect("a number")];
        reader.read_exact(&mut body).expect("a body");
        (reader.into_inner(), String::from_utf8(body).expect("text"))
    }

    /// Applies the next request, and returns its body.
    fn apply(&mut self) -> String {
        let (stream, body) = self.receive();
        respond(stream, 200, &APPLIED.repeat(body.lines().count()));
        body
    }

    fn terminate(&mut self) {
        let id = Pid::from_raw(self.child().id().cast_signed());
        kill(id, Signal::SIGTERM).expect("a running process");
    }

    /// Waits for the exit, which no further request may precede.
    #[track_caller]
    fn assert_exit(mut self, code: i32, parts: &[&str]) {
        let status = wait::until("the exit", TIMEOUT, || {
            assert!(self.node.accept().is_err(), "an unexpected request");
            self.child()
                .try_wait()
                .expect("wait")
                .ok_or("still running")
        });
        let error =
            std::io::read_to_string(self.child().stderr.take().expect("a pipe")).expect("text");
        assert_eq!(status.code(), Some(code), "{error}");
        for part in parts {
            assert!(error.contains(part), "no `{part}` in: {error}");
        }
    }
}

fn respond(mut stream: TcpStream, status: u16, body: &str) {
    let head = format!("connection: close\r\ncontent-length: {}", body.len());
    write!(stream, "HTTP/1.1 {status} X\r\n{head}\r\n\r\n{body}").expect("write");
}

#[test]
fn flawed_file_sends_nothing() {
    for (last, flaw) in [
        (LATIN_1, "line 1501 is not valid UTF-8"),
        (b"{\"op\":\"incr\",\"ke", "line 1501 is truncated"),
    ] {
        let file = [INCR.repeat(1_500).as_bytes(), last].concat();
        Batch::start(Some(&file), &[]).assert_exit(1, &[flaw, "nothing was sent"]);
    }
}

#[test]
fn flawed_pipe_reports_its_line_and_count() {
    let mut batch = Batch::start(None, &[]);
    batch.write(&[INCR.repeat(2).as_bytes(), b"\n", LATIN_1, INCR.as_bytes()].concat());
    assert_eq!(batch.apply(), INCR.repeat(2));
    batch.assert_exit(1, &["stopped at line 4 with 2 operations applied", "UTF-8"]);
}

#[test]
fn utf_16_and_nulls_reach_the_node() {
    let operation = r#"{"op":"incr","key":"é","by":null,"if_match":null}"#;
    for text in [format!("{operation}\r\n"), format!("[\r\n{operation}\r\n]")] {
        let text = format!("\u{feff}{text}");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let mut batch = Batch::start(Some(&utf16), &[]);
        assert_eq!(batch.apply().trim(), operation);
        batch.assert_exit(0, &[]);
    }
}

#[test]
fn failed_request_reports_its_lines() {
    let file = format!("\n{}", INCR.repeat(2_500));
    for (status, code, outcome) in [
        (None, 3, "0 not applied, 1000 unknown (lines 1002-2001)"),
        (
            Some(403),
            1,
            "1000 not applied (lines 1002-2001), 0 unknown",
        ),
    ] {
        let mut batch = Batch::start(Some(file.as_bytes()), &[]);
        batch.apply();
        let (stream, _) = batch.receive();
        match status {
            Some(status) => respond(stream, status, ""),
            None => drop(stream),
        }
        let place = "stopped at line 1002 with 1000 operations applied";
        batch.assert_exit(code, &[place, outcome]);
    }
}

#[test]
fn fail_fast_reports_unknown_operations() {
    let mut batch = Batch::start(Some(INCR.repeat(1_001).as_bytes()), &["--fail-fast"]);
    let unknown = "{\"status\":503,\"error\":{\"outcome\":\"unknown\"}}\n";
    let replies = [APPLIED, unknown, &APPLIED.repeat(998)].concat();
    respond(batch.receive().0, 200, &replies);
    let place = "stopped after line 1000 with 999 operations applied";
    batch.assert_exit(3, &[place, "1 unknown (line 2)"]);
}

#[test]
fn signal_waits_for_the_request_in_flight() {
    for is_repeated in [false, true] {
        let mut batch = Batch::start(None, &[]);
        batch.write(INCR.as_bytes());
        let (stream, _) = batch.receive();
        batch.terminate();
        let mut note = String::new();
        let stderr = batch.child().stderr.as_mut().unwrap();
        BufReader::new(stderr).read_line(&mut note).unwrap();
        assert!(note.contains("in flight"), "{note}");
        if is_repeated {
            batch.terminate();
            batch.assert_exit(1, &["0 operations applied", "1 unknown (line 1)"]);
        } else {
            respond(stream, 200, APPLIED);
            batch.assert_exit(1, &["after line 1 with 1 operation applied", "signal"]);
        }
    }
}
