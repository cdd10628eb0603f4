//! Reads a broker's version from its greeting, which lapin does not keep.

use std::io;
use std::sync::Arc;

use lapin::protocol::connection::AMQPMethod;
use lapin::protocol::{AMQPClass, parse_class};
use lapin::types::AMQPValue;
use lapin::uri::AMQPAuthority;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The maximum size of a frame until both sides have agreed on another.
const FRAME_BYTES_MAX: usize = 8_192;

/// Returns the major version, or 0 if the broker names none. The caller sets the deadline.
pub(super) async fn major(
    broker: &AMQPAuthority,
    tls: Option<Arc<rustls::ClientConfig>>,
) -> io::Result<u32> {
    let stream = TcpStream::connect((broker.host.as_str(), broker.port)).await?;
    let Some(tls) = tls else {
        return read(stream).await;
    };
    let name = ServerName::try_from(broker.host.clone()).map_err(io::Error::other)?;
    read(TlsConnector::from(tls).connect(name, stream).await?).await
}

async fn read(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<u32> {
    stream.write_all(b"AMQP\0\0\x09\x01").await?;
    stream.flush().await?;
    let (_kind, _channel) = (stream.read_u8().await?, stream.read_u16().await?);
    let mut payload = vec![0; (stream.read_u32().await? as usize).min(FRAME_BYTES_MAX)];
    stream.read_exact(&mut payload).await?;
    let Ok((_, AMQPClass::Connection(AMQPMethod::Start(start)))) = parse_class(&payload[..]) else {
        return Err(io::Error::other("the broker's greeting is invalid"));
    };
    let Some(AMQPValue::LongString(version)) = start.server_properties.inner().get("version")
    else {
        return Ok(0);
    };
    let version = version.to_string();
    let major = version.split('.').next().and_then(|it| it.parse().ok());
    Ok(major.unwrap_or(0))
}
