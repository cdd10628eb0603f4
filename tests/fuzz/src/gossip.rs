//! The parser of gossip messages. The file that includes this one has `gossip_message` in scope.

use torc_ring::NodeId;

use super::gossip_message::{EMPTY_DELTA, Encoding, Entry, Message};

const CLUSTER: &str = "c";

fn digest() -> Vec<Entry> {
    let entry = |id| Entry {
        node: NodeId(id),
        generation: 7,
        address: ([127, 0, 0, 1], 1).into(),
        heartbeat: 1_400_000 + id,
        version: 17_280,
        bound: (3 << 32) + id,
    };
    (1..=3).map(entry).collect()
}

/// Returns each kind of message in both encodings.
pub fn examples() -> Vec<Vec<u8>> {
    let messages = [
        Message::Syn { digest: digest() },
        Message::SynAck {
            digest: digest(),
            delta: EMPTY_DELTA,
        },
        Message::Ack { delta: EMPTY_DELTA },
    ];
    let encodings = [Encoding::Full, Encoding::Compact];
    let encode = |message: &Message<'_>| encodings.map(|it| message.encode(it, CLUSTER));
    messages.iter().flat_map(encode).collect()
}

/// Checks that a message is refused or survives re-encoding. The input is also applied to each example as an XOR mask,
/// because random bytes would not pass the hash of the members.
pub fn message(data: &[u8]) {
    let masked = |example: Vec<u8>| example.iter().zip(data).map(|(a, b)| a ^ b).collect();
    let own = digest();
    for bytes in examples().into_iter().map(masked).chain([data.to_vec()]) {
        if let Ok((message, encoding)) = Message::decode(&bytes, CLUSTER, &own) {
            let again = message.encode(encoding, CLUSTER);
            assert_eq!(
                Message::decode(&again, CLUSTER, &own),
                Ok((message, encoding))
            );
        }
    }
}
