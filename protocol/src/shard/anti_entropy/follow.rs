//! Follows a peer's journal, page by page.
//!
//! The peer sends only fingerprints. Most are in the local journal too, which shows that this replica has stored the same
//! record. For the others it asks for keys and digests, compares them with its records, and fetches what it lacks.
//! Bounds: one page of the peer's entries, and the fingerprints of [`OWN_PAGES_MAX`] local pages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::SessionCx;
use super::diff::{self, record_key};
use super::session::{Flow, Session, Stage};
use super::task::Step;
use crate::conflict;
use crate::io::memory_store::QUERY_BYTES_MAX;
use crate::io::store::{Found, Query, StoreError};
use crate::shard::local::LocalCx;
use crate::types::hlc::Hlc;
use crate::types::version::Digest;
use crate::wire::journal::{ENTRIES_MAX, Entry, Page, PageRequest, Position};
use crate::wire::message::{Cursor, RecordKey};
use crate::wire::sync::SyncAsk;

const OWN_PAGES_MAX: usize = 4;

/// The part of the local journal that the peer's current page is likely to match. A miss only costs a read.
#[derive(Debug)]
pub(super) struct OwnEntries {
    next: u64,
    /// Each page's highest version, and its sorted fingerprints.
    pages: VecDeque<(Hlc, Vec<u64>)>,
}

impl OwnEntries {
    pub(super) fn after(number: u64) -> Self {
        Self {
            next: number.saturating_add(1),
            pages: VecDeque::new(),
        }
    }

    /// Adds a page that ends before the number `next`.
    fn push(&mut self, (newest, mut fingerprints): (Hlc, Vec<u64>), next: u64) {
        fingerprints.sort_unstable();
        if self.pages.len() == OWN_PAGES_MAX {
            self.pages.pop_front();
        }
        self.pages.push_back((newest, fingerprints));
        self.next = next;
    }

    fn contains(&self, fingerprint: u64) -> bool {
        let mut pages = self.pages.iter();
        pages.any(|(_, page)| page.binary_search(&fingerprint).is_ok())
    }

    /// Returns whether it has read a page beyond this version. Replicas store writes in slightly different orders.
    fn has_passed(&self, version: Hlc) -> bool {
        let mut earlier = self.pages.iter().rev().skip(1);
        earlier.next().is_some_and(|page| page.0 >= version)
    }
}

/// The work on one page of the peer's journal.
#[derive(Debug)]
pub(super) enum Follow {
    /// The page was requested.
    Requested,
    /// The page's highest version, and the sorted fingerprints that the local journal has not shown so far.
    Matching(Hlc, Vec<u64>),
    /// The keys of the unmatched entries were requested.
    Naming,
    /// The local records of these keys are being read.
    Reading(Box<Lookup>),
}

#[derive(Debug)]
pub(super) struct Lookup {
    /// The digests of each key's entries.
    theirs: BTreeMap<Cursor, BTreeSet<Digest>>,
    ours: BTreeMap<Cursor, Digest>,
}

/// Returns the records among a journal's entries.
pub(super) fn records(entries: &[(Position, Entry)]) -> impl Iterator<Item = (&Cursor, Digest)> {
    entries.iter().filter_map(|(_, entry)| match entry {
        Entry::Record(at, digest) => Some((at, *digest)),
        Entry::Marker | Entry::Gap => None,
    })
}

/// Returns the highest version among the entries, and their fingerprints.
pub(super) fn summarize(cx: &LocalCx<'_>, entries: &[(Position, Entry)]) -> (Hlc, Vec<u64>) {
    let newest = records(entries).map(|(_, digest)| digest.version.hlc).max();
    let fingerprints =
        records(entries).map(|(at, digest)| cx.fingerprint(at.token, &at.key.0, &digest));
    (newest.unwrap_or_default(), fingerprints.collect())
}

impl Session {
    pub(super) fn ask_for_entries(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        self.stage = Stage::Follow(Follow::Requested);
        self.ask_for_page(cx, Vec::new())
    }

    fn ask_for_page(&mut self, cx: &mut SessionCx<'_, '_>, fingerprints: Vec<u64>) -> Flow {
        let Some(task) = &self.task else {
            return Flow::Failed("peer");
        };
        let request = PageRequest {
            bucket: task.tree.0,
            after: task.cursor.position,
            fingerprints,
        };
        self.ask(cx, SyncAsk::Journal(request))
    }

    pub(super) fn on_entries(&mut self, cx: &mut SessionCx<'_, '_>, page: Page) -> Flow {
        let (Some(task), Stage::Follow(Follow::Requested)) = (&mut self.task, &self.stage) else {
            return Flow::Failed("peer");
        };
        let Page {
            mut fingerprints,
            newest,
            reached,
        } = page;
        let is_end = reached == task.cursor.position;
        if fingerprints.len() > ENTRIES_MAX
            || !(is_end || reached.number > task.cursor.position.number)
        {
            return Flow::Failed("peer");
        }
        task.step = Some(Step::Entries(reached));
        fingerprints.sort_unstable();
        fingerprints.dedup();
        self.stage = Stage::Follow(Follow::Matching(newest, fingerprints));
        self.match_entries(cx)
    }

    fn match_entries(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let (Some(task), Stage::Follow(Follow::Matching(newest, unmatched))) =
            (&mut self.task, &mut self.stage)
        else {
            return Flow::Failed("peer");
        };
        loop {
            unmatched.retain(|&it| !task.own.contains(it));
            if unmatched.is_empty() {
                self.complete_step(cx);
                return self.advance(cx);
            }
            let journals = &cx.local.known.journals;
            // Trimming has left only a marker at the first number.
            let first = task.own.next.max(journals.first(task.tree) + 1);
            let has_more = journals
                .head(task.tree)
                .is_some_and(|it| it.number >= first);
            if !has_more || task.own.has_passed(*newest) {
                break;
            }
            let Some(page) = journals.recent(task.tree, first) else {
                let (bucket, partition) = task.tree;
                let query = Query::Journal {
                    bucket,
                    partition,
                    first,
                };
                return self.read(cx, query);
            };
            let next = first + page.1.len() as u64;
            task.own.push(page, next);
        }
        let unmatched = std::mem::take(unmatched);
        self.stage = Stage::Follow(Follow::Naming);
        self.ask_for_page(cx, unmatched)
    }

    /// Handles the keys and digests of the unmatched entries up to `named`.
    pub(super) fn on_names(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        entries: Vec<(Cursor, Digest)>,
        named: Position,
    ) -> Flow {
        let step = self.task.as_mut().and_then(|it| it.step.as_mut());
        let (Some(Step::Entries(reached)), Stage::Follow(Follow::Naming)) = (step, &self.stage)
        else {
            return Flow::Failed("peer");
        };
        if named.number < reached.number {
            // A peer whose disk was rolled back meanwhile has other entries than those that were matched.
            if named.epoch != reached.epoch {
                return Flow::Failed("peer");
            }
            *reached = named;
        }
        let mut theirs: BTreeMap<Cursor, BTreeSet<Digest>> = BTreeMap::new();
        for (at, digest) in entries {
            theirs.entry(at).or_default().insert(digest);
        }
        let ours = BTreeMap::new();
        self.stage = Stage::Follow(Follow::Reading(Box::new(Lookup { theirs, ours })));
        self.read_records(cx, None)
    }

    fn read_records(&mut self, cx: &mut SessionCx<'_, '_>, after: Option<&Cursor>) -> Flow {
        let (Some(bucket), Stage::Follow(Follow::Reading(lookup))) =
            (self.task_bucket(), &self.stage)
        else {
            return Flow::Failed("peer");
        };
        let keys = lookup.theirs.keys().filter(|&at| Some(at) > after);
        let query = Query::Keys {
            keys: keys.map(|at| record_key(bucket, at)).collect(),
            bytes: QUERY_BYTES_MAX / 4,
        };
        self.read(cx, query)
    }

    /// Handles the result of a local read.
    pub(super) fn on_follow_read(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        result: Result<Found, StoreError>,
    ) -> Flow {
        let (Some(task), Stage::Follow(follow)) = (&mut self.task, &mut self.stage) else {
            return Flow::Failed("peer");
        };
        match (result, follow) {
            (Ok(Found::Records { entries, reached }), Follow::Reading(lookup)) => {
                for (RecordKey { token, key, .. }, record) in entries {
                    if let Some(record) = cx.local.alive(task.tree, Some(record)) {
                        let at = diff::cursor(token, key);
                        lookup.ours.insert(at, record.digest());
                    }
                }
                match reached {
                    Some((token, key)) => self.read_records(cx, Some(&diff::cursor(token, key))),
                    None => self.fetch_missing(cx),
                }
            }
            (_, Follow::Reading(_)) => Flow::Failed("storage"),
            (Ok(Found::Journal(entries)), _) => {
                let next = entries.last().map_or(u64::MAX, |it| it.0.number + 1);
                task.own.push(summarize(cx.local, &entries), next);
                self.match_entries(cx)
            }
            // The records themselves tell as much as an unreadable journal.
            (Ok(_) | Err(_), _) => {
                task.own.next = u64::MAX;
                self.match_entries(cx)
            }
        }
    }

    fn fetch_missing(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let stage = std::mem::replace(&mut self.stage, Stage::Closing);
        let (Some(bucket), Stage::Follow(Follow::Reading(lookup))) = (self.task_bucket(), stage)
        else {
            return Flow::Failed("peer");
        };
        let Lookup { theirs, ours } = *lookup;
        // An older entry of a sibling set may hold a value that a later one lacks.
        let is_set = cx.mode(bucket).is_some_and(conflict::needs_both_states);
        let pairs = theirs.into_iter().filter_map(|(at, digests)| {
            let ours = ours.get(&at).copied();
            let is_missing = |&it: &Digest| Some(it) > ours || (is_set && Some(it) != ours);
            Some((at, ours, digests.into_iter().rfind(is_missing)?))
        });
        let mut diff = self.new_diff(cx, bucket, VecDeque::new());
        diff.preload(pairs);
        self.stage = Stage::Diff(diff);
        self.go_on(cx)
    }
}
