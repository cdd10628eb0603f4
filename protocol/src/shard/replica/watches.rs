//! The watches that coordinators have registered at this replica.

use bytes::Bytes;

use super::{ReadPurpose, Replica, Requester, Watch, refuse};
use crate::io::store::Query;
use crate::shard::local::LocalCx;
use crate::types::time::Mono;
use crate::types::version::Digest;
use crate::wire::message::{RecordKey, Refusal, ReplyKind};

impl Replica {
    pub(super) fn watch(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: &Requester,
        key: &RecordKey,
        known: Option<Digest>,
    ) {
        // Copy the key and trace, so that a long-lived watch does not keep the whole message in memory.
        let (key, trace) = (key.detached(), Bytes::copy_from_slice(&from.trace));
        let from = Requester { trace, ..*from };
        if self.watch_count >= cx.topo.settings.watchers_max {
            refuse(cx, &from, "watch", Refusal::Overloaded);
            return;
        }
        let watches = self.watches.entry(key.clone()).or_default();
        // Coordinators renew their watches periodically; keep one per operation.
        let before = watches.len();
        watches.retain(|watch| (watch.from.node, watch.from.op) != (from.node, from.op));
        self.watch_count -= before - watches.len();
        watches.push(Watch {
            from: from.clone(),
            known,
        });
        self.watch_count += 1;
        let tree = cx.topo.tree_of(&key);
        let query = Query::Record(key.clone());
        self.start_read(cx, from, ReadPurpose::Watch { key, known }, tree, query);
    }

    /// Notifies and removes the key's watches whose known state differs from `now`.
    pub(crate) fn fire(&mut self, cx: &mut LocalCx<'_>, key: &RecordKey, now: Option<Digest>) {
        self.scanner.fire(cx, key);
        self.logs.fire(cx, key);
        if self.watch_count == 0 {
            return;
        }
        let Some(watches) = self.watches.get_mut(key) else {
            return;
        };
        let ring = cx.topo.ring_version();
        let before = watches.len();
        watches.retain(|watch| {
            let changed = watch.known != now;
            if changed {
                cx.fx
                    .respond(watch.from.node, watch.from.op, ring, ReplyKind::Changed);
            }
            !changed
        });
        self.watch_count -= before - watches.len();
        if watches.is_empty() {
            self.watches.remove(key);
        }
    }

    /// Drops expired watches.
    pub(crate) fn expire_watches(&mut self, now: Mono) {
        self.scanner.expire_watches(now);
        self.logs.expire_waits(now);
        if self.watch_count == 0 {
            return;
        }
        let mut count = 0;
        self.watches.retain(|_, watches| {
            watches.retain(|watch| watch.from.deadline > now);
            count += watches.len();
            !watches.is_empty()
        });
        self.watch_count = count;
    }
}
