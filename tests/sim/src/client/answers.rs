//! Checks the responses to reads and listings, and what must be on disk at that time.

use torc_protocol::client::{ClientError, ClientReply, ListedKey};
use torc_protocol::message::Cursor;
use torc_protocol::record::Record;
use torc_ring::{Quorum, ReadRepair};

use super::{Listing, Op, OpKind, write_of};
use crate::check::order::{self, Part};
use crate::check::{Invariant, Violation};
use crate::world::{BUCKET, Place, World, bucket_of, number_of_bytes};

impl World {
    pub(super) fn on_found(
        &mut self,
        at: Place,
        op: &Op,
        key: u64,
        r: Option<Quorum>,
        record: Option<&Record>,
    ) {
        let digest = record.map(Record::digest);
        if let Some(record) = record {
            self.check_genuine(key, record);
        }
        let is_unchecked = self.plan.forgets() || self.is_deleted(key);
        let Some(placed) = self.placed_at(at).filter(|_| !is_unchecked) else {
            return;
        };
        let record_key = self.record_key(key);
        let sets = placed.groups(&record_key);
        let floor = op.floor(key);
        let partition = record_key.token.partition(self.plan.bits).0;
        let bucket = bucket_of(key);
        let asked = self.asked(op, &placed, &sets, bucket, |bucket| r.unwrap_or(bucket.r));
        let asked = self.without_damaged_replicas(asked, &sets);
        let found = digest.map(|d| d.version);
        let result = order::read(&floor, &asked, found).or_else(|wrong| {
            self.deleted
                .judge(key, partition, &floor, &asked, found, wrong)
        });
        // If only the checker's final read misses a version, the write was lost.
        self.check(result.map_err(|violation| Violation {
            invariant: if op.client.is_none() && violation.invariant == Invariant::Order {
                Invariant::Readable
            } else {
                violation.invariant
            },
            ..violation
        }));
        let ring = placed.view.config.ring_version;
        let Some(digest) = digest.filter(|_| op.watched.is_none_or(|then| then == ring)) else {
            return;
        };
        let mut on = Vec::new();
        let blocking = self.plan.repair == ReadRepair::Blocking;
        let copies: Vec<usize> = sets
            .iter()
            .map(|set| {
                self.copies(
                    &record_key,
                    digest,
                    set,
                    placed.view.config.version,
                    false,
                    false,
                )
            })
            .collect();
        // Without write-backs, one replica in either ring has the version.
        let required_without_repair = usize::from(copies.iter().all(|copies| *copies == 0));
        let written_back = self.written_back(op, &placed, &sets, bucket, r);
        for (part, copies) in written_back.iter().zip(copies) {
            let promised = if blocking {
                part.count
            } else {
                required_without_repair
            };
            if copies < promised {
                let what = format!(
                    "a read of key {key} returns a version that {copies} of {promised} replicas have on disk"
                );
                self.fail(Violation::new(Invariant::Durable, what));
            }
            on.push(Part {
                count: if blocking {
                    promised
                } else {
                    copies.min(part.set.scope.is_none().into())
                },
                ..*part
            });
        }
        let on = self.after_power_cuts(op.begun, on);
        self.raise(key, &on, digest.version);
    }

    /// Checks that a client wrote this record to this key.
    fn check_genuine(&mut self, key: u64, record: &Record) {
        if let Some(write) = write_of(record) {
            if self.clients.writes.get(&write) != Some(&key) {
                let what = format!("key {key} holds write {write}, which was not sent to it");
                self.fail(Violation::new(Invariant::Genuine, what));
            }
            if self.clients.not_written.contains(&write) {
                let what = format!("write {write} is visible, but was reported to have no effect");
                self.fail(Violation::new(Invariant::Genuine, what));
            }
        }
        let seen = self
            .mint
            .seen(key, record.written_digest(), write_of(record));
        self.check(seen);
    }

    /// Checks a page of a listing. Returns whether the client requests the next one.
    pub(super) fn on_listed(
        &mut self,
        at: Place,
        op: &Op,
        mut listing: Listing,
        keys: &[ListedKey],
        next: Option<&Cursor>,
    ) -> bool {
        let mut page_keys = Vec::new();
        for key in keys {
            let number = number_of_bytes(&key.key);
            page_keys.push(number);
            let twice = listing.listed.insert(number, key.digest.version).is_some();
            if twice || !((0..self.plan.keys).contains(&number) || self.is_link(number)) {
                self.fail(Violation::new(
                    Invariant::Genuine,
                    format!("a list names key {number} twice or wrongly"),
                ));
            }
        }
        if !self.plan.forgets() {
            self.check_listed(at, op, &listing, &page_keys, next);
        }
        let (Some(client), Some(next)) = (op.client, next) else {
            return false;
        };
        let node = if self.rng.chance(500) {
            at.node
        } else {
            self.rng.below(self.nodes.len() as u64) as usize
        };
        // The keys that a `local` page must contain depend on its region.
        let node = if self.plan.round_trip(node, at.node) > 0 {
            at.node
        } else {
            node
        };
        if !self.should_continue() || !self.nodes[node].is_open() {
            return false;
        }
        let page = self.ask_page(client, node, listing, Some(next.clone()));
        // Every key that was known when the listing began must be on one of its pages.
        let mut floors = op.floors.clone();
        floors.retain(|(key, _)| !self.is_reached(*key, Some(next)));
        if let Some(page) = self.clients.waiting.get_mut(&page) {
            page.floors = floors;
        }
        true
    }

    /// Returns whether the key is at or before the end of a page. The last page has no `next`.
    fn is_reached(&self, key: u64, next: Option<&Cursor>) -> bool {
        let key = self.record_key(key);
        next.is_none_or(|next| (key.token, &key.key) <= (next.token, &next.key.0))
    }

    /// Checks that a page misses no key in its range, and lists none with an older version than was known. Each page is
    /// checked against its own quorum, because the nodes that serve a listing may have different configs.
    fn check_listed(
        &mut self,
        at: Place,
        op: &Op,
        listing: &Listing,
        page_keys: &[u64],
        next: Option<&Cursor>,
    ) {
        let Some(placed) = self.placed_at(at) else {
            return;
        };
        for (key, floor) in &op.floors {
            let sets = placed.groups(&self.record_key(*key));
            let asked = self.asked(op, &placed, &sets, BUCKET, |bucket| bucket.r);
            let asked = self.without_damaged_replicas(asked, &sets);
            let required = floor.seen_by(&asked);
            let found = listing.listed.get(key).copied();
            let missing = self.is_reached(*key, next)
                && found.is_none()
                && !required.is_some_and(|required| self.may_be_gone(*key, required));
            if (page_keys.contains(key) || missing) && found < required {
                let what = format!(
                    "a list of {asked:?} names key {key} as {found:?}, but {required:?} was known"
                );
                self.fail(Violation::new(Invariant::Order, what));
            }
        }
    }

    /// Returns whether a deletion or an expiry that is not older than `known` explains a missing key.
    pub(super) fn may_be_gone(&mut self, key: u64, known: torc_protocol::version::Version) -> bool {
        let latest = self.expiry_time_max();
        let later = self.clients.collectable.range((key, known)..);
        let mut later = later.take_while(|((of, _), _)| *of == key);
        later.any(|(_, &expiry)| expiry <= latest)
    }
}

/// Returns the name under which an error is counted. `NotReady` is not a failure, because clients deliberately send
/// requests to nodes that are not serving.
pub(super) fn refusal(error: ClientError) -> &'static str {
    match error {
        ClientError::NotReady => "op: not ready",
        ClientError::Quorum { .. } | ClientError::Refused { .. } => "refused: no quorum",
        ClientError::Unavailable { .. } => "refused: too few alive",
        ClientError::QuorumTooLarge { .. } => "refused: quorum too large",
        ClientError::TooManySiblings => "op: too many siblings",
        ClientError::NotOrdered => "op: not ordered",
        ClientError::ReadOnly => "op: read-only",
        ClientError::Indexing { .. } => "op: index not built",
        ClientError::NoChangeLog => "op: no change log",
        ClientError::CursorGap => "op: cursor gap",
        ClientError::Snapshot(_) => "op: snapshot refused",
        ClientError::ForeignCursor => "refused: foreign cursor",
        ClientError::DataLost => "refused: data lost",
        ClientError::Mode => "refused: mode",
        ClientError::NotFinalized(_) => "refused: not finalized",
        ClientError::NoBucket => "refused: no bucket",
        ClientError::DiskFull { .. } => "refused: disk full",
        ClientError::ClockDrift => "refused: clock drift",
        ClientError::ContextFromFuture => "refused: context",
        ClientError::Overloaded => "refused: overloaded",
        ClientError::InvalidTransaction(_) => "refused: invalid transaction",
        ClientError::Contended { .. } => "refused: contended",
    }
}

pub(super) fn is_ok(reply: &ClientReply) -> bool {
    !matches!(reply, ClientReply::Failed(_)) && super::transactions::not_written(reply).is_none()
}

/// Returns the name under which a reply is counted.
pub(super) fn outcome(what: &OpKind, reply: &ClientReply) -> &'static str {
    match (what, is_ok(reply)) {
        (OpKind::Write(_), true) => "op: write ok",
        (OpKind::Write(_), false) => "op: write failed",
        (OpKind::Prepare(_), true) => "op: prepare ok",
        (OpKind::Prepare(_), false) => "op: prepare failed",
        (OpKind::Read { .. }, true) => "op: read ok",
        (OpKind::Read { .. }, false) => "op: read failed",
        (OpKind::Register(_), true) => "op: register ok",
        (OpKind::Register(_), false) => "op: register failed",
        (OpKind::Replay(_), true) => "op: replay ok",
        (OpKind::Replay(_), false) => "op: replay failed",
        (OpKind::Quiesce(_), _) => "op: wait for read-only",
        (OpKind::Snapshot(_), true) => "op: snapshot ok",
        (OpKind::Snapshot(_), false) => "op: snapshot failed",
        (OpKind::List(_), true) => "op: list ok",
        (OpKind::List(_), false) => "op: list failed",
        (OpKind::MultiStep(_), true) => "op: multi-step ok",
        (OpKind::MultiStep(_), false) => "op: multi-step failed",
        (OpKind::Transaction(_) | OpKind::Bank(_), true) => "op: transaction ok",
        (OpKind::Transaction(_) | OpKind::Bank(_), false) => "op: transaction failed",
        (OpKind::Collection(_), true) => "op: collection ok",
        (OpKind::Collection(_), false) => "op: collection failed",
        (OpKind::Scan(_), true) => "op: scan ok",
        (OpKind::Scan(_), false) => "op: scan failed",
        (OpKind::Consume(_), true) => "op: consumer ok",
        (OpKind::Consume(_), false) => "op: consumer failed",
    }
}
