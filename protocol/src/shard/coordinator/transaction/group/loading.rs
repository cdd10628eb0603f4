//! Reads the keys that an evaluation has asked for, and evaluates again.
//!
//! Invariant: an evaluation that lacked a key has no effect. Required keys join the group's reads, so the commit or a
//! pass confirms them like declared ones. Pages are not confirmed: their programs recognize a wrong version.

use std::collections::BTreeMap;

use super::{Group, Phase};
use crate::io::draft::Missing;
use crate::io::program::{KeyUse, Need};
use crate::io::transaction::InvalidTransaction;
use crate::shard::coordinator::transaction::{Response, TaskCx};

/// Maximum total length of the pages that a group keeps, in bytes. The front end sets lower limits for each program.
const PAGE_BYTES_MAX: usize = 256 << 20;

impl Group {
    pub(super) fn load(&mut self, task: &mut TaskCx<'_, '_>, mut missing: Missing) {
        if self.is_late(task) {
            return self.time_out(task);
        }
        for key_use in missing.keys.values_mut() {
            key_use.writes &= !self.is_read_only;
        }
        let value = KeyUse {
            need: Need::Value,
            writes: false,
        };
        let pages: BTreeMap<_, _> = missing.pages.into_iter().map(|it| (it, value)).collect();
        if let Err(error) = (self.reads.extend(missing.keys)).and(self.pages.extend(pages)) {
            return self.fail(task, error.into());
        }
        let unread = self.pages.unread();
        if unread.is_empty() {
            return self.read_missing(task);
        }
        self.phase = Phase::Fetching;
        self.pages.read(task, unread, None, self.deadlines.prepare);
    }

    pub(super) fn on_fetched(&mut self, task: &mut TaskCx<'_, '_>, tag: usize, response: Response) {
        let pass = self.pages.on_response(task, tag, response);
        if self.pages.bytes() > PAGE_BYTES_MAX {
            self.fail(task, InvalidTransaction::ValuesTooLarge.into());
        } else if pass.is_some() && self.reads.unread().is_empty() {
            self.evaluate(task);
        } else if pass.is_some() {
            self.read_missing(task);
        }
    }
}
