//! The queue of future events, in order of time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// An event's time and sequence number. At equal times, the lower number comes first.
pub(crate) type Due = (u64, u64);

/// A priority queue. The heap holds only small keys, and the events stay in their slots until they are due.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    order: BinaryHeap<Reverse<(Due, usize)>>,
    slots: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self {
            order: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
        }
    }

    /// Adds an event. Each `due` must be unique.
    pub(crate) fn push(&mut self, due: Due, event: T) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.order.push(Reverse((due, slot)));
    }

    /// Removes and returns the earliest event.
    pub(crate) fn pop(&mut self) -> Option<(Due, T)> {
        let Reverse((due, slot)) = self.order.pop()?;
        self.free.push(slot);
        Some((due, self.slots[slot].take()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_by_time_then_sequence_number() {
        let mut queue = Queue::new();
        for (due, event) in [((5, 1), 'c'), ((3, 2), 'a'), ((5, 0), 'b')] {
            queue.push(due, event);
        }
        assert_eq!(queue.pop(), Some(((3, 2), 'a')));
        queue.push((4, 9), 'x');
        let rest: Vec<char> = std::iter::from_fn(|| queue.pop()).map(|(_, w)| w).collect();
        assert_eq!(rest, ['x', 'b', 'c']);
    }
}
