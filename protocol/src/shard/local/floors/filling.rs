//! Finds the transferred records whose keys are new, so that they are stored as plain values. A merge operand costs
//! more in the write, in every flush and compaction, and in every read until then.
//!
//! Invariant: the tree was vacant when tracking began. Each key that has been written since has a token up to
//! `last_transferred`, or its bit in `written`.

use torc_ring::Token;

/// The size of the bitmap. As client writes fill it, more records are merged.
const WORDS: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Filling {
    last_transferred: Option<Token>,
    /// Indexed by the low bits of a token. It is allocated by the first write.
    written: Vec<u64>,
}

fn locate(token: Token) -> (usize, u64) {
    (token.0 as usize / 64 % WORDS, 1 << (token.0 % 64))
}

impl Filling {
    /// Tracks a write that is not part of a transfer.
    pub(super) fn on_write(&mut self, token: Token) {
        let (word, bit) = locate(token);
        self.written.resize(WORDS, 0);
        self.written[word] |= bit;
    }

    /// Tracks a transferred record. Returns whether its key has certainly not been written before.
    pub(super) fn on_transferred(&mut self, token: Token) -> bool {
        if Some(token) <= self.last_transferred {
            return false;
        }
        self.last_transferred = Some(token);
        let (word, bit) = locate(token);
        self.written.get(word).is_none_or(|bits| bits & bit == 0)
    }
}
