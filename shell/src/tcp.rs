//! The sockets of clients.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The connections that may wait to be accepted. The kernel lowers it to `net.core.somaxconn`. With the default of 128,
/// it drops the rest of a crowd, whose clients then wait for seconds before they try again.
const BACKLOG: u32 = 65_535;
/// The kernel reports room only once a third of its buffer is free, which would hide the progress of a slow reader.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Closes a listener. Returns up to `count_max` of the connections that were waiting to be accepted: their clients may
/// have sent a request, and the kernel would reset them.
pub fn close(listener: TcpListener, count_max: usize) -> Vec<(TcpStream, SocketAddr)> {
    // Unlike tokio's listener, this one asks the kernel each time.
    let Ok(listener) = listener.into_std() else {
        return Vec::new();
    };
    let accepted = std::iter::from_fn(|| listener.accept().ok());
    let waiting: Vec<_> = accepted.take(count_max).collect();
    drop(listener);
    let register = |(stream, peer): (std::net::TcpStream, _)| {
        stream.set_nonblocking(true).ok()?;
        Some((TcpStream::from_std(stream).ok()?, peer))
    };
    waiting.into_iter().filter_map(register).collect()
}

/// Sets the options of an accepted connection. It also works without them, so errors are ignored.
pub fn configure(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    #[tokio::test]
    async fn a_crowd_can_connect_before_any_is_accepted() {
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let crowd = allowed.trim().parse::<usize>().unwrap().min(400);
        let listener = super::listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| TcpStream::connect_timeout(&address, Duration::from_secs(20));
        let connected: Result<Vec<_>, _> = (0..crowd).map(connect).collect();
        assert_eq!(connected.unwrap().len(), crowd);
    }
}
