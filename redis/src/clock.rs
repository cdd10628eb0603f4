//! The time that `TIME` gives a function that needs many runs to find its keys.
//!
//! A script that names an undeclared key after the time asks for another key in every run, so it finishes only if the clock
//! stops. But any other script must see the current time, or it would be behind a script that it has waited for. The clock
//! therefore stops during the search, and the run that has all its keys is repeated with the current time.
//!
//! Invariant: a result is based on an earlier time only if the current time needs a key or page that was not read.

use torc_protocol::io::program::Draft;

use crate::{Context, Db, Effects, Stop};

/// If the current time needs other keys and the clock is further behind than this, the search starts again, once.
const LAG_MAX_MS: u64 = 100;

/// The clock of the runs of one function.
#[derive(Debug, Default)]
pub struct Clock {
    /// The time of the first run since the last one that had all its keys.
    stopped_at_ms: Option<u64>,
    has_restarted: bool,
}

impl Clock {
    /// Like [`Db::run`], but may run `function` up to three times, each with a new `context`. `value_bytes_max` is that of
    /// the draft's running program, which must not have changed anything yet.
    ///
    /// # Errors
    /// The caller must then undo the draft's changes.
    pub fn run<'a, T>(
        &mut self,
        draft: &mut Draft,
        value_bytes_max: usize,
        context: impl Fn() -> Context<'a>,
        function: impl Fn(&mut Db<'_>) -> T,
    ) -> Result<(T, Effects), Stop> {
        let run_at = |draft: &mut Draft, time_ms| {
            draft.roll_back();
            draft.begin(value_bytes_max);
            let mut has_read_time = false;
            let result = Db::run(draft, context(), |db| {
                db.time_ms = time_ms;
                let output = function(db);
                has_read_time = db.has_read_time;
                output
            });
            (result, has_read_time)
        };
        draft.require_rerun();
        let now_ms = draft.now_ms();
        let stopped_at_ms = *self.stopped_at_ms.get_or_insert(now_ms);
        let (mut result, has_read_time) = run_at(draft, stopped_at_ms);
        if has_read_time && stopped_at_ms != now_ms && result.is_ok() && !draft.is_incomplete() {
            (result, _) = run_at(draft, now_ms);
            if draft.is_incomplete() {
                if now_ms.abs_diff(stopped_at_ms) > LAG_MAX_MS && !self.has_restarted {
                    (self.stopped_at_ms, self.has_restarted) = (Some(now_ms), true);
                } else {
                    draft.take_missing();
                    (result, _) = run_at(draft, stopped_at_ms);
                }
            }
        }
        if !draft.is_incomplete() {
            self.stopped_at_ms = None;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::time::Duration;

    use torc_protocol::register::Expiry;

    use super::*;
    use crate::{Eval, Reply, Script};

    /// Reads 30 keys, one per run. The first argument is a prefix of their names.
    const CHAIN: &str = "local function chain(prefix)
        for i = 1, 30 do if not redis.call('get', prefix .. i) then return end end
    end";

    /// Evaluates scripts together, every 10 ms, until none lacks a key. Every key holds 0. Returns the number of
    /// evaluations, and how many milliseconds each script's `now` was behind in the last one.
    fn evaluate(bodies: &[&str]) -> (u64, Vec<u64>) {
        let call = |body| {
            let source = format!(
                "{CHAIN}
                 local time = redis.call('time')
                 local now = time[1] * 1000 + time[2] / 1000
                 redis.call('incr', 'calls')
                 {body}
                 return now"
            );
            let script = Script::compile(source.as_bytes()).expect("a script");
            (
                Eval::new(Arc::new(script), (&[], &[]), true),
                Clock::default(),
            )
        };
        let mut calls: Vec<_> = bodies.iter().map(call).collect();
        let mut context = Context::DETACHED;
        context.limits.script_time = Duration::from_secs(60);
        context.limits.script_bytes = 4 << 20;
        let mut read = BTreeSet::new();
        for evaluations in 1..100 {
            let now_ms = 10 * evaluations;
            let mut draft = Draft::empty(now_ms, 1024);
            for key in &read {
                draft.put(key, "0".into(), Expiry::At(0)).expect("put");
            }
            let mut lags = Vec::new();
            for (eval, clock) in &mut calls {
                draft.begin(1024);
                match clock.run(&mut draft, 1024, || context, |db| eval.run(db)) {
                    Ok((Reply::Integer(time_ms), _)) => lags.push(now_ms - time_ms.unsigned_abs()),
                    other => panic!("{other:?}"),
                }
            }
            if !draft.is_incomplete() {
                let count = &draft.get(b"calls").expect("the counter").value;
                assert_eq!(*count, bodies.len().to_string(), "each writes once");
                return (evaluations, lags);
            }
            read.extend(draft.take_missing().keys.into_keys());
        }
        panic!("{bodies:?} did not finish");
    }

    #[test]
    fn a_long_chain_of_keys_sees_the_current_time() {
        assert_eq!(evaluate(&["chain('k')"]), (31, vec![0]));
        assert_eq!(evaluate(&["", "chain('k')", ""]), (31, vec![0; 3]));
    }

    #[test]
    fn keys_that_are_named_after_the_time_are_found() {
        let single = "redis.call('incr', now)";
        assert_eq!(evaluate(&[single]), (2, vec![10]));
        assert_eq!(evaluate(&[single; 20]), (2, vec![10; 20]));
        let since_start = "for ms = 0, now do redis.call('get', ms) end";
        assert_eq!(evaluate(&[since_start]), (2, vec![10]));
        assert_eq!(evaluate(&["chain(now .. ':')"]), (61, vec![300]));
    }

    #[test]
    fn a_time_that_has_fallen_far_behind_is_renewed() {
        let window = "chain('k') redis.call('incr', math.floor(now / 200))";
        assert_eq!(evaluate(&[window]), (32, vec![0]));
        assert_eq!(
            evaluate(&["chain('k') redis.call('incr', now)"]),
            (32, vec![10])
        );
    }
}
