//! Defers requests that arrive ahead of their config: those for a ring version that this node does not have yet, and
//! writes for which it has the ring but is not serving yet. They wait here briefly instead of being refused and resent,
//! which would otherwise hit every request between updated and outdated nodes while a config spreads.
//!
//! Bounds: [`COUNT_MAX`] requests and [`BYTES_MAX`] bytes of records; each request is kept only until its deadline.

use std::collections::BTreeMap;

use torc_ring::{NodeId, RingVersion};

use crate::types::time::Mono;
use crate::wire::message::{OpId, Request, RequestKind};
use crate::wire::register::ProposerRequest;

const COUNT_MAX: usize = 4_096;
const BYTES_MAX: usize = 16 << 20;

/// Deferred requests, by sender and operation id. A retransmission replaces the earlier request.
#[derive(Debug, Default)]
pub(crate) struct EarlyRequests {
    requests: BTreeMap<(NodeId, OpId), (Mono, Request)>,
    bytes: usize,
}

impl EarlyRequests {
    /// Defers a request that is early for a node at `ring` with the given serving state. Returns the request if it is
    /// not early or the buffer is full. Watches are not deferred: they are numerous and not urgent.
    pub(crate) fn keep(
        &mut self,
        ring: RingVersion,
        serves: bool,
        now: Mono,
        from: NodeId,
        request: Request,
    ) -> Option<Request> {
        let waits = match &request.kind {
            // A probe has the id of the request that it asks about, and would replace it.
            RequestKind::Watch { .. }
            | RequestKind::Proposer {
                request: ProposerRequest::Probe,
                ..
            } => false,
            RequestKind::Write { .. } if request.ring == ring => !serves,
            RequestKind::Snapshot(snapshot) => snapshot.needs_ring() && request.ring > ring,
            _ => request.ring > ring,
        };
        if !waits {
            return Some(request);
        }
        let at = (from, request.op);
        if let Some((_, before)) = self.requests.remove(&at) {
            self.bytes -= weight(&before);
        }
        let bytes = self.bytes + weight(&request);
        if self.requests.len() >= COUNT_MAX || bytes > BYTES_MAX {
            return Some(request);
        }
        self.bytes = bytes;
        let deadline = now.plus(u64::from(request.remaining_us));
        self.requests.insert(at, (deadline, request));
        None
    }

    /// Removes and returns the unexpired requests for ring versions up to `ring`, with their remaining time updated.
    pub(crate) fn take(&mut self, ring: RingVersion, now: Mono) -> Vec<(NodeId, Request)> {
        let all = std::mem::take(&mut self.requests).into_iter();
        let (ready, rest) = all.partition(|(_, (_, request))| request.ring <= ring);
        self.requests = rest;
        let mut taken = Vec::new();
        for ((from, _), (deadline, mut request)) in ready {
            self.bytes -= weight(&request);
            if deadline > now {
                request.remaining_us = u32::try_from(deadline.since(now)).unwrap_or(u32::MAX);
                taken.push((from, request));
            }
        }
        taken
    }

    /// Drops expired requests.
    pub(crate) fn housekeeping(&mut self, now: Mono) {
        self.requests.retain(|_, (deadline, _)| *deadline > now);
        let requests = self.requests.values();
        self.bytes = requests.map(|(_, request)| weight(request)).sum();
    }
}

fn weight(request: &Request) -> usize {
    match &request.kind {
        RequestKind::Write { record, .. } | RequestKind::StandIn { record, .. } => record.len(),
        RequestKind::Home(request) => request.weight(),
        RequestKind::Mint { write, .. } => write.record.len(),
        RequestKind::Acceptor { request, .. } => request.weight(),
        RequestKind::Proposer { request, .. } => request.weight(),
        RequestKind::Read { .. }
        | RequestKind::ReadPart { .. }
        | RequestKind::Watch { .. }
        | RequestKind::List { .. }
        | RequestKind::Scan(_)
        | RequestKind::ScanShare(_)
        | RequestKind::Quiesce(_)
        | RequestKind::Renew(_)
        | RequestKind::Snapshot(_)
        | RequestKind::ReadLog(_)
        | RequestKind::AwaitLog(_)
        | RequestKind::WatchRange { .. } => 0,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_ring::{BucketId, Token};

    use super::*;
    use crate::types::hlc::Hlc;
    use crate::types::record::{Parts, Record};
    use crate::types::time::{MS, SECOND};
    use crate::types::version::Version;
    use crate::wire::Blob;
    use crate::wire::message::{RecordKey, WritePurpose};

    const FROM: NodeId = NodeId(2);
    const NOW: Mono = Mono(SECOND);

    fn write(op: u64, ring: u64, len: usize) -> Request {
        let version = Version {
            hlc: Hlc(1),
            node: FROM,
        };
        let parts = Parts {
            version,
            expiry: None,
            content_type: b"",
            value: &vec![0; len],
        };
        Request {
            op: OpId::new(0, op),
            ring: RingVersion(ring),
            remaining_us: 100_000,
            trace: Blob::default(),
            kind: RequestKind::Write {
                key: RecordKey {
                    bucket: BucketId(1),
                    token: Token(1),
                    key: Bytes::from_static(b"k"),
                },
                record: Record::value(parts),
                purpose: WritePurpose::Client,
                fsync: false,
                floor: Hlc(0),
            },
        }
    }

    fn keeps(early: &mut EarlyRequests, ring: u64, serves: bool, request: Request) -> bool {
        let kept = early.keep(RingVersion(ring), serves, NOW, FROM, request);
        kept.is_none()
    }

    #[test]
    fn only_early_requests_are_deferred() {
        let mut early = EarlyRequests::default();
        assert!(!keeps(&mut early, 2, true, write(1, 2, 1)));
        assert!(!keeps(&mut early, 2, true, write(1, 1, 1)));
        assert!(!keeps(&mut early, 2, false, write(1, 1, 1)));
        assert!(keeps(&mut early, 2, true, write(1, 3, 1)));
        assert!(keeps(&mut early, 2, false, write(2, 2, 1)));
        assert_eq!(early.take(RingVersion(2), NOW).len(), 1);
        let later = Mono(NOW.0 + 40 * MS);
        let taken = early.take(RingVersion(4), later);
        assert_eq!(taken.len(), 1);
        assert_eq!(taken[0].1.remaining_us, 60_000);
        assert_eq!(early.bytes, 0);
    }

    #[test]
    fn buffer_is_bounded_and_resends_count_once() {
        let mut early = EarlyRequests::default();
        let large = BYTES_MAX / 2;
        for _ in 0..3 {
            assert!(keeps(&mut early, 1, true, write(1, 2, large)));
        }
        for _ in 0..2 {
            assert!(keeps(&mut early, 1, true, write(2, 2, 1)));
        }
        assert!(
            !keeps(&mut early, 1, true, write(3, 2, large)),
            "a retransmission frees only its own bytes"
        );
        early.housekeeping(Mono(NOW.0 + SECOND));
        assert_eq!((early.bytes, early.requests.len()), (0, 0));
        for op in 0..COUNT_MAX as u64 {
            assert!(keeps(&mut early, 1, true, write(op, 2, 1)));
        }
        assert!(keeps(&mut early, 1, true, write(0, 2, 1)));
        assert!(!keeps(
            &mut early,
            1,
            true,
            write(u64::from(u32::MAX), 2, 1)
        ));
    }

    #[test]
    fn watches_bypass_and_expired_requests_drop() {
        let mut early = EarlyRequests::default();
        let mut watch = write(1, 3, 1);
        let RequestKind::Write { key, .. } = watch.kind else {
            panic!("a write")
        };
        watch.kind = RequestKind::Watch { key, known: None };
        assert!(!keeps(&mut early, 2, true, watch));
        assert!(keeps(&mut early, 2, true, write(1, 3, 1)));
        assert!(keeps(&mut early, 2, true, write(2, 4, 1)));
        let deadline = NOW.plus(100_000);
        assert_eq!(early.take(RingVersion(3), deadline).len(), 0);
        early.housekeeping(deadline);
        assert_eq!(early.requests.len(), 0);
    }

    #[test]
    fn buffer_fills_to_the_byte_limit() {
        let mut early = EarlyRequests::default();
        let overhead = weight(&write(1, 2, 0));
        assert!(keeps(
            &mut early,
            1,
            true,
            write(1, 2, BYTES_MAX - overhead)
        ));
        assert_eq!(early.bytes, BYTES_MAX);
    }
}
