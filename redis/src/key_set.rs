//! The keys that some Redis commands name, and what else their program needs to know.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::io::program::{KeyUse, Need, PROGRAM_KEYS_MAX};

use crate::{Host, Op, Protocol};

/// A command on a collection counts as this many steps, and a script as twice as many.
const CALL_STEPS: usize = 4;

/// The keys of an operation, and how it uses each.
#[derive(Debug, Default)]
pub struct KeySet {
    /// It stops growing once it exceeds the limit of any program.
    pub keys: BTreeMap<Bytes, KeyUse>,
    /// The `KEYS` of scripts. A script need not use them, so they need not be valid or allowed.
    script_keys: BTreeMap<Bytes, KeyUse>,
    /// An estimate of its work.
    pub(crate) steps: usize,
    /// The size of the operation's values, in bytes.
    pub bytes: usize,
    /// The name of one of its scripts, preferably a slow one.
    pub script: Option<String>,
    /// Whether it runs alone, with the limits of a long program.
    pub is_slow: bool,
    /// Whether it has exceeded those limits too, and runs with the highest.
    pub is_large: bool,
    has_writing_script: bool,
    /// The channels to which it is known to publish.
    pub(crate) channels: Vec<Bytes>,
    /// Whether it needs a cluster version that has collections.
    pub is_extended: bool,
    /// The protocol for which replies are shaped.
    pub protocol: Protocol,
    /// The number of the selected database.
    pub database: usize,
}

fn merge(keys: &mut BTreeMap<Bytes, KeyUse>, key: &Bytes, key_use: KeyUse) {
    if keys.len() <= PROGRAM_KEYS_MAX {
        keys.entry(key.clone()).or_default().merge(key_use);
    }
}

impl KeySet {
    /// Declares a key that is only read.
    pub fn add_read(&mut self, key: &Bytes, need: Need) {
        self.add(key, need, false);
    }

    /// Declares a key that may be written.
    pub fn add_write(&mut self, key: &Bytes, need: Need) {
        self.add(key, need, true);
    }

    pub(crate) fn add(&mut self, key: &Bytes, need: Need, writes: bool) {
        self.steps += 1;
        merge(&mut self.keys, key, KeyUse { need, writes });
    }

    /// Declares the keys of a command.
    pub fn add_op(&mut self, op: &Op) {
        match op {
            Op::Eval(eval) => {
                if self.script.is_none() || eval.script.is_slow() {
                    self.script = Some(eval.script.sha.clone());
                }
                self.is_slow |= eval.script.is_slow();
                self.has_writing_script |= eval.may_write();
                (self.is_extended, self.steps) = (true, self.steps + 2 * CALL_STEPS);
            }
            Op::Call(command, args) => {
                self.channels
                    .extend((command.name == "publish").then(|| args[0].clone()));
                self.steps += CALL_STEPS.max(args.len() / CALL_STEPS);
                self.is_extended = true;
            }
            _ => {}
        }
        let is_script = matches!(op, Op::Eval(_));
        let keys = if is_script {
            &mut self.script_keys
        } else {
            &mut self.keys
        };
        op.for_each_key(|key, key_use| {
            self.steps += 1;
            merge(keys, key, key_use);
        });
        self.bytes += op.value_bytes();
    }

    /// Returns whether the operation may write.
    pub fn may_write(&self) -> bool {
        self.has_writing_script || self.declares_write()
    }

    pub(crate) fn declares_write(&self) -> bool {
        self.keys.values().any(|it| it.writes)
    }

    /// Returns the number of distinct keys.
    pub fn count(&self) -> usize {
        self.keys.len() + self.script_keys.len()
    }

    /// Declares the keys of scripts, and those that they have `found`, as far as the caller may use them.
    pub fn adopt_script_keys(&mut self, host: &dyn Host, found: &BTreeMap<Bytes, KeyUse>) {
        for key in std::mem::take(&mut self.script_keys)
            .keys()
            .chain(found.keys())
        {
            let allows = |writes| host.authorize(key, writes).is_ok();
            if allows(false) {
                let (need, writes) = (Need::Value, self.has_writing_script && allows(true));
                merge(&mut self.keys, key, KeyUse { need, writes });
            }
        }
    }
}
