//! A relay between the nodes' peer ports, which forwards datagrams when it is told to, and can cut links.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};

use torc_e2e::ports;

const BUFFER_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Network {
    /// The address that each node listens on, and the socket at which the others reach it.
    nodes: Vec<(SocketAddr, UdpSocket)>,
    /// The links that drop all datagrams, by sender and receiver.
    pub(super) cut: BTreeSet<(usize, usize)>,
    buffer: Vec<u8>,
}

impl Network {
    /// Adds the next node, and returns the address that it must advertise.
    pub(super) fn add(&mut self, listener: SocketAddr) -> SocketAddr {
        let address = ports::free();
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_nonblocking(true).unwrap();
        let sized = socket2::SockRef::from(&socket).set_recv_buffer_size(BUFFER_BYTES);
        sized.unwrap();
        self.nodes.push((listener, socket));
        self.buffer.resize(1 << 16, 0);
        address
    }

    /// Forwards the waiting datagrams, each from its sender's advertised address.
    pub(super) fn forward(&mut self) {
        for (to, (listener, socket)) in self.nodes.iter().enumerate() {
            while let Ok((len, source)) = socket.recv_from(&mut self.buffer) {
                let from = self.nodes.iter().position(|(it, _)| *it == source);
                if let Some(from) = from.filter(|&from| !self.cut.contains(&(from, to))) {
                    let sent = self.nodes[from].1.send_to(&self.buffer[..len], listener);
                    sent.unwrap();
                }
            }
        }
    }
}
