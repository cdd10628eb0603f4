//! The limits that a transaction is known to exceed before it runs.
//!
//! A command is refused when it is queued if its arguments show that `EXEC` would fail, so that the error points to it.

use std::collections::HashMap;

use bytes::Bytes;
use torc_protocol::io::program::{
    COMMIT_WEIGHT_MAX, Draft, DraftError, PROGRAM_KEYS_MAX, commit_weight,
};
use torc_protocol::transaction::InvalidTransaction;
use torc_redis::{Db, Error, Op, Set, Stop};
use torc_shell::service::Keys;
use torc_shell::service::keys::{Allowance, KeyError};

/// The keys and the values of the queued commands.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    keys: HashMap<Bytes, Usage>,
    key_bytes: usize,
    commit_weight: usize,
    value_bytes: usize,
}

#[derive(Debug, Default)]
struct Usage {
    is_written: bool,
    /// The length of the last string that is stored in the key.
    value_bytes: usize,
}

impl Footprint {
    pub(super) fn add_key(&mut self, key: &Bytes, writes: bool) {
        if self.keys.len() > PROGRAM_KEYS_MAX {
            return;
        }
        let usage = self.keys.entry(key.clone()).or_insert_with(|| {
            self.key_bytes += key.len();
            Usage::default()
        });
        if writes && !std::mem::replace(&mut usage.is_written, true) {
            self.commit_weight += commit_weight(key);
        }
    }

    /// Adds a command, and fails if the transaction then exceeds a limit.
    pub(super) fn add(&mut self, node: &Keys, op: &Op) -> Result<(), Error> {
        // A script need not write its keys.
        op.for_each_key(|key, it| self.add_key(key, it.writes && !matches!(op, Op::Eval(_))));
        match op {
            Op::Set(Set { key, value, .. }) => self.add_value(node, key, value.len())?,
            Op::Append(key, suffix) => {
                let known = self.keys.get(key).map_or(0, |it| it.value_bytes);
                self.add_value(node, key, known + suffix.len())?;
            }
            Op::SetMany { pairs, .. } => {
                for (key, value) in pairs {
                    self.add_value(node, key, value.len())?;
                }
            }
            Op::Delete(_) | Op::GetDel(_) | Op::Rename { .. } => {
                op.for_each_key(|key, _| self.set_len(key, 0));
            }
            Op::Call(command, _)
                if op.value_bytes() > node.element_bytes_max()
                    || matches!(command.name, "setrange" | "setbit" | "bitfield") =>
            {
                check_elements(node, op)?;
            }
            _ => {}
        }
        let allowance = Allowance::large(node.settings());
        let limits = allowance.program;
        Err(allowance.too_large(if self.keys.len() > limits.keys {
            InvalidTransaction::TooManyKeys
        } else if self.key_bytes > limits.key_bytes || self.commit_weight > COMMIT_WEIGHT_MAX {
            InvalidTransaction::KeysTooLarge
        } else if self.value_bytes > limits.write_bytes {
            InvalidTransaction::ValuesTooLarge
        } else {
            return Ok(());
        }))
    }

    fn add_value(&mut self, node: &Keys, key: &Bytes, len: usize) -> Result<(), KeyError> {
        let limit = node.settings().limits.value_bytes;
        if len > limit {
            return Err(KeyError::ValueTooLarge(limit));
        }
        self.set_len(key, len);
        Ok(())
    }

    fn set_len(&mut self, key: &Bytes, len: usize) {
        if let Some(usage) = self.keys.get_mut(key) {
            self.value_bytes = self.value_bytes - usage.value_bytes + len;
            usage.value_bytes = len;
        }
    }
}

/// Fails if a command would write too large an element or string even into an empty database.
fn check_elements(node: &Keys, op: &Op) -> Result<(), KeyError> {
    let mut draft = Draft::empty(node.now_ms(), node.settings().limits.value_bytes);
    match Db::run(&mut draft, node.context(false), |db| op.apply(db)) {
        Err(Stop::Draft(DraftError::ValueTooLarge(limit))) => Err(KeyError::ValueTooLarge(limit)),
        _ => Ok(()),
    }
}
