//! A minimal Redis client that keeps every detail of a reply.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::cluster::READY_MAX;

/// A reply, as it was sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    /// A status, an error, a number or a null, with its type byte.
    Line(String),
    /// A string with its type byte. Bytes that are not printable ASCII are escaped.
    Blob(char, String),
    /// An array, a set, a map or a push, with its type byte.
    List(char, Vec<Reply>),
}

impl Reply {
    /// Returns a line as it is, a string without its type, and a list in brackets.
    pub fn text(&self) -> String {
        match self {
            Self::Line(text) | Self::Blob(_, text) => text.clone(),
            Self::List(_, items) => {
                let items: Vec<_> = items.iter().map(Self::text).collect();
                format!("[{}]", items.join(" "))
            }
        }
    }

    /// Returns the items of a list.
    #[track_caller]
    pub fn items(&self) -> &[Self] {
        match self {
            Self::List(_, items) => items,
            other => panic!("not a list: {other:?}"),
        }
    }
}

/// Encodes a command.
pub fn encode(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args.iter().map(AsRef::as_ref) {
        bytes.extend(format!("${}\r\n", arg.len()).bytes());
        bytes.extend(arg);
        bytes.extend(b"\r\n");
    }
    bytes
}

/// A connection. Its methods panic or return an error if the connection fails.
#[derive(Debug)]
pub struct Client<S = TcpStream>(BufReader<S>);

impl Client {
    /// Connects.
    ///
    /// # Errors
    /// If nothing listens there.
    pub fn try_connect(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(READY_MAX))?;
        stream.set_write_timeout(Some(READY_MAX))?;
        Ok(Self::over(stream))
    }

    /// Connects, which must succeed.
    #[track_caller]
    pub fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).expect("a connection")
    }
}

impl<S: Read + Write> Client<S> {
    /// Uses this stream, whose reads and writes must block.
    pub fn over(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// Sends these bytes as they are.
    ///
    /// # Errors
    /// If the connection has failed.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes)
    }

    /// Returns the socket, unless the start of the next reply has been read from it.
    pub fn drained_stream(&self) -> Option<&S> {
        self.0.buffer().is_empty().then(|| self.0.get_ref())
    }

    /// Receives the next reply or message.
    ///
    /// # Errors
    /// If the connection ends or times out first.
    pub fn receive(&mut self) -> io::Result<Reply> {
        self.receive_with(|bytes| {
            if bytes.iter().all(u8::is_ascii_graphic) {
                String::from_utf8_lossy(bytes).into_owned()
            } else {
                bytes.escape_ascii().to_string()
            }
        })
    }

    /// Receives a reply with empty strings. Converting large ones takes far longer than reading them.
    ///
    /// # Errors
    /// Like [`Self::receive`].
    pub fn skim(&mut self) -> io::Result<Reply> {
        self.receive_with(|_| String::new())
    }

    fn receive_with(&mut self, text: fn(&[u8]) -> String) -> io::Result<Reply> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let line = line
            .strip_suffix("\r\n")
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let kind = char::from(line.as_bytes()[0]);
        Ok(match (kind, line[1..].parse::<usize>()) {
            ('$' | '=', Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                self.0.read_exact(&mut bytes)?;
                assert_eq!(bytes.split_off(len), b"\r\n");
                Reply::Blob(kind, text(&bytes))
            }
            ('*' | '~' | '%' | '>', Ok(len)) => {
                let len = if kind == '%' { 2 * len } else { len };
                let items = (0..len).map(|_| self.receive_with(text));
                Reply::List(kind, items.collect::<io::Result<_>>()?)
            }
            _ => Reply::Line(line.to_owned()),
        })
    }

    /// Sends inline commands as one pipeline, and returns their replies.
    ///
    /// # Errors
    /// Like [`Self::receive`].
    pub fn try_pipeline(&mut self, lines: &[impl AsRef<str>]) -> io::Result<Vec<Reply>> {
        let lines: Vec<_> = lines.iter().flat_map(|it| [it.as_ref(), "\r\n"]).collect();
        self.send(lines.concat().as_bytes())?;
        (0..lines.len() / 2).map(|_| self.receive()).collect()
    }

    /// Runs a command.
    #[track_caller]
    pub fn call(&mut self, args: &[impl AsRef<[u8]>]) -> Reply {
        self.send(&encode(args)).expect("send");
        self.receive().expect("a reply")
    }

    /// Runs an inline command.
    #[track_caller]
    pub fn inline(&mut self, line: &str) -> Reply {
        self.try_pipeline(&[line]).expect("a reply").remove(0)
    }

    /// Runs lines of the form `COMMAND => REPLY`. An expected reply that ends in `...` is a prefix.
    #[track_caller]
    pub fn expect(&mut self, script: &str) {
        for line in script.lines().filter(|line| !line.trim().is_empty()) {
            let (command, expected) = line.split_once(" => ").expect("an arrow");
            let reply = self.inline(command).text();
            let prefix = expected.strip_suffix("...");
            let is_expected = prefix.map_or(reply == expected, |it| reply.starts_with(it));
            assert!(is_expected, "{line}: got {reply}");
        }
    }

    /// Reads until the server closes the connection, and returns what it sent.
    #[track_caller]
    pub fn rest(mut self) -> String {
        let mut bytes = Vec::new();
        if let Err(error) = self.0.read_to_end(&mut bytes) {
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns one page of a `SCAN`, and the next cursor.
    #[track_caller]
    pub fn scan(&mut self, cursor: &str, options: &[&str]) -> (Vec<String>, String) {
        let reply = self.call(&[&["SCAN", cursor], options].concat());
        let keys = reply.items()[1].items().iter().map(Reply::text).collect();
        (keys, reply.items()[0].text())
    }

    /// Returns the keys of a full `SCAN`, sorted.
    #[track_caller]
    pub fn scan_all(&mut self, options: &[&str]) -> Vec<String> {
        let (mut all, mut cursor) = self.scan("0", options);
        while cursor != "0" {
            let (keys, next) = self.scan(&cursor, options);
            all.extend(keys);
            cursor = next;
        }
        all.sort();
        all
    }
}
