//! Queries that overtake queued messages: the revocation of a lease, and the report of dropped messages.
//!
//! They need [`torc_ring::Feature::LargeClusters`], and may arrive more than once.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use torc_ring::NodeId;

use super::peers::Blob;

/// The first byte of a notice.
pub(super) const TAG: u8 = 2;
/// Maximum channels that a report of dropped messages names. Each has at most 1 KiB.
const CHANNELS_MAX: usize = 256;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Notice {
    /// The lease of this member has ended.
    Revoke(NodeId),
    /// The receiver must disconnect the subscribers that have missed messages.
    Dropped {
        bucket: Arc<str>,
        /// `None` for any channel.
        channels: Option<Vec<Blob>>,
        /// The time since the last message was dropped.
        age_ms: u64,
    },
}

impl Notice {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![TAG];
        serde_json::to_writer(&mut bytes, self).expect("strings and numbers serialize");
        bytes.into()
    }
}

/// The messages that one link has dropped, and not yet reported.
#[derive(Debug, Default)]
pub(super) struct Losses {
    channels: BTreeSet<Bytes>,
    last: Option<(Arc<str>, Instant)>,
    /// All messages that it has ever dropped.
    count: u64,
}

impl Losses {
    pub(super) fn add(&mut self, bucket: &Arc<str>, channel: &[u8]) {
        if self.channels.len() <= CHANNELS_MAX {
            self.channels.insert(Bytes::copy_from_slice(channel));
        }
        self.last = Some((Arc::clone(bucket), Instant::now()));
        self.count += 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Returns the report, and the number for [`Self::on_reported`].
    pub(super) fn report(&self) -> Option<(Notice, u64)> {
        let (bucket, at) = self.last.clone()?;
        let channels = self.channels.iter().cloned().map(Blob);
        let notice = Notice::Dropped {
            bucket,
            channels: (channels.len() <= CHANNELS_MAX).then(|| channels.collect()),
            age_ms: at.elapsed().as_millis() as u64,
        };
        Some((notice, self.count))
    }

    pub(super) fn on_reported(&mut self, count: u64) {
        if count == self.count {
            (self.channels, self.last) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_are_bounded_and_kept_until_all_are_reported() {
        let (mut losses, bucket) = (Losses::default(), Arc::from("b"));
        losses.add(&bucket, b"c");
        let (notice, first) = losses.report().unwrap();
        let expected = r#"{"dropped":{"bucket":"b","channels":["Yw=="],"age_ms":"#;
        assert!(notice.encode()[1..].starts_with(expected.as_bytes()));
        for number in 0..2 * CHANNELS_MAX {
            losses.add(&bucket, &number.to_le_bytes());
        }
        losses.on_reported(first);
        let (notice, second) = losses.report().unwrap();
        assert!(matches!(notice, Notice::Dropped { channels: None, .. }));
        assert_eq!(losses.channels.len(), CHANNELS_MAX + 1);
        losses.on_reported(second);
        assert!(losses.is_empty());
    }
}
