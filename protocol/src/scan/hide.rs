//! Removes [hidden keys](crate::types::hidden) from listings.

use bytes::Bytes;

use crate::io::client::{ClientOp, ClientReply};
use crate::io::snapshot::{SnapshotOp, SnapshotRead};
use crate::types::hidden::{PREFIX, is_hidden};
use crate::types::key_range::KeyRange;

/// The filter for the reply to one listing.
#[derive(Debug)]
pub struct Hide {
    /// `None` in token order.
    range: Option<Box<KeyRange>>,
}

impl Hide {
    /// Returns `None` unless the operation lists keys. Only a hidden prefix lists hidden keys.
    #[must_use]
    pub fn of(op: &ClientOp) -> Option<Self> {
        let (prefix, range) = match op {
            ClientOp::Scan(scan) => (&scan.range.prefix, Some(&scan.range)),
            ClientOp::List { prefix, .. } => (prefix, None),
            ClientOp::Snapshot(op) => match &**op {
                SnapshotOp::Read(_, SnapshotRead::Scan(scan)) => {
                    (&scan.range.prefix, Some(&scan.range))
                }
                SnapshotOp::Read(_, SnapshotRead::List { prefix, .. }) => (prefix, None),
                _ => return None,
            },
            _ => return None,
        };
        (PREFIX.starts_with(prefix) && !is_hidden(prefix)).then(|| Self {
            range: range.cloned().map(Box::new),
        })
    }

    /// Filters a reply. A scan that has reached the hidden keys continues after the last of them.
    pub fn apply(self, reply: &mut ClientReply) {
        match (reply, self.range) {
            (ClientReply::Listed { keys, .. }, _) => keys.retain(|it| !is_hidden(&it.key)),
            (ClientReply::Scanned { items, next }, Some(mut range)) => {
                items.retain(|item| !is_hidden(item.key()));
                if next.as_deref().is_some_and(is_hidden) {
                    range.pass_folder(&Bytes::from_static(PREFIX));
                    *next = range.position();
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::client::{ScanItem, ScanOp};

    fn scan(prefix: &'static [u8], reverse: bool) -> ClientOp {
        let mut range = KeyRange::prefixed(prefix.into());
        range.reverse = reverse;
        ClientOp::Scan(Box::new(ScanOp {
            range,
            limit: 2,
            bytes: None,
            values: false,
            r: None,
        }))
    }

    #[test]
    fn scan_skips_all_hidden_keys_in_one_step() {
        let hidden = Bytes::from([PREFIX, b"page"].concat());
        for reverse in [false, true] {
            let mut reply = ClientReply::Scanned {
                items: vec![
                    ScanItem::Folder("a".into()),
                    ScanItem::Folder(hidden.clone()),
                ],
                next: Some(hidden.clone()),
            };
            Hide::of(&scan(b"", reverse)).unwrap().apply(&mut reply);
            let ClientReply::Scanned { items, next } = reply else {
                unreachable!()
            };
            assert_eq!(items, [ScanItem::Folder("a".into())]);
            let next = next.unwrap();
            assert!(if reverse {
                next == PREFIX
            } else {
                next > hidden && !is_hidden(&next) && next[..] < b"\xff\xff\x01"[..]
            });
        }
        assert!(Hide::of(&scan(PREFIX, false)).is_none());
    }
}
