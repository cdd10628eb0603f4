//! The limits of a function. `docs/reference/limits.md` lists them.
//!
//! A node runs one large function at a time, whose data and script together take less than a quarter of `memory`.

use std::time::Duration;

use torc_protocol::io::program::{COMMIT_WEIGHT_MAX, DraftError, PROGRAM_KEYS_MAX, ProgramLimits};
use torc_protocol::transaction::InvalidTransaction;
use torc_redis::{Error, KeySet, Limits, Stop};

use crate::config::{MemoryShares, Settings, format_duration, format_size};
use crate::runtime::tenants::budget_max;
use crate::service::keys::KeyError;
use crate::service::keys::error::DamagedKey;

const MIB: usize = 1 << 20;
/// The data and the script memory of a short function.
const SHORT_BYTES: usize = 4 * MIB;
const SHORT_SCRIPT_TIME: Duration = Duration::from_millis(10);
/// A script gets no extra time for undeclared keys, so one with more keys must be long.
const SHORT_SCRIPT_KEYS: usize = 1_000;
const SCRIPT_TIME: Duration = Duration::from_secs(5);
/// A long function has the limits of a large one on a node with this many times less memory.
const LONG_DIVISOR: usize = 8;
/// More memory raises no limit, because a larger function would not finish in time.
const USEFUL_MEMORY: usize = 8 << 30;
/// Each key, and each command of a `MULTI`, needs this many bytes of `memory`. It takes about a tenth of them.
const MEMORY_PER_KEY: usize = 16 << 10;
/// The average length of a key for which the limits allow.
const KEY_BYTES: usize = 128;
/// An element shares its page with others, and a register must hold two versions of a page.
const ELEMENT_BYTES_MAX: usize = 8 * MIB;

/// The limits of one attempt.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    pub(crate) run: Limits,
    pub program: ProgramLimits,
}

/// Returns `memory`, plus what a raised `limits.bodies` adds to it.
fn memory(settings: &Settings) -> usize {
    let share = MemoryShares::of(settings.memory).bodies as usize;
    let added = 4 * settings.limits.bodies.saturating_sub(share);
    (settings.memory as usize + added).min(USEFUL_MEMORY)
}

fn size(bytes: usize) -> String {
    format_size((bytes / MIB * MIB) as u64)
}

pub(super) fn exceeded(what: impl std::fmt::Display) -> Error {
    Error::limit(format!("nothing was written: {what}"))
}

impl Allowance {
    /// Returns the limits for the next attempt of a function. `budget` is the current size of the memory budget.
    pub(super) fn of(keys: &KeySet, settings: &Settings, budget: usize) -> Self {
        let mut allowance = if keys.is_large {
            Self::large(settings)
        } else if keys.is_slow {
            let memory = memory(settings) / LONG_DIVISOR;
            Self::within(settings, memory, (memory / 6).min(budget / 4))
        } else {
            Self::short(settings)
        };
        if keys.script.is_none() {
            // A connection counts no more of a reply against the memory budget.
            allowance.program.read_bytes = ProgramLimits::SHARED.read_bytes;
        } else if !keys.is_slow {
            allowance.program.keys = SHORT_SCRIPT_KEYS;
        }
        allowance
    }

    pub(crate) fn short(settings: &Settings) -> Self {
        Self {
            run: Limits {
                element_bytes: settings.limits.value_bytes.min(ELEMENT_BYTES_MAX),
                data_bytes: SHORT_BYTES,
                script_time: SHORT_SCRIPT_TIME,
                script_bytes: SHORT_BYTES,
            },
            program: ProgramLimits::SHARED,
        }
    }

    /// Returns the highest limits. Only these are visible to clients.
    pub fn large(settings: &Settings) -> Self {
        // The memory budget has room for eight values even if `memory` is small.
        let memory = memory(settings).max((32 * settings.limits.value_bytes).min(USEFUL_MEMORY));
        Self::within(settings, memory, memory / 6)
    }

    fn within(settings: &Settings, memory: usize, data_bytes: usize) -> Self {
        let (short, shared) = (Self::short(settings).run, ProgramLimits::SHARED);
        let keys = (memory / MEMORY_PER_KEY).clamp(shared.keys, PROGRAM_KEYS_MAX);
        // What it reads must fit into the memory budget, beside the function's own reservation.
        let read_bytes = data_bytes
            .min(budget_max(settings) / 8 * 5)
            .max(shared.read_bytes);
        Self {
            run: Limits {
                data_bytes: data_bytes.max(short.data_bytes),
                script_time: SCRIPT_TIME.min(settings.deadline_max / 2),
                script_bytes: (memory / 16).max(short.script_bytes),
                ..short
            },
            program: ProgramLimits {
                keys,
                key_bytes: keys * KEY_BYTES,
                read_bytes,
                write_bytes: (data_bytes / 2).max(shared.write_bytes),
                pages: keys,
                page_read_bytes: read_bytes,
                page_write_bytes: (data_bytes / 2).max(shared.page_write_bytes),
            },
        }
    }

    /// Returns the maximum number of commands in a `MULTI`, and their memory in bytes. A sorted set writes each member
    /// twice, so that is half of what a function may write.
    pub fn of_queue(settings: &Settings) -> (usize, usize) {
        let commands = (memory(settings) / MEMORY_PER_KEY).clamp(20_000, 100_000);
        let written = Self::large(settings).program.write_bytes;
        (commands, (written / 2).min(budget_max(settings) / 4))
    }

    /// Returns the error for a function that exceeds [`Self::program`].
    pub fn too_large(&self, cause: InvalidTransaction) -> Error {
        let limits = &self.program;
        let limit = match cause {
            InvalidTransaction::Empty | InvalidTransaction::KeyLength => return exceeded(cause),
            InvalidTransaction::TooManyOps => {
                return exceeded("one commit cannot hold so many keys and pages");
            }
            InvalidTransaction::TooManyKeys => format!("use {} distinct keys", limits.keys),
            InvalidTransaction::KeysTooLarge => format!(
                "use keys whose names have {} bytes in total, and write {COMMIT_WEIGHT_MAX} bytes of names",
                limits.key_bytes
            ),
            InvalidTransaction::ValuesTooLarge => format!(
                "write {} of values and {} of pages, and read {} and {}, in {} pages",
                size(limits.write_bytes),
                size(limits.page_write_bytes),
                size(limits.read_bytes),
                size(limits.page_read_bytes),
                limits.pages
            ),
        };
        exceeded(format!("a command, transaction or script may {limit}"))
    }

    /// Returns the error for a run that cannot be repeated with other limits.
    pub(super) fn refusal(&self, stop: Stop) -> KeyError {
        KeyError::from(match stop {
            Stop::Draft(DraftError::ValueTooLarge(limit)) => return KeyError::ValueTooLarge(limit),
            Stop::Draft(DraftError::ValuesTooLarge) => {
                self.too_large(InvalidTransaction::ValuesTooLarge)
            }
            Stop::TooLarge(cause) => self.too_large(cause),
            Stop::TooMuchData => exceeded(format!(
                "a command, transaction or script may handle {} of data; use scans or smaller ranges",
                size(self.run.data_bytes)
            )),
            Stop::ScriptTime => exceeded(format!(
                "the script was stopped after {}",
                format_duration(self.run.script_time)
            )),
            Stop::ScriptMemory => exceeded(format!(
                "the script was stopped, because it needs more than {} of memory",
                size(self.run.script_bytes)
            )),
            Stop::Stale(key) => return KeyError::Damaged(DamagedKey(key)),
            Stop::Refused(error) => error,
            Stop::NeedsListing(_) => exceeded("the script lists keys with too many patterns"),
            Stop::NeedsWrite(_) | Stop::NeedsSubscribers(_) | Stop::Incomplete => {
                return KeyError::Busy;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse_config;

    #[test]
    fn limits_fit_into_memory_and_are_no_lower_than_in_0_4() {
        for memory in [128, 512, 1_024, 2_048, 16_384, 65_536] {
            let settings = parse_config(&format!("memory = \"{memory}MiB\"")).unwrap();
            let (Allowance { run, program }, bodies) =
                (Allowance::large(&settings), settings.limits.bodies);
            assert!(run.data_bytes + run.script_bytes < memory * MIB / 4);
            assert!(run.data_bytes.min(program.page_read_bytes) >= (bodies / 2).min(256 * MIB));
            assert!(run.script_bytes >= (bodies / 4).min(64 * MIB));
        }
    }
}
