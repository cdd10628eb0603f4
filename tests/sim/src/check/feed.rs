//! I8: a current replica commits each record together with its change feed entry. The pages of collections have none.

use bytes::Bytes;
use torc_protocol::changes::{Change, Lane};
use torc_protocol::register::is_promise;
use torc_protocol::shard_io::View;
use torc_protocol::store::{StateKey, Write};
use torc_protocol::types::hidden::is_hidden;
use torc_ring::NodeId;

use super::{Invariant, Violation};

/// Returns the lane and bytes of a change feed entry.
pub fn entry(write: &Write) -> Option<(Lane, &Bytes)> {
    match write {
        Write::StatePut {
            key: StateKey::Change(lane, _),
            value,
        } => Some((*lane, value)),
        _ => None,
    }
}

/// Checks a batch that `node` commits under `view`.
///
/// # Errors
/// When an entry is missing, superfluous, in the wrong lane or about another record.
pub fn batch(view: &View, node: NodeId, writes: &[Write]) -> Result<(), Violation> {
    let expected = writes.iter().filter_map(|write| {
        let Write::Merge { key, record, .. } = write else {
            return None;
        };
        let partition = key.token.partition(view.config.partition_bits);
        let owners = view
            .ring
            .owners_of(view.bucket(key.bucket)?, partition)
            .current;
        let rank = owners.iter().position(|&owner| owner == node)?;
        let digest = record
            .client_digest()
            .filter(|_| !is_promise(key, record) && !is_hidden(&key.key))?;
        Some((rank == 0, Some((key.clone(), digest))))
    });
    let found = writes.iter().filter_map(entry).map(|(lane, bytes)| {
        let change = Change::parse(bytes).map(|change| (change.key, change.digest));
        (lane == Lane::First, change)
    });
    if expected.eq(found) {
        return Ok(());
    }
    let what = format!("change feed entries of {node:?} do not match its records: {writes:?}");
    Err(Violation::new(Invariant::Durable, what))
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::message::RecordKey;
    use torc_protocol::record::Record;
    use torc_protocol::version::Version;
    use torc_ring::{BucketId, ClusterId, Config, Member, Secret, Token};

    use super::*;

    #[test]
    fn missing_misplaced_and_superfluous_entries_are_found() {
        let node = NodeId(1);
        let member = Member {
            id: node,
            name: "n".into(),
            zone: String::new(),
            weight: 100,
            peer: "h:1".into(),
            http: "h:2".into(),
            region: torc_ring::DEFAULT_REGION.into(),
        };
        let view = View::new(Config::bootstrap(
            ClusterId(1),
            (7, Secret([0; 32])),
            2,
            member,
        ));
        let key = RecordKey {
            bucket: BucketId(1),
            token: Token(0),
            key: "k".into(),
        };
        let record = Record::tombstone(Version { hlc: Hlc(1), node });
        let passes = |node, lanes: &[Lane]| {
            let mut writes = vec![Write::merge(key.clone(), record.clone())];
            writes.extend(lanes.iter().map(|&lane| Write::StatePut {
                key: StateKey::Change(lane, 0),
                value: Change::of(&key, &record, 0).encode(),
            }));
            batch(&view, node, &writes).is_ok()
        };
        assert!(passes(node, &[Lane::First]) && passes(NodeId(2), &[]));
        assert!(!passes(node, &[]));
        assert!(!passes(node, &[Lane::Later]));
        assert!(!passes(NodeId(2), &[Lane::First]));
    }
}
