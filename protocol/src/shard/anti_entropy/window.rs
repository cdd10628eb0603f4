//! The number of concurrent repair sessions, adapted to the links between regions.
//!
//! A session has one request in flight, so a long round trip needs many sessions to fill a link. On a slow link, as many
//! would queue until they time out. So prompt responses from other regions widen the window, and late ones narrow it.

use super::SessionCx;
use super::session::Session;
use crate::types::time::SECOND;

/// The window at the start, and always in a cluster with one region.
const INITIAL: usize = 8;
const LEAST: usize = 2;
/// The maximum of all shards of a node together, unless their initial windows exceed it.
const NODE_MAX: usize = 64;
/// A response is late after this many microseconds.
const LATE: u64 = 2 * SECOND;

#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    most: usize,
}

impl Window {
    pub(super) fn new(shards: u8) -> Self {
        Self {
            size: INITIAL,
            most: INITIAL.max(NODE_MAX / usize::from(shards)),
        }
    }

    /// Scales a limit that holds within one region.
    pub(super) fn scale(&self, limit: usize) -> usize {
        (limit * self.size).div_ceil(INITIAL)
    }

    /// Records how many microseconds a request to another region took, or waited in vain.
    pub(super) fn observe(&mut self, micros: u64) {
        let size = if micros < LATE {
            self.size + 1
        } else {
            self.size - 1
        };
        self.size = size.clamp(LEAST, self.most);
    }

    pub(super) fn reset(&mut self) {
        self.size = INITIAL;
    }
}

impl Session {
    /// Records how long the open request has waited.
    pub(super) fn observe(&self, cx: &mut SessionCx<'_, '_>, micros: u64) {
        if cx.local.topo.is_remote(self.addressee()) {
            cx.shared.window.observe(micros);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_follows_the_response_times_within_its_bounds() {
        for (shards, most) in [(1, 64), (4, 16), (16, 8)] {
            let mut window = Window::new(shards);
            assert_eq!((window.scale(8), window.scale(4)), (8, 4));
            (0..100).for_each(|_| window.observe(LATE - 1));
            assert_eq!(window.scale(8), most);
            (0..100).for_each(|_| window.observe(LATE));
            assert_eq!((window.scale(8), window.scale(4)), (2, 1));
        }
    }
}
