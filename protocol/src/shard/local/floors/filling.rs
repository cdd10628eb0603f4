//! Finds the transferred records whose keys are new, so that they are stored as plain values. A merge operand costs
//! more in the write, in every flush and compaction, and in every read until then.
//!
//! Invariant: the tree was vacant when tracking began. Each key that has been written since has a token up to
//! `last_transferred`, or is listed in `written`.

use torc_ring::Token;

/// Maximum number of other writes that are tracked. Beyond it, all further records are merged.
const WRITTEN_MAX: usize = 2_048;

#[derive(Debug, Default)]
pub(super) struct Filling {
    last_transferred: Option<Token>,
    /// The low bits of the tokens, sorted.
    written: Vec<u16>,
}

impl Filling {
    /// Tracks a write that is not part of a transfer.
    pub(super) fn on_write(&mut self, token: Token) {
        if Some(token) <= self.last_transferred {
            return;
        }
        if self.written.len() == WRITTEN_MAX {
            (self.last_transferred, self.written) = (Some(Token(u64::MAX)), Vec::new());
        } else if let Err(at) = self.written.binary_search(&(token.0 as u16)) {
            self.written.insert(at, token.0 as u16);
        }
    }

    /// Tracks a transferred record. Returns whether its key has certainly not been written before.
    pub(super) fn on_transferred(&mut self, token: Token) -> bool {
        if Some(token) <= self.last_transferred {
            return false;
        }
        self.last_transferred = Some(token);
        self.written.binary_search(&(token.0 as u16)).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_key_is_never_new() {
        let mut filling = Filling::default();
        filling.on_write(Token(2));
        let new = [0, 2, 3, 3, 0].map(|token| filling.on_transferred(Token(token)));
        assert_eq!(new, [true, false, true, false, false]);
        let mut tokens = (10..20 + WRITTEN_MAX as u64).map(Token);
        tokens.clone().for_each(|token| filling.on_write(token));
        assert!(filling.written.is_empty());
        assert!(!tokens.any(|token| filling.on_transferred(token)));
    }
}
