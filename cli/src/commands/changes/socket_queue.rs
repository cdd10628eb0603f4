//! Asks Linux how much a Unix socket's peer has yet to read. The simpler `SIOCOUTQ` would need unsafe code.
//!
//! Source: sock_diag(7).

use std::io::Read as _;

use socket2::{Domain, Protocol, Socket, Type};

const AF_UNIX: u8 = 1;
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const UDIAG_SHOW_RQLEN: u32 = 0x10;
const UNIX_DIAG_RQLEN: u16 = 4;

/// Returns the memory of the unread data in bytes; `None` for another kind of socket, or if the kernel does not say.
pub(super) fn unread(inode: u64) -> Option<u64> {
    let request = [
        &40_u32.to_ne_bytes()[..], // the length
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8], // sequence number and port
        &[AF_UNIX, 0, 0, 0],
        &[0xff; 4], // any state
        &u32::try_from(inode).ok()?.to_ne_bytes(),
        &UDIAG_SHOW_RQLEN.to_ne_bytes(),
        &[0xff; 8], // no cookie
    ];
    let protocol = Some(Protocol::from(NETLINK_SOCK_DIAG));
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, protocol).ok()?;
    // The kernel responds before `send` returns.
    socket.set_nonblocking(true).ok()?;
    socket.send(&request.concat()).ok()?;
    let mut response = [0; 128];
    let len = socket.read(&mut response).ok()?;
    // Two headers of 16 bytes precede the attribute: its length and type, then the sizes of both queues.
    let is_found = len >= 44
        && response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()
        && response[34..36] == UNIX_DIAG_RQLEN.to_ne_bytes();
    let queue = u32::from_ne_bytes(response[40..44].try_into().ok()?);
    is_found.then_some(queue.into())
}
