//! What is going to happen, in order of time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// When something happens, and its number: of two at one moment the one with the lower number comes first.
pub(crate) type Due = (u64, u64);

/// Only small keys are put in order; what happens lies still until then.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    order: BinaryHeap<Reverse<(Due, usize)>>,
    places: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self {
            order: BinaryHeap::new(),
            places: Vec::new(),
            free: Vec::new(),
        }
    }

    /// No two have the same `due`.
    pub(crate) fn push(&mut self, due: Due, what: T) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push(None);
            self.places.len() - 1
        });
        self.places[place] = Some(what);
        self.order.push(Reverse((due, place)));
    }

    /// The first of all.
    pub(crate) fn pop(&mut self) -> Option<(Due, T)> {
        let Reverse((due, place)) = self.order.pop()?;
        self.free.push(place);
        Some((due, self.places[place].take()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_due_first_comes_first_and_at_one_moment_what_was_asked_for_first() {
        let mut queue = Queue::new();
        for (due, what) in [((5, 1), 'c'), ((3, 2), 'a'), ((5, 0), 'b')] {
            queue.push(due, what);
        }
        assert_eq!(queue.pop(), Some(((3, 2), 'a')));
        queue.push((4, 9), 'x');
        let rest: Vec<char> = std::iter::from_fn(|| queue.pop()).map(|(_, w)| w).collect();
        assert_eq!(rest, ['x', 'b', 'c']);
    }
}
