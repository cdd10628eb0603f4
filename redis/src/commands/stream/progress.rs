//! A group's `entries-read` and `lag`. Redis derives them from the stream's counters, and reports them as unknown when
//! a deletion is in the way. Counting entries would always give a number, but not the one that Redis gives.

use super::Id;
use super::records::Group;
use crate::db::Open;

/// The facts about a stream on which they depend.
pub(super) struct Progress {
    /// The ID of the first entry.
    first: Option<Id>,
    /// The highest ID so far.
    top: Id,
    /// The highest deleted ID, if it lies after the first entry.
    gap: Option<Id>,
    added: u64,
    removed: u64,
}

impl Progress {
    pub(super) fn of(stream: &mut Open<'_, '_>) -> Self {
        let (counters, first) = (stream.counters(), stream.first_id());
        let deleted = Id::from(counters.deleted);
        Self {
            first,
            top: stream.last_id(),
            gap: first
                .is_some_and(|first| first <= deleted)
                .then_some(deleted),
            added: counters.added,
            removed: counters.added.saturating_sub(stream.len()),
        }
    }

    /// Returns the number of entries ever added up to an ID, which is known only at the ends of the stream.
    fn added_up_to(&self, id: Id) -> Option<u64> {
        match self.first {
            _ if self.added == 0 || id == self.top => Some(self.added),
            _ if id > self.top || self.gap.is_some() => None,
            None => Some(self.added),
            Some(first) => (id <= first).then(|| self.removed.saturating_add((id == first).into())),
        }
    }

    /// Returns the group's own count, unless an entry from its position on was deleted.
    fn reliable_count(&self, group: &Group) -> Option<u64> {
        group
            .entries_read
            .filter(|_| self.gap < Some(group.last_id))
    }

    /// Moves a group to the next entry.
    pub(super) fn advance(&self, group: &mut Group, id: Id) {
        group.last_id = id;
        let counted = self.reliable_count(group).map(|it| it.saturating_add(1));
        group.entries_read = counted.or_else(|| self.added_up_to(id));
    }

    /// Returns the number of entries that a group has yet to read. A wrong `ENTRIESREAD` can make it negative.
    pub(super) fn lag(&self, group: &Group) -> Option<i128> {
        let counted = self.reliable_count(group).filter(|_| self.added > 0);
        let read = counted.or_else(|| self.added_up_to(group.last_id))?;
        Some(i128::from(self.added) - i128::from(read))
    }
}
