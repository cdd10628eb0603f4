//! A shard's queue of messages from peers, bounded in batches and in bytes.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use torc_protocol::message::PeerMessage;
use torc_ring::NodeId;

use crate::memory_budget::SMALL;
use crate::transport::payload_len;

const BATCHES_MAX: usize = 4_096;

/// The messages of one read from a peer.
#[derive(Debug)]
pub(crate) struct PeerBatch {
    pub(crate) from: NodeId,
    pub(crate) messages: Vec<PeerMessage>,
    /// Its part of the queue's bytes; `None` if it is small.
    pub(crate) room: Option<OwnedSemaphorePermit>,
}

#[derive(Clone, Debug)]
pub(crate) struct PeerSender {
    batches: mpsc::Sender<PeerBatch>,
    /// For batches of small messages and for large messages, so that values cannot lock out the rest.
    room: [Arc<Semaphore>; 2],
    bytes_max: u32,
}

/// Creates a queue that holds up to `bytes_max` of small messages, and as much of large ones.
pub(crate) fn channel(bytes_max: usize) -> (PeerSender, mpsc::Receiver<PeerBatch>) {
    let (batches, receiver) = mpsc::channel(BATCHES_MAX);
    let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
    let sender = PeerSender {
        batches,
        room: std::array::from_fn(|_| Arc::new(Semaphore::new(bytes_max as usize))),
        bytes_max,
    };
    (sender, receiver)
}

impl PeerSender {
    /// Queues a batch. Returns false if the queue is full; an empty one takes a batch of any size.
    pub(crate) fn try_send(&self, from: NodeId, messages: Vec<PeerMessage>) -> bool {
        let bytes: usize = messages.iter().map(payload_len).sum();
        let mut room = None;
        if bytes > SMALL {
            let permits = bytes.min(self.bytes_max as usize) as u32;
            let pool = Arc::clone(&self.room[usize::from(messages.len() == 1)]);
            room = pool.try_acquire_many_owned(permits).ok();
            if room.is_none() {
                return false;
            }
        }
        let batch = PeerBatch {
            from,
            messages,
            room,
        };
        self.batches.try_send(batch).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::message::{OpId, PeerBody, Reply, ReplyKind};
    use torc_protocol::record::{Parts, Record};
    use torc_protocol::version::Version;
    use torc_ring::RingVersion;

    use super::*;

    fn message(len: usize) -> PeerMessage {
        let record = Record::value(Parts {
            version: Version {
                hlc: Hlc(1),
                node: NodeId(1),
            },
            expiry: None,
            content_type: b"",
            value: &vec![7; len],
        });
        let reply = Reply {
            op: OpId(1),
            ring: RingVersion(1),
            floor: Hlc(0),
            kind: ReplyKind::Full {
                record: Some(record),
            },
        };
        PeerMessage {
            hlc: Hlc(1),
            body: PeerBody::Reply(reply),
        }
    }

    #[test]
    fn large_messages_fill_only_their_own_room_until_they_are_handled() {
        let (sender, mut receiver) = channel(4 * SMALL);
        let send = |len, count| sender.try_send(NodeId(1), vec![message(len); count]);
        assert!(send(8 * SMALL, 1));
        assert!(!send(2 * SMALL, 1));
        assert!(send(SMALL / 2, 6) && !send(SMALL / 2, 6) && send(1, 6));
        let batch = receiver.try_recv().unwrap();
        assert!(!send(2 * SMALL, 1));
        drop(batch);
        assert!(send(2 * SMALL, 1));
    }
}
