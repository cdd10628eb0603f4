//! The hello: the first frame in each direction of a connection.
//!
//! Layout (integers little endian): length of the rest `u16`, `b"torc"`, handshake version `u8`, wire version `u8`,
//! node `u64`, process `u64`, flag `u8` and cluster `u64`, length `u8` and name, length `u8` and peer address as text.
//! A JSON object may follow, which the first release ignores.

use std::net::SocketAddr;

use bytes::{Buf, BufMut, BytesMut};
use quinn::{RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use torc_ring::config::is_node_name;
use torc_ring::{ClusterId, NodeId};

use super::Build;
use super::error::Reason;

/// Version of this layout.
pub(crate) const HELLO_VERSION: u8 = 1;
const MAGIC: &[u8; 4] = b"torc";
/// Maximum length of a hello in bytes, with space for later versions.
const HELLO_LEN_MAX: usize = 1024;

/// A node's description of itself in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// Version of the wire format.
    pub(crate) wire: u8,
    /// The node.
    pub(crate) node: NodeId,
    /// Random for each start. Distinguishes a restarted process, or a second one with a copied data directory.
    pub(crate) process: u64,
    /// Its cluster, once it has one.
    pub(crate) cluster: Option<ClusterId>,
    /// Its name, which must match its certificate.
    pub(crate) name: String,
    /// Where others reach it.
    pub(crate) advertise: SocketAddr,
    pub(crate) tail: Tail,
}

/// The optional end of a hello. Unknown fields are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tail {
    pub(crate) build: Option<Build>,
    /// Id and name of the member that the sender has dialled.
    pub(crate) target: Option<(NodeId, String)>,
    /// Whether the sender responds to queries. Releases before 0.3.0 do not.
    #[serde(default)]
    pub(crate) queries: bool,
    /// The number of streams that the sender allows a member. Releases before 0.6.0 do not say.
    #[serde(default)]
    pub(crate) streams: u32,
}

impl Hello {
    pub(crate) fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(128);
        out.put_u16_le(0);
        out.put_slice(MAGIC);
        out.put_u8(HELLO_VERSION);
        out.put_u8(self.wire);
        out.put_u64_le(self.node.0);
        out.put_u64_le(self.process);
        out.put_u8(u8::from(self.cluster.is_some()));
        out.put_u64_le(self.cluster.map_or(0, |cluster| cluster.0));
        put_text(&mut out, &self.name);
        put_text(&mut out, &self.advertise.to_string());
        if self.tail != Tail::default() {
            out.put_slice(&serde_json::to_vec(&self.tail).unwrap_or_default());
        }
        let len = (out.len() - 2) as u16;
        out[..2].copy_from_slice(&len.to_le_bytes());
        out
    }

    /// Decodes a hello without its length prefix.
    pub(crate) fn decode(mut bytes: &[u8]) -> Result<Self, Reason> {
        const FIXED: usize = 4 + 1 + 1 + 8 + 8 + 1 + 8;
        if bytes.len() < FIXED || &bytes[..4] != MAGIC {
            return Err(Reason::MalformedHello);
        }
        bytes.advance(4);
        if bytes.get_u8() != HELLO_VERSION {
            return Err(Reason::WireVersion);
        }
        let wire = bytes.get_u8();
        let node = NodeId(bytes.get_u64_le());
        let process = bytes.get_u64_le();
        let known = bytes.get_u8() != 0;
        let cluster = ClusterId(bytes.get_u64_le());
        let name = text(&mut bytes)?;
        let advertise = text(&mut bytes)?
            .parse()
            .map_err(|_| Reason::MalformedHello)?;
        if !is_node_name(&name) {
            return Err(Reason::MalformedHello);
        }
        Ok(Self {
            wire,
            node,
            process,
            cluster: known.then_some(cluster),
            name,
            advertise,
            tail: serde_json::from_slice(bytes).unwrap_or_default(),
        })
    }

    /// Sends this hello.
    pub(crate) async fn send(&self, out: &mut SendStream) -> Result<(), quinn::WriteError> {
        out.write_chunk(self.encode().freeze()).await
    }

    /// Receives the peer's hello. Returns `None` if the connection ended first.
    pub(crate) async fn receive(from: &mut RecvStream) -> Option<Result<Self, Reason>> {
        let mut len = [0; 2];
        from.read_exact(&mut len).await.ok()?;
        let len = usize::from(u16::from_le_bytes(len));
        if len > HELLO_LEN_MAX {
            return Some(Err(Reason::MalformedHello));
        }
        let mut bytes = vec![0; len];
        from.read_exact(&mut bytes).await.ok()?;
        Some(Self::decode(&bytes))
    }
}

fn put_text(out: &mut BytesMut, text: &str) {
    let len = text.len().min(usize::from(u8::MAX));
    out.put_u8(len as u8);
    out.put_slice(&text.as_bytes()[..len]);
}

fn text(bytes: &mut &[u8]) -> Result<String, Reason> {
    let (&len, rest) = bytes.split_first().ok_or(Reason::MalformedHello)?;
    let (text, rest) = rest
        .split_at_checked(usize::from(len))
        .ok_or(Reason::MalformedHello)?;
    *bytes = rest;
    std::str::from_utf8(text)
        .map(ToOwned::to_owned)
        .map_err(|_| Reason::MalformedHello)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            wire: 7,
            node: NodeId(1 << 63),
            process: 3,
            cluster: Some(ClusterId(9)),
            name: "node-1".into(),
            advertise: ([127, 0, 0, 1], 7081).into(),
            tail: Tail::default(),
        }
    }

    #[test]
    fn tail_preserves_first_release_layout() {
        let tail = Tail {
            build: Some(Build::own()),
            target: Some((NodeId(u64::MAX), "b".into())),
            queries: true,
            streams: 256,
        };
        let longer = Hello { tail, ..hello() };
        let bytes = longer.encode();
        assert!(bytes[2..].starts_with(&hello().encode()[2..]));
        assert_eq!(Hello::decode(&bytes[2..]), Ok(longer));
    }

    #[test]
    fn older_release_offers_no_queries() {
        let bytes = [
            &hello().encode()[2..],
            br#"{"build":null,"target":[1,"b"]}"#,
        ]
        .concat();
        let tail = Hello::decode(&bytes).unwrap().tail;
        assert!(tail.target.is_some() && !tail.queries);
    }

    #[test]
    fn hello_round_trips_with_trailing_bytes() {
        for cluster in [Some(ClusterId(0)), None] {
            let hello = Hello { cluster, ..hello() };
            let mut bytes = hello.encode().to_vec();
            bytes.extend(b"later");
            assert_eq!(Hello::decode(&bytes[2..]), Ok(hello));
        }
    }

    #[test]
    fn truncated_or_invalid_hello_is_refused() {
        let bytes = hello().encode().to_vec();
        for len in 0..bytes.len() - 2 {
            assert_eq!(
                Hello::decode(&bytes[2..2 + len]),
                Err(Reason::MalformedHello),
                "{len}"
            );
        }
        for at in 0..4 {
            let mut bad = bytes.clone();
            bad[2 + at] ^= 1;
            assert_eq!(Hello::decode(&bad[2..]), Err(Reason::MalformedHello));
        }
        let mut other = bytes.clone();
        other[6] = HELLO_VERSION + 1;
        assert_eq!(Hello::decode(&other[2..]), Err(Reason::WireVersion));
    }

    #[test]
    fn no_changed_byte_makes_decoding_panic() {
        let bytes = hello().encode().to_vec();
        for at in 2..bytes.len() {
            for value in 0..=u8::MAX {
                let mut bad = bytes.clone();
                bad[at] = value;
                if let Ok(read) = Hello::decode(&bad[2..]) {
                    assert!(is_node_name(&read.name));
                }
            }
        }
    }
}
