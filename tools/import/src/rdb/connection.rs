//! A connection to a Redis server that can stream a reply. The `redis` crate's own connection keeps each in memory.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, ConnectionAddr, FromRedisValue, Parser, RedisError};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum wait for each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: u64 = 64 << 10;
const TIMED_OUT: &str = "the server did not respond in time";

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

pub(super) struct Connection(BufReader<Box<dyn Stream>>);

/// A reply that is not an array.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Scalar {
    Nil,
    Integer(i64),
    /// The length of a string.
    String(u64),
    Error(String),
}

impl Connection {
    pub(super) fn open(address: &ConnectionAddr) -> io::Result<Self> {
        let stream: Box<dyn Stream> = match address {
            ConnectionAddr::Tcp(host, port) => Box::new(connect(host, *port)?),
            ConnectionAddr::TcpTls {
                host,
                port,
                insecure: false,
                ..
            } => Box::new(StreamOwned::new(tls_client(host)?, connect(host, *port)?)),
            _ => {
                return Err(io::Error::other(
                    "the server's certificate is always verified; name its CA in SSL_CERT_FILE",
                ));
            }
        };
        Ok(Self(BufReader::new(stream)))
    }

    /// Runs a command. No other reply may be pending. The inner error is the server's refusal, or an unexpected reply.
    pub(super) fn try_query<T: FromRedisValue>(
        &mut self,
        command: &Cmd,
    ) -> io::Result<Result<T, RedisError>> {
        self.send(&command.get_packed_command())?;
        match Parser::new().parse_value(&mut self.0) {
            Ok(reply) => Ok(reply
                .extract_error()
                .and_then(|it| Ok(T::from_redis_value(it)?))),
            Err(error) if error.is_timeout() => Err(io::Error::other(TIMED_OUT)),
            Err(error) => Err(io::Error::other(error.to_string())),
        }
    }

    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> io::Result<T> {
        self.try_query(command)?
            .map_err(|error| io::Error::other(error.to_string()))
    }

    pub(super) fn send(&mut self, commands: &[u8]) -> io::Result<()> {
        let stream = self.0.get_mut();
        stream
            .write_all(commands)
            .and_then(|()| stream.flush())
            .map_err(explain_timeout)
    }

    /// Reads the next reply. A string goes to `out`.
    pub(super) fn receive(&mut self, out: &mut impl Write) -> io::Result<Scalar> {
        read_scalar(&mut self.0, out).map_err(explain_timeout)
    }
}

fn read_scalar(input: &mut impl BufRead, out: &mut impl Write) -> io::Result<Scalar> {
    let invalid =
        || io::Error::other("the server's reply is invalid, or the connection was closed");
    let mut line = Vec::new();
    input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    let line = String::from_utf8_lossy(line.strip_suffix(b"\r\n").ok_or_else(invalid)?);
    match line.split_at_checked(1).ok_or_else(invalid)? {
        ("-", error) => Ok(Scalar::Error(error.replace(char::is_control, " "))),
        (":", number) => number.parse().map(Scalar::Integer).map_err(|_| invalid()),
        ("$", "-1") => Ok(Scalar::Nil),
        ("$", length) => {
            let (length, mut end) = (length.parse().map_err(|_| invalid())?, Vec::new());
            io::copy(&mut input.take(length), out)?;
            input.take(2).read_to_end(&mut end)?;
            (end == b"\r\n")
                .then_some(Scalar::String(length))
                .ok_or_else(invalid)
        }
        _ => Err(invalid()),
    }
}

fn explain_timeout(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => {
            io::Error::new(ErrorKind::TimedOut, TIMED_OUT)
        }
        _ => error,
    }
}

fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut stream = Err(io::Error::other("the host has no address"));
    for address in (host, port).to_socket_addrs()? {
        stream = stream.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let stream = stream.map_err(explain_timeout)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

fn tls_client(host: &str) -> io::Result<ClientConnection> {
    // It fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let (mut roots, mut found) = (
        RootCertStore::empty(),
        rustls_native_certs::load_native_certs(),
    );
    if let Some(error) = found.errors.pop() {
        return Err(io::Error::other(error));
    }
    roots.add_parsable_certificates(found.certs);
    let config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = host.to_owned().try_into().map_err(io::Error::other)?;
    ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    #[test]
    fn accepted_reply_equals_that_of_the_redis_crate() {
        let seeds = ["$5\r\na\r\nbc\r\n", "$-1\r\n", ":-2\r\n", "-NOPERM no\r\n"].map(Vec::from);
        for seed in &seeds {
            let accepts = |len: &usize| read_scalar(&mut &seed[..*len], &mut io::sink()).is_ok();
            assert_eq!((0..=seed.len()).find(accepts), Some(seed.len()));
        }
        crate::edits::feed(&seeds, |input| {
            let mut string = Vec::new();
            let value = match read_scalar(&mut &*input, &mut string) {
                Ok(Scalar::Nil) => Value::Nil,
                Ok(Scalar::Integer(number)) => Value::Int(number),
                Ok(Scalar::String(_)) => Value::BulkString(string),
                Ok(Scalar::Error(_)) | Err(_) => return,
            };
            assert_eq!(redis::parse_redis_value(input).unwrap(), value);
        });
    }
}
