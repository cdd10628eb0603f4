//! Tells a blocked Redis command when to try again.
//!
//! On each node, only the oldest command that waits to pop from a key watches it, so a push wakes one command there. A
//! command that gets an element passes the watch on.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use torc_protocol::record::Record;
use torc_protocol::version::Digest;
use torc_redis::{Blocked, Kind};
use torc_ring::BucketId;

use super::turns::Turns;
use super::{KeyError, Keys, OpenBucket, Request, Slot, WatchUntil};

/// The length of one watch. Another follows.
const WATCH_TIME: Duration = Duration::from_secs(60);
/// The pause after a watch has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The commands that wait to pop from each key.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Turns<(BucketId, Kind, Bytes)>);

impl Waiters {
    /// Yields whenever one of the keys may have what the command waits for. The slot becomes a watch slot.
    pub(crate) fn wakes<'a>(
        &'a self,
        node: &'a Keys,
        request: Request<'a>,
        slot: &'a Slot,
        bucket: &'a OpenBucket,
        blocked: &Blocked,
    ) -> Result<impl Stream<Item = ()> + Send + Unpin + use<'a>, KeyError> {
        slot.start_watch()?;
        let (kind, mut keys) = (blocked.kind, blocked.keys.clone());
        keys.sort_unstable();
        keys.dedup();
        let of_key = |key: Bytes| {
            let step = move |(key, mut turn, mut known): (Bytes, Option<_>, _)| async move {
                // A read of a stream takes nothing from the others.
                if turn.is_none() && kind != Kind::Stream {
                    turn = Some(self.0.take((bucket.id(), kind, key.clone())).await);
                }
                await_kind(node, request, slot, bucket, (&key, kind), &mut known).await;
                Some(((), (key, turn, known)))
            };
            stream::unfold((key, None, None), step).boxed()
        };
        Ok(stream::select_all(keys.into_iter().map(of_key)))
    }
}

/// Waits until the key is a collection of this type whose digest is not `known`, or until the watch fails.
async fn await_kind(
    node: &Keys,
    request: Request<'_>,
    slot: &Slot,
    bucket: &OpenBucket,
    (key, kind): (&Bytes, Kind),
    known: &mut Option<Digest>,
) {
    loop {
        let until = WatchUntil {
            known: *known,
            wait: WATCH_TIME,
        };
        let Ok(found) = node
            .watch(request, slot, bucket, key.clone(), None, until)
            .await
        else {
            return tokio::time::sleep(RETRY_PAUSE).await;
        };
        *known = found.live().map(Record::digest);
        if *known != until.known && found.entry().as_ref().and_then(Kind::of) == Some(kind) {
            return;
        }
    }
}
