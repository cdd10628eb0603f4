//! The keys that some Redis commands name, and what else their program needs to know.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::io::program::{KeyUse, Need};
use torc_protocol::transaction::TXN_KEYS_MAX;
use torc_redis::{Op, Protocol};

use super::{Access, KeyError, OpenBucket};
use crate::service::auth::Caller;

/// A command on a collection counts as this many steps, and a script as twice as many.
const CALL_STEPS: usize = 4;

/// The keys of an operation, and how it uses each.
#[derive(Debug, Default)]
pub(crate) struct KeySet {
    /// It stops growing once it exceeds the limit of a transaction.
    pub(super) keys: BTreeMap<Bytes, KeyUse>,
    /// The `KEYS` of scripts. A script need not use them, so they need not be valid or allowed.
    script_keys: BTreeMap<Bytes, KeyUse>,
    /// An estimate of its work.
    pub(super) steps: usize,
    /// The size of the operation's values, in bytes.
    pub(super) bytes: usize,
    /// The name of one of its scripts, preferably a slow one.
    pub(super) script: Option<String>,
    pub(super) is_slow: bool,
    pub(super) has_writing_script: bool,
    /// The channels to which it is known to publish.
    pub(super) channels: Vec<Bytes>,
    /// Whether it needs [`torc_ring::Feature::Collections`].
    pub(super) is_extended: bool,
    pub(crate) protocol: Protocol,
    pub(crate) database: usize,
}

fn merge(keys: &mut BTreeMap<Bytes, KeyUse>, key: &Bytes, key_use: KeyUse) {
    if keys.len() <= TXN_KEYS_MAX {
        keys.entry(key.clone()).or_default().merge(key_use);
    }
}

pub(super) fn access_of(writes: bool) -> Access {
    if writes { Access::Write } else { Access::Read }
}

impl KeySet {
    pub(crate) fn add(&mut self, key: &Bytes, access: Access, need: Need) {
        let writes = access == Access::Write;
        self.steps += 1;
        merge(&mut self.keys, key, KeyUse { need, writes });
    }

    pub(crate) fn add_op(&mut self, op: &Op) {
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

    pub(crate) fn access(&self) -> Access {
        access_of(self.has_writing_script || self.declares_write())
    }

    pub(super) fn declares_write(&self) -> bool {
        self.keys.values().any(|it| it.writes)
    }

    /// Returns the number of distinct keys.
    pub(crate) fn len(&self) -> usize {
        self.keys.len() + self.script_keys.len()
    }

    /// Checks the length of each key, and the caller's permission for it.
    pub(crate) fn authorize(&self, caller: &Caller, bucket: &OpenBucket) -> Result<(), KeyError> {
        let mut keys = self.keys.iter();
        keys.try_for_each(|(key, it)| bucket.authorize_key(caller, access_of(it.writes), key))
    }

    /// Declares the keys of scripts, and those that they have `found`, as far as the caller may use them.
    pub(super) fn adopt_script_keys(
        &mut self,
        caller: &Caller,
        bucket: &OpenBucket,
        found: &BTreeMap<Bytes, KeyUse>,
    ) {
        for key in std::mem::take(&mut self.script_keys)
            .keys()
            .chain(found.keys())
        {
            let allows = |access| bucket.authorize_key(caller, access, key).is_ok();
            if allows(Access::Read) {
                let (need, writes) = (
                    Need::Value,
                    self.has_writing_script && allows(Access::Write),
                );
                merge(&mut self.keys, key, KeyUse { need, writes });
            }
        }
    }
}
