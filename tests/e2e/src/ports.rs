//! Reserves ports, so that a restarted node can bind its old ones again.
//!
//! A port found by binding port 0 lies in the ephemeral range, so one of the test's own clients could take it while
//! the node is down. Ports are therefore allocated below that range, in blocks. A file lock keeps other test
//! processes out of a block until this process exits.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

const FIRST_PORT: u16 = 12_000;
/// The blocks end at 20,000: the demos of `cli/tests` use fixed ports above that.
const BLOCKS: u16 = 40;
const PORTS_PER_BLOCK: u16 = 200;

struct Block {
    next: u16,
    end: u16,
    /// The lock on this file reserves the block.
    _lock: File,
}

static BLOCK_IN_USE: Mutex<Option<Block>> = Mutex::new(None);

/// Returns a loopback address whose port is free for TCP and UDP, and is given to no other caller.
pub fn free() -> SocketAddr {
    let mut held = BLOCK_IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let block = held.get_or_insert_with(reserve);
        if block.next == block.end {
            // Leaks the lock: the ports of the exhausted block are still in use.
            std::mem::forget(held.take());
            continue;
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, block.next));
        block.next += 1;
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

fn reserve() -> Block {
    let directory = std::env::temp_dir().join("torc-e2e-ports");
    fs::create_dir_all(&directory)
        .unwrap_or_else(|error| panic!("create {}: {error}", directory.display()));
    // Processes start at different blocks, so that a port is not reused immediately.
    let begin = (std::process::id() % u32::from(BLOCKS)) as u16;
    for block in (0..BLOCKS).map(|offset| (begin + offset) % BLOCKS) {
        let path = directory.join(block.to_string());
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .unwrap_or_else(|error| panic!("open {}: {error}", path.display()));
        match file.try_lock() {
            Ok(()) => {
                let next = FIRST_PORT + block * PORTS_PER_BLOCK;
                return Block {
                    next,
                    end: next + PORTS_PER_BLOCK,
                    _lock: file,
                };
            }
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => panic!("lock {}: {error}", path.display()),
        }
    }
    panic!("all {BLOCKS} port blocks are in use; do that many tests really run at a time?");
}
