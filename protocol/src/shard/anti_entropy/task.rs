//! The part of a session that merges one bucket's partition from the peer. It follows the peer's journal from this
//! replica's cursor (`follow.rs`). Without a usable cursor, it first reads all records (`walk.rs`, `bulk.rs`).
//!
//! Invariants: a task ends only when its cursor has reached the head that the peer reported in this session. A cursor is
//! saved after the records that it covers are stored, and never after one of them was skipped. Only a session with a peer
//! moves the cursor into its journal: a third replica may have silently lost what its own cursor has passed.

use torc_ring::{BucketId, Token};

use super::diff::{Diff, cursor};
use super::follow::OwnEntries;
use super::session::{Flow, Session, Stage, WALK_POSTPONED};
use super::{Purpose, SessionCx};
use crate::io::journal::{PeerCursor, Walk};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::journal::{Head, Position};
use crate::wire::message::Cursor;
use crate::wire::sync::SyncAsk;

/// The interval at which a long task stores its cursor, in microseconds.
const STORE_EVERY: u64 = SECOND;
/// With this many pages of the journal left, a task tries whether a walk is shorter, as it is when a few keys are busy.
const TRIAL_PAGES: u64 = 16;
/// A step of a walk costs as much as this many pages.
const STEP_PAGES: u64 = 4;

#[derive(Debug)]
pub(super) struct Task {
    pub(super) tree: TreeId,
    /// The peer's last entry at the start of the session, and the rest of its response.
    goal: Position,
    head: Head,
    pub(super) cursor: PeerCursor,
    /// The saved cursor as this task last saw it. Another session may move it too.
    saved: Option<PeerCursor>,
    /// Whether the task has merged all that its cursor covers.
    may_save: bool,
    is_stored: bool,
    stored_at: Mono,
    /// Whether the peer's journal has reached the goal, or its end, from this cursor.
    has_followed: bool,
    /// The last key that the walk has completed.
    pub(super) after: Cursor,
    /// What the comparison in progress completes.
    pub(super) step: Option<Step>,
    pub(super) own: OwnEntries,
    trial: Trial,
}

/// The first step of a walk, taken to learn the size of the partition.
#[derive(Clone, Copy, Debug)]
enum Trial {
    /// This many pages of the journal are left, judging by the last one.
    Untried(u64),
    /// The same, with the cursor that the walk would replace.
    Running(u64, PeerCursor),
    Ended,
}

/// A unit of progress.
#[derive(Debug)]
pub(super) enum Step {
    /// The journal up to this position.
    Entries(Position),
    /// The keys up to this one; `None` for the rest of the partition.
    Keys(Option<Cursor>),
}

/// Returns the position before the first key with this token.
pub(super) fn before(token: Token) -> Cursor {
    cursor(token, bytes::Bytes::new())
}

impl Session {
    pub(super) fn ask_for_heads(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        if self.compared.is_empty() {
            return self.next_task(cx);
        }
        self.stage = Stage::Heads;
        let buckets = self.compared.clone();
        self.ask(cx, SyncAsk::Heads { buckets })
    }

    pub(super) fn on_heads(&mut self, cx: &mut SessionCx<'_, '_>, heads: Vec<Head>) -> Flow {
        if heads.len() != self.compared.len() {
            return Flow::Failed("peer");
        }
        for (bucket, head) in self.compared.clone().into_iter().zip(heads) {
            if let Err(reason) = self.check_source(cx, bucket, head.floor, head.whole) {
                return Flow::Failed(reason);
            }
            self.heads.push_back((bucket, head));
        }
        self.next_task(cx)
    }

    fn next_task(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        while let Some((bucket, head)) = self.heads.pop_front() {
            if let Some(goal) = head.position {
                let task = self.new_task(cx, (bucket, self.partition), goal, head);
                let has_news = task.cursor.walk.is_some() || task.cursor.position != goal;
                self.task = Some(Box::new(task));
                // A session may have a thousand buckets, so those without news must not deepen the stack.
                if has_news || self.audit.is_some() {
                    return self.advance(cx);
                }
                self.end_task(cx);
            } else if self.purpose == Purpose::Audit {
                // The peer has lost everything, or never had anything. Its own audit finds that.
                cx.shared.audit.on_step(cx.local, None);
            }
        }
        self.close(cx)
    }

    fn new_task(&self, cx: &SessionCx<'_, '_>, tree: TreeId, goal: Position, head: Head) -> Task {
        let saved = cx.local.cursor(tree, self.peer);
        let first_token = self.partition.first_token(cx.local.topo.partition_bits());
        let walk = |is_bulk| new_walk(goal, first_token, is_bulk);
        let is_rebuild = self.purpose.rebuilds().is_some();
        let mut cursor = match saved {
            _ if is_rebuild => walk(false),
            // The floor that stood for the records which it passed is gone.
            Some(it) if it.floor > cx.local.intake(tree).max(head.floor) => walk(false),
            Some(it) => it,
            // Only the first source is copied without comparing.
            None if self.purpose == Purpose::Cover && cx.local.topo.is_gained(tree) => {
                let progress = cx.local.known.progress.of(tree);
                walk(progress.is_none_or(|it| it.cursors.is_empty()))
            }
            None => PeerCursor {
                position: Position::ORIGIN,
                walk: None,
                ..walk(false)
            },
        };
        if cursor.walk.is_some() && cx.local.topo.has(Mutant::ResumedWalkCountsAsNew) {
            cursor.position = goal;
        }
        Task {
            tree,
            goal,
            head,
            cursor,
            saved,
            // A rebuild holds back some of the records that it fetches.
            may_save: !is_rebuild,
            is_stored: true,
            stored_at: cx.local.now.mono,
            has_followed: false,
            after: before(cursor.walk.map_or(first_token, |it| it.token)),
            step: None,
            own: OwnEntries::after(cursor.matches_after),
            trial: Trial::Untried(0),
        }
    }

    /// Starts the next step of the current task, or the next task.
    pub(super) fn advance(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Some(task) = &mut self.task else {
            return Flow::Failed("peer");
        };
        if let Trial::Untried(pages @ TRIAL_PAGES..) = task.trial
            && task.cursor.walk.is_none()
            && cx.shared.walks.has_room()
        {
            let token = self.partition.first_token(cx.local.topo.partition_bits());
            task.trial = Trial::Running(pages, task.cursor);
            (task.cursor, task.after) = (new_walk(task.goal, token, false), before(token));
        }
        let (bucket, after) = (task.tree.0, task.after.clone());
        if let Some(walk) = task.cursor.walk {
            if !self.is_walking && !cx.shared.walks.begin(self.purpose, self.partition) {
                return Flow::Failed(WALK_POSTPONED);
            }
            self.is_walking = true;
            return if walk.is_bulk {
                self.take_all(cx, bucket, true, Some(after))
            } else {
                self.ask_for_ranges(cx, bucket, after)
            };
        }
        if task.cursor.position != task.goal && !task.has_followed {
            return self.ask_for_entries(cx);
        }
        if self.audit.is_some() {
            return self.audit_next(cx);
        }
        self.end_task(cx);
        self.next_task(cx)
    }

    /// Handles a cursor from which the peer's journal does not continue.
    pub(super) fn on_unusable_cursor(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Some(task) = &mut self.task else {
            return Flow::Failed("peer");
        };
        if cx.local.cursor(task.tree, self.peer) != task.saved {
            // Another session has moved it, and the peer has trimmed up to there.
            self.heads.push_front((task.tree.0, task.head));
            return self.next_task(cx);
        }
        let token = self.partition.first_token(cx.local.topo.partition_bits());
        task.cursor = new_walk(task.goal, token, false);
        (task.after, task.trial) = (before(token), Trial::Ended);
        cx.local.fx.event(Event::WalkBegun);
        self.advance(cx)
    }

    /// Handles the end of a comparison of keys.
    pub(super) fn on_compared(&mut self, cx: &mut SessionCx<'_, '_>, diff: &Diff) -> Flow {
        let Some(task) = &mut self.task else {
            return Flow::Failed("peer");
        };
        task.may_save &= diff.is_complete() || cx.local.topo.has(Mutant::CursorPassesRefusal);
        if diff.lacked > 0 {
            let ((bucket, partition), keys) = (task.tree, diff.lacked);
            cx.local.fx.event(Event::AuditFound {
                bucket,
                partition,
                keys,
            });
        }
        self.complete_step(cx);
        self.advance(cx)
    }

    /// Moves the cursor past the current step, whose records are stored.
    pub(super) fn complete_step(&mut self, cx: &mut SessionCx<'_, '_>) {
        let Some(task) = &mut self.task else { return };
        match (task.step.take(), &mut task.cursor.walk) {
            (Some(Step::Entries(reached)), _) => {
                task.has_followed =
                    reached == task.cursor.position || reached.number >= task.goal.number;
                if let Trial::Untried(pages) = &mut task.trial {
                    let page = reached.number.saturating_sub(task.cursor.position.number);
                    let left = task.goal.number.saturating_sub(reached.number);
                    *pages = left.checked_div(page).unwrap_or(0);
                }
                task.cursor.position = reached;
            }
            (Some(Step::Keys(Some(last))), Some(walk)) => {
                walk.token = last.token;
                task.after = last;
            }
            (Some(Step::Keys(None)), walk @ Some(_)) => *walk = None,
            (Some(Step::Keys(last)), None) => {
                self.audit = self.audit.take().filter(|_| last.is_some());
                return cx.shared.audit.on_step(cx.local, last);
            }
            (None, _) => return,
        }
        let heard = self.heard.get(&task.tree.0).copied().unwrap_or_default();
        task.cursor.floor = task.cursor.floor.max(heard);
        if let Trial::Running(pages, cursor) = task.trial {
            task.trial = Trial::Ended;
            let bits = cx.local.topo.partition_bits();
            let (first, last) = (
                self.partition.first_token(bits),
                self.partition.last_token(bits),
            );
            let steps = |walk: Walk| (last.0 - first.0) / (walk.token.0 - first.0).max(1);
            if task.cursor.walk.map_or(0, steps) > pages / STEP_PAGES {
                task.cursor = cursor;
                self.end_walk(cx);
            }
        }
        self.save_cursor(cx, false);
    }

    /// Notes that records are about to be filtered by the local floor.
    pub(super) fn note_intake(&mut self, cx: &SessionCx<'_, '_>) {
        if let Some(task) = &mut self.task {
            task.cursor.floor = task.cursor.floor.max(cx.local.intake(task.tree));
        }
    }

    fn save_cursor(&mut self, cx: &mut SessionCx<'_, '_>, is_final: bool) {
        let Some(task) = self.task.as_mut().filter(|it| it.may_save) else {
            return;
        };
        let new = match task.trial {
            Trial::Running(_, cursor) => cursor,
            Trial::Untried(_) | Trial::Ended => task.cursor,
        };
        let now = cx.local.now.mono;
        let current = cx.local.cursor(task.tree, self.peer);
        // Both are true, so this only avoids repeated work.
        let is_ahead = |other: PeerCursor| {
            new.walk.is_none()
                && (other.walk.is_some() || other.position.number < new.position.number)
        };
        if current == task.saved || current.is_none_or(is_ahead) {
            let place = |it: PeerCursor| (it.position, it.walk);
            let stored = cx.local.known.progress.stored_cursor(task.tree, self.peer);
            task.is_stored &=
                current.map(place) == Some(place(new)) && stored == Some(new.position);
            let cursors = &mut cx.local.progress_mut(task.tree).cursors;
            cursors.insert(self.peer, new);
            task.saved = Some(new);
            task.is_stored &= !cx.local.end_copy_if_merged_twice(task.tree);
        }
        if !task.is_stored && (is_final || now.since(task.stored_at) >= STORE_EVERY) {
            (task.is_stored, task.stored_at) = (true, now);
            cx.local.store_progress(task.tree);
        }
    }

    fn end_task(&mut self, cx: &mut SessionCx<'_, '_>) {
        if let Some(task) = &mut self.task {
            // The peer has yet to fetch the entries after its cursor, or has received the same writes meanwhile.
            task.cursor.matches_after = task.head.cursor.map_or(0, |it| it.number);
            cx.local
                .on_journal_read(task.tree, self.peer, task.head.cursor);
        }
        self.suspend(cx);
    }

    /// Stores the cursor, and ends the current task.
    pub(super) fn suspend(&mut self, cx: &mut SessionCx<'_, '_>) {
        let topo = cx.local.topo;
        let is_kept = |task: &Task| topo.owns_both(task.tree, topo.node());
        if self.ring == topo.ring_version() && self.task.as_deref().is_some_and(is_kept) {
            self.save_cursor(cx, true);
        }
        self.task = None;
        self.end_walk(cx);
    }

    fn end_walk(&mut self, cx: &mut SessionCx<'_, '_>) {
        if std::mem::take(&mut self.is_walking) {
            cx.shared.walks.end();
        }
    }

    pub(super) fn task_bucket(&self) -> Option<BucketId> {
        self.task.as_ref().map(|task| task.tree.0)
    }
}

/// Returns the cursor of a walk that begins at `token`, while the peer's journal ends at `position`.
fn new_walk(position: Position, token: Token, is_bulk: bool) -> PeerCursor {
    PeerCursor {
        position,
        floor: Hlc(0),
        walk: Some(Walk { token, is_bulk }),
        matches_after: 0,
    }
}
