//! Guessed replies, with which a script finds more of its undeclared keys in one run.
//!
//! A key that was not read yet appears absent, and the run is repeated once it has been read. A loop that fails on an absent
//! key would thus find one key per run. It gets further if it is given the reply of its previous iteration.

use std::collections::BTreeMap;

use crate::Reply;

/// Maximum number of guesses in a run. A wrong one can make the script ask for keys that it does not need.
const GUESSES_MAX: usize = 256;

/// The guesses of one run.
pub(super) struct Guesses {
    left: usize,
    /// The last reply that had a value, by command.
    replies: BTreeMap<&'static str, Reply>,
}

impl Guesses {
    /// `failed_runs` counts the earlier runs that lacked a key and ended with an error. One of these is common.
    pub(super) fn new(failed_runs: u32) -> Self {
        let left = 2_usize.saturating_pow(failed_runs).saturating_sub(2);
        Self {
            left: left.min(GUESSES_MAX),
            replies: BTreeMap::new(),
        }
    }

    pub(super) fn are_possible(&self) -> bool {
        self.left > 0
    }

    /// Returns the reply that the script gets. It is a guess only if the run `is_discarded` anyway.
    pub(super) fn apply(
        &mut self,
        command: &'static str,
        reply: Reply,
        is_discarded: bool,
    ) -> Reply {
        if self.left == 0 || matches!(reply, Reply::Error(_)) {
            return reply;
        }
        if !is_absent(&reply) {
            self.replies.insert(command, reply.clone());
        } else if is_discarded && let Some(guess) = self.replies.get(command) {
            self.left -= 1;
            return guess.clone();
        }
        reply
    }
}

fn is_absent(reply: &Reply) -> bool {
    match reply {
        Reply::Null | Reply::NullArray => true,
        Reply::Array(items) | Reply::Set(items) | Reply::Map(items) => items.iter().all(is_absent),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use torc_protocol::io::program::Draft;
    use torc_protocol::register::Expiry;

    use crate::{Context, Db, Eval, Reply, Script};

    /// Runs a script until it lacks no key. Every key but `absent` holds 2. Returns the reply and the number of runs.
    fn evaluate(source: &str) -> (Reply, usize) {
        let script = Script::compile(source.as_bytes()).expect("a script");
        let eval = Eval::new(Arc::new(script), (&[], &[]), false);
        let (mut draft, mut context, mut runs) = (Draft::empty(1, 1024), Context::DETACHED, 0);
        context.limits.script_time = Duration::from_secs(60);
        context.limits.script_bytes = 4 << 20;
        loop {
            runs += 1;
            context.random += 1;
            let result = Db::run(&mut draft, context, |db| eval.run(db));
            if !draft.is_incomplete() {
                return (result.expect("a reply").0, runs);
            }
            for key in draft.take_missing().keys.into_keys() {
                draft.put(&key, "2".into(), Expiry::At(0)).expect("put");
                if key == "absent" {
                    draft.delete(&key);
                }
            }
        }
    }

    #[test]
    fn a_key_with_a_random_name_is_found_in_one_run() {
        let (reply, runs) = evaluate("return redis.call('get', 'k' .. math.random(1e4)) + 0");
        assert!(matches!(reply, Reply::Integer(2)), "{reply:?}");
        assert_eq!(runs, 2);
    }

    #[test]
    fn a_loop_that_needs_each_value_finds_many_keys_per_run() {
        let (reply, runs) = evaluate(
            "local sum = 0
             for i = 1, 1000 do sum = sum + redis.call('get', 'n' .. i) end
             return redis.call('get', 'absent') or sum",
        );
        assert!(matches!(reply, Reply::Integer(2000)), "{reply:?}");
        assert!(runs < 100, "{runs} runs");
    }
}
