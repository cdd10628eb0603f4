//! I4: the history of a register is linearizable, and each update takes effect at most once.
//!
//! Revisions name the order of a key's states, so no search is needed. Each response claims something
//! about that order, and the claims must agree with each other and with real time. A state that no
//! client saw may lie anywhere, if a request with an unknown outcome can explain it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use torc_protocol::register::{Action, Outcome, Tags, Update, revision};
use torc_protocol::version::Digest;

use super::{Invariant, Violation};

/// Each put writes its index in the history, plus one, times this. Increments add 1.
pub const STRIDE: i64 = 1_000_000;

/// One request, with all its retries under one idempotency key.
#[derive(Clone, Debug)]
pub struct Call {
    /// When it was first sent, on a clock that ticks with every call and response.
    pub begun: u64,
    /// When its response arrived; `u64::MAX` without one.
    pub ended: u64,
    /// `None` for a read.
    pub update: Option<Update>,
    /// The outcome that the client saw.
    pub response: Response,
}

/// The outcome of a call, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The outcome is unknown.
    Unknown,
    /// The request certainly had no effect.
    Refused,
    /// A read found this number.
    Value(Digest, i64),
    /// A read found no value.
    Absent,
    /// An update had this outcome.
    Outcome(Outcome),
}

/// All client operations on one key.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The calls, in the order in which they began.
    pub calls: Vec<Call>,
    /// The revisions of values with a TTL, and when a credible clock first allowed each to expire.
    pub expired: BTreeMap<u64, u64>,
}

/// A state that some client saw.
#[derive(Clone, Copy, Debug)]
struct Seen {
    digest: Digest,
    deleted: bool,
    number: Option<i64>,
    /// The earliest end and the latest beginning of the calls that saw it.
    first_end: u64,
    last_begin: u64,
    /// When the call that wrote it began; 0 if that is unknown.
    begun: u64,
}

type States = BTreeMap<u64, Seen>;

/// A deletion that only an unconditional delete with an unknown outcome can explain. It followed one of the
/// revisions `first..end`, and happened by the time `by`. Ordered by `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Gap {
    end: u64,
    first: u64,
    by: u64,
}

type Gaps = BTreeSet<Gap>;

fn ensure(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}

/// Returns the number that the put at this index writes.
#[must_use]
pub fn number_of_put(index: usize) -> i64 {
    i64::try_from(index + 1).expect("a short history") * STRIDE
}

impl Call {
    fn action(&self) -> Option<Action> {
        self.update.as_ref().map(|update| update.action)
    }

    pub(super) fn written(&self) -> Option<Digest> {
        match self.response {
            Response::Outcome(Outcome::Written(digest) | Outcome::Counted(digest, _)) => {
                Some(digest)
            }
            _ => None,
        }
    }

    /// Returns the number that a read found.
    pub(super) fn number(&self) -> Option<i64> {
        match self.response {
            Response::Value(_, number) => Some(number),
            _ => None,
        }
    }

    pub(super) fn found_no_value(&self) -> bool {
        matches!(
            self.response,
            Response::Absent | Response::Outcome(Outcome::ConditionFailed(None))
        )
    }

    /// Returns the value or tombstone that the response names.
    #[must_use]
    pub fn seen(&self) -> Option<Digest> {
        match self.response {
            Response::Value(digest, _) => Some(digest),
            Response::Outcome(Outcome::ConditionFailed(digest)) => digest,
            _ => self.written(),
        }
    }
}

impl History {
    /// Checks the whole history.
    ///
    /// # Errors
    /// Describes the first contradiction.
    pub fn check(&self, key: u64) -> Result<(), Violation> {
        let checked = self.states().and_then(|states| {
            check_real_time(&states)?;
            let mut gaps = Gaps::new();
            self.calls
                .iter()
                .try_for_each(|call| self.check_call(call, &states, &mut gaps))?;
            self.check_numbers(&states, &mut gaps)?;
            self.check_gaps(&gaps)
        });
        checked.map_err(|what| Violation::new(Invariant::Order, format!("register {key}: {what}")))
    }

    fn states(&self) -> Result<States, String> {
        let mut states = States::new();
        let mut writers = BTreeMap::new();
        for (index, call) in self.calls.iter().enumerate() {
            let Some(digest) = call.seen() else { continue };
            let at = revision(digest);
            let seen = states.entry(at).or_insert(Seen {
                digest,
                deleted: false,
                number: None,
                first_end: u64::MAX,
                last_begin: 0,
                begun: 0,
            });
            seen.first_end = seen.first_end.min(call.ended);
            seen.last_begin = seen.last_begin.max(call.begun);
            let number = match (call.response, call.action()) {
                (
                    Response::Value(_, number) | Response::Outcome(Outcome::Counted(_, number)),
                    _,
                ) => Some(number),
                (Response::Outcome(Outcome::Written(_)), Some(Action::Put)) => {
                    Some(number_of_put(index))
                }
                _ => seen.number,
            };
            let agrees = seen.digest == digest && (seen.number.is_none() || seen.number == number);
            ensure(agrees, || format!("revision {at} has two values"))?;
            seen.number = number;
            if call.written().is_some() {
                seen.deleted = call.action() == Some(Action::Delete);
                seen.begun = call.begun;
                ensure(writers.insert(at, index).is_none(), || {
                    format!("two updates wrote revision {at}")
                })?;
                ensure(call.begun < seen.first_end, || {
                    format!("revision {at} was seen before it was written")
                })?;
            }
        }
        Ok(states)
    }

    fn check_call(&self, call: &Call, states: &States, gaps: &mut Gaps) -> Result<(), String> {
        let condition = call
            .update
            .as_ref()
            .map(|update| update.condition.clone())
            .unwrap_or_default();
        if let Response::Outcome(Outcome::ConditionFailed(current)) = call.response {
            ensure(!condition.holds(current), || {
                format!("the condition of {call:?} held")
            })?;
        }
        if let Some(digest) = call.written() {
            return self.check_predecessor(call, revision(digest), states, gaps);
        }
        if !call.found_no_value() {
            return Ok(());
        }
        // The gap lies after all that was seen earlier, and before every value that was seen later.
        let Some((&after, _)) = states.iter().rfind(|(_, seen)| seen.first_end < call.begun) else {
            return Ok(());
        };
        let later = states
            .range(after..)
            .find(|(_, seen)| !seen.deleted && seen.last_begin > call.ended);
        let before = later.map_or(u64::MAX, |(&at, _)| at);
        ensure(
            self.may_be_absent(after..before, call.ended, states, gaps),
            || format!("{call:?} found no value between revisions {after} and {before}"),
        )
    }

    /// Checks that the state before revision `at` satisfied the condition of the call that wrote it.
    fn check_predecessor(
        &self,
        call: &Call,
        at: u64,
        states: &States,
        gaps: &mut Gaps,
    ) -> Result<(), String> {
        let Some(update) = &call.update else {
            return Ok(());
        };
        let previous = states.range(..at).next_back();
        let holds = match (&update.condition.if_match, &update.condition.if_none_match) {
            (Some(Tags::OneOf(digests)), _) => {
                previous.is_some_and(|(_, seen)| !seen.deleted && digests.contains(&seen.digest))
            }
            (_, Some(Tags::Any)) => previous
                .is_none_or(|(&after, _)| self.may_be_absent(after..at, call.ended, states, gaps)),
            _ => true,
        };
        ensure(holds, || format!("{call:?} took effect after {previous:?}"))
    }

    /// Returns whether a deletion or an expiry within `revisions` may have happened by the time `by`. Adds to
    /// `gaps` if that takes an unconditional delete with an unknown outcome.
    fn may_be_absent(
        &self,
        revisions: Range<u64>,
        by: u64,
        states: &States,
        gaps: &mut Gaps,
    ) -> bool {
        if revisions.is_empty() {
            return false;
        }
        let deletes_one = |tags: &Tags| match tags {
            Tags::OneOf(digests) => digests.iter().any(|&it| revisions.contains(&revision(it))),
            Tags::Any | Tags::Equal(..) => false,
        };
        let mut conditions = self
            .unknown(Action::Delete, by)
            .map(|it| &it.condition.if_match);
        if states
            .range(revisions.clone())
            .any(|(_, seen)| seen.deleted)
            || self
                .expired
                .range(revisions.clone())
                .any(|(_, &since)| since <= by)
            || conditions.any(|tags| tags.as_ref().is_some_and(deletes_one))
        {
            return true;
        }
        let (first, end) = (revisions.start, revisions.end);
        gaps.insert(Gap { end, first, by });
        self.blind_deletes(by) > 0
    }

    /// Returns the updates of one kind that began before `by`, and have an unknown outcome.
    fn unknown(&self, action: Action, by: u64) -> impl Iterator<Item = &Update> {
        let begun = self.calls.iter().take_while(move |call| call.begun < by);
        begun
            .filter(move |call| call.response == Response::Unknown && call.action() == Some(action))
            .filter_map(|call| call.update.as_ref())
    }

    /// Counts the unknown deletes that could delete any revision.
    fn blind_deletes(&self, by: u64) -> usize {
        self.unknown(Action::Delete, by)
            .filter(|update| !matches!(update.condition.if_match, Some(Tags::OneOf(_))))
            .count()
    }

    /// A delete takes effect once, so gaps without a common revision need one each.
    fn check_gaps(&self, gaps: &Gaps) -> Result<(), String> {
        let times: BTreeSet<u64> = gaps.iter().map(|gap| gap.by).collect();
        times.into_iter().try_for_each(|by| {
            let (mut needed, mut covered) = (0, 0);
            for gap in gaps.iter().filter(|gap| gap.by <= by) {
                if gap.first >= covered {
                    (needed, covered) = (needed + 1, gap.end);
                }
            }
            let unknown = self.blind_deletes(by);
            ensure(needed <= unknown, || {
                format!(
                    "the value vanished {needed} times by {by}, and {unknown} deletes are in doubt"
                )
            })
        })
    }

    /// Checks that every number follows from the one before, and that none needs more increments than
    /// were acknowledged or have an unknown outcome.
    fn check_numbers(&self, states: &States, gaps: &mut Gaps) -> Result<(), String> {
        let writers: BTreeMap<u64, &Call> = self
            .calls
            .iter()
            .filter_map(|call| Some((revision(call.written()?), call)))
            .collect();
        let mut puts_seen = vec![false; self.calls.len()];
        let (mut last_at, mut last, mut unexplained) = (0, 0, 0);
        for (&at, seen) in states {
            let Some(number) = seen.number else { continue };
            let start = number - number % STRIDE;
            let continues = start == last - last % STRIDE && number > last;
            let writer = writers.get(&at).and_then(|call| call.action());
            if let Ok(index) = usize::try_from(number / STRIDE - 1)
                && !continues
            {
                let put = self
                    .calls
                    .get(index)
                    .filter(|call| call.action() == Some(Action::Put));
                let put = put.ok_or_else(|| format!("no put wrote {number}"))?;
                let effective =
                    put.response == Response::Unknown || put.written() == Some(seen.digest);
                let repeated = std::mem::replace(&mut puts_seen[index], true);
                ensure(effective && !repeated, || {
                    format!("{number} follows {last} at revision {at}, from {put:?}")
                })?;
                if number == start {
                    self.check_predecessor(put, at, states, gaps)?;
                }
            } else if !continues {
                ensure(
                    self.may_be_absent(last_at..at, seen.first_end, states, gaps),
                    || format!("the counter falls from {last} to {number} at revision {at}"),
                )?;
            }
            let added = number - if continues { last } else { start };
            unexplained += added - i64::from(writer == Some(Action::Increment(1)));
            let unknown = self.unknown(Action::Increment(1), seen.first_end).count();
            let unknown = i64::try_from(unknown).expect("a short history");
            ensure(unexplained <= unknown, || {
                format!(
                    "{number} at revision {at} needs {unexplained} unacknowledged increments, and {unknown} are in doubt"
                )
            })?;
            (last_at, last) = (at, number);
        }
        Ok(())
    }
}

/// The points in a history at which a key may have had no value.
pub(super) struct Absences<'a> {
    history: &'a History,
    states: States,
}

impl History {
    pub(super) fn gaps(&self) -> Absences<'_> {
        let states = self.states().unwrap_or_default();
        Absences {
            history: self,
            states,
        }
    }
}

impl Absences<'_> {
    /// Returns the lowest and the highest of the seen revisions that may have been the last before a call found
    /// no value. 0 stands for the time before the first.
    pub(super) fn bounds(&self, call: &Call) -> (u64, u64) {
        let states = &self.states;
        let earlier = states.iter().rfind(|(_, seen)| seen.first_end < call.begun);
        let first = earlier.map_or(0, |(&at, _)| at);
        let later = states.range(first + 1..).map(|(&at, _)| at);
        let (mut bounds, mut at) = (None, first);
        for next in later.chain([u64::MAX]) {
            if states.get(&at).is_some_and(|seen| seen.begun > call.ended) {
                break;
            }
            let gaps = &mut Gaps::new();
            if at == 0
                || self
                    .history
                    .may_be_absent(at..next, call.ended, states, gaps)
            {
                bounds = Some((bounds.map_or(at, |(lowest, _)| lowest), at));
            }
            at = next;
        }
        bounds.unwrap_or((first, first))
    }
}

/// Checks that no call saw an older state than one that had ended before it began.
fn check_real_time(states: &States) -> Result<(), String> {
    let mut newer = (u64::MAX, 0);
    for (&at, seen) in states.iter().rev() {
        ensure(seen.last_begin < newer.0, || {
            format!("revision {at} was seen after revision {}", newer.1)
        })?;
        newer = newer.min((seen.first_end, at));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::version::Version;
    use torc_ring::NodeId;

    use super::*;

    type Step = (Option<Update>, Response);

    fn digest(revision: u64) -> Digest {
        Digest {
            version: Version {
                hlc: Hlc::from_micros(revision),
                node: NodeId(0),
            },
            hash: 0,
        }
    }

    fn incr(revision: u64, number: i64) -> Step {
        (
            Some(Update::new(Action::Increment(1))),
            Response::Outcome(Outcome::Counted(digest(revision), number)),
        )
    }

    fn swap(expected: u64, outcome: Outcome) -> Step {
        let mut update = Update::new(Action::Put);
        update.condition.if_match = Some(Tags::OneOf(vec![digest(expected)]));
        (Some(update), Response::Outcome(outcome))
    }

    fn read(revision: u64, number: i64) -> Step {
        (None, Response::Value(digest(revision), number))
    }

    fn unknown(action: Action) -> Step {
        (Some(Update::new(action)), Response::Unknown)
    }

    /// Checks calls that follow each other, after a first increment.
    fn passes(steps: &[Step]) -> bool {
        let steps = [incr(1, 1)].into_iter().chain(steps.iter().cloned());
        let calls = steps.zip(1..).map(|((update, response), at)| Call {
            begun: 2 * at,
            ended: 2 * at + 1,
            update,
            response,
        });
        History {
            calls: calls.collect(),
            ..History::default()
        }
        .check(0)
        .is_ok()
    }

    #[test]
    fn unknown_outcomes_explain_gaps() {
        assert!(passes(&[unknown(Action::Increment(1)), incr(3, 3)]));
        assert!(passes(&[
            unknown(Action::Delete),
            (None, Response::Absent),
            incr(3, 1)
        ]));
        assert!(passes(&[unknown(Action::Put), read(2, number_of_put(1))]));
    }

    #[test]
    fn unknown_delete_explains_one_absence() {
        let (delete, absent) = (|| unknown(Action::Delete), || (None, Response::Absent));
        assert!(passes(&[delete(), absent(), absent(), incr(3, 1)]));
        assert!(!passes(&[delete(), absent(), incr(3, 1), absent()]));
        assert!(!passes(&[delete(), incr(3, 1), incr(5, 1)]));
        assert!(passes(&[
            delete(),
            delete(),
            absent(),
            incr(3, 1),
            absent()
        ]));
        assert!(!passes(&[
            delete(),
            absent(),
            incr(3, 1),
            absent(),
            delete()
        ]));
    }

    #[test]
    fn unknown_conditional_delete_explains_only_its_revision() {
        let mut update = Update::new(Action::Delete);
        update.condition.if_match = Some(Tags::OneOf(vec![digest(1)]));
        let (delete, absent) = ((Some(update), Response::Unknown), (None, Response::Absent));
        assert!(passes(&[delete.clone(), absent.clone()]));
        assert!(!passes(&[delete, incr(2, 2), absent]));
    }

    #[test]
    fn each_kind_of_anomaly_is_reported() {
        let won = |revision| swap(1, Outcome::Written(digest(revision)));
        let lost = swap(1, Outcome::ConditionFailed(Some(digest(2))));
        assert!(!passes(&[incr(2, 1)]), "lost update");
        assert!(!passes(&[incr(2, 3)]), "applied twice");
        assert!(!passes(&[incr(2, 2), read(1, 1)]), "stale read");
        assert!(!passes(&[won(2), won(3)]), "two winners");
        assert!(
            !passes(&[lost, read(2, number_of_put(1))]),
            "412 for its own success"
        );
        assert!(!passes(&[(None, Response::Absent)]), "lost value");
        assert!(
            !passes(&[
                unknown(Action::Delete),
                (None, Response::Absent),
                read(1, 1)
            ]),
            "resurrection"
        );
    }
}
