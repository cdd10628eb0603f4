//! Runs a function on a [`Db`] as a program of the core, and submits it again until it has what it needs.
//!
//! The procedures here, in [`crate::pages`] and in [`crate::upkeep`] need no runtime, so a node and the simulator run the same code.
//!
//! Invariant: an attempt is repeated only after a [`Stop`], and so after it has had no effect.

use std::sync::Mutex;

use bytes::Bytes;
use torc_protocol::io::program::{
    Draft, DraftError, Function, Need, Program, ProgramLimits, ProgramOutput,
};

use crate::{Clock, Context, Db, Effects, KeySet, Stop};

/// A function that is not long may run this often to find its keys.
const SHORT_RUNS_MAX: usize = 32;
/// Later runs use a [`Clock`]. Most functions need fewer, and are spared its extra run.
const PLAIN_RUNS_MAX: usize = 8;
/// A reader holds its keys once their pages have changed under it this often.
const STALE_RUNS_MAX: usize = 2;
const ATTEMPTS_MAX: usize = 16;

/// The result of a function, the reason that it has stopped, or an error of its caller.
pub type Run<T, E> = Result<Result<T, Stop>, E>;

/// Submits one function for [`execute`], and gathers what its [`Host`](crate::Host) must know in advance.
pub trait Executor: Send {
    /// The result of the function.
    type Output: Send;
    /// It ends the execution.
    type Error: Send;

    /// Runs the function as one [`program`]. `may_write` is for its [`Context`].
    fn attempt(
        &mut self,
        keys: &mut KeySet,
        may_write: bool,
    ) -> impl Future<Output = Run<Self::Output, Self::Error>> + Send;

    /// Counts the subscribers of these channels for later attempts.
    fn count_subscribers(
        &mut self,
        channels: Vec<Bytes>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Lists the keys that match a pattern for later attempts.
    fn list_keys(&mut self, pattern: Bytes)
    -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Makes attempts until one takes effect, or stops for a reason that another would not remove.
///
/// # Errors
/// The first error of the executor.
pub async fn execute<E: Executor>(executor: &mut E, keys: &mut KeySet) -> Run<E::Output, E::Error> {
    let (is_writer, mut attempts, mut stale_runs) = (keys.may_write(), 0, 0);
    loop {
        if !keys.channels.is_empty() {
            let channels = std::mem::take(&mut keys.channels);
            executor.count_subscribers(channels).await?;
        }
        attempts += 1;
        let may_write = is_writer && keys.declares_write();
        match executor.attempt(keys, may_write).await? {
            result if attempts >= ATTEMPTS_MAX => return Ok(result),
            Err(Stop::ScriptTime) if !keys.is_slow => keys.is_slow = true,
            Err(
                Stop::TooMuchData
                | Stop::ScriptMemory
                | Stop::TooLarge(_)
                | Stop::Draft(DraftError::ValuesTooLarge),
            ) if !keys.is_large => {
                (keys.is_large, keys.is_slow) = (keys.is_slow, true);
            }
            Err(Stop::Incomplete) => {}
            Err(Stop::NeedsWrite(key)) => keys.add_write(&key, Need::Value),
            Err(Stop::NeedsSubscribers(unknown)) => keys.channels = unknown,
            Err(Stop::NeedsListing(pattern)) => {
                executor.list_keys(pattern).await?;
                // Listing has used some of the time.
                keys.is_slow = true;
            }
            Err(Stop::Stale(_)) => {
                stale_runs += 1;
                for key_use in keys.keys.values_mut() {
                    key_use.writes |= stale_runs >= STALE_RUNS_MAX;
                }
            }
            result => return Ok(result),
        }
    }
}

/// Returns a program whose writes are undone unless `run` succeeds. [`take_run`] unpacks its output.
pub fn program<T: Send + 'static, E: Send + 'static>(
    keys: &KeySet,
    value_bytes_max: usize,
    run: impl Fn(&mut Draft) -> Run<T, E> + Send + Sync + 'static,
) -> Program {
    let function = move |draft: &mut Draft| {
        let run = run(draft);
        let is_ok = matches!(run, Ok(Ok(_)));
        let output = ProgramOutput::new(Mutex::new(Some(run)));
        if is_ok { Ok(output) } else { Err(output) }
    };
    with_function(keys, value_bytes_max, Box::new(function))
}

/// Returns a program that another node has delegated. Unless `run` returns its encoded output, it has no effect.
pub fn delegated(
    keys: &KeySet,
    value_bytes_max: usize,
    run: impl Fn(&mut Draft) -> Option<Bytes> + Send + Sync + 'static,
) -> Program {
    let function = move |draft: &mut Draft| {
        run(draft)
            .map(ProgramOutput::new)
            .ok_or_else(|| ProgramOutput::new(()))
    };
    with_function(keys, value_bytes_max, Box::new(function))
}

fn with_function(keys: &KeySet, value_bytes_max: usize, function: Function) -> Program {
    Program {
        keys: keys.keys.clone(),
        steps: keys.steps,
        bytes: keys.bytes,
        limits: ProgramLimits::SHARED,
        value_bytes_max,
        is_long: keys.is_slow,
        function,
        encode: None,
    }
}

/// Removes the result from the output of a [`program`] with these types.
pub fn take_run<T: 'static, E: 'static>(output: &ProgramOutput) -> Option<Run<T, E>> {
    output.get::<Mutex<Option<_>>>()?.lock().ok()?.take()
}

/// The runs of one attempt. The core evaluates a program again whenever it lacks a key or a key has changed.
#[derive(Debug)]
pub struct Runs {
    is_long: bool,
    value_bytes_max: usize,
    count: usize,
    clock: Clock,
}

impl Runs {
    /// Takes the arguments of its [`program`].
    pub fn new(keys: &KeySet, value_bytes_max: usize) -> Self {
        Self {
            is_long: keys.is_slow,
            value_bytes_max,
            count: 0,
            clock: Clock::default(),
        }
    }

    /// Returns the number of runs so far, if only a long function may have so many.
    pub fn count_if_many(&self) -> Option<usize> {
        (self.count > SHORT_RUNS_MAX).then_some(self.count)
    }

    /// Runs the function once more.
    ///
    /// # Errors
    /// The caller must then undo the draft's changes.
    pub fn run<'a, T>(
        &mut self,
        draft: &mut Draft,
        context: impl Fn() -> Context<'a>,
        function: impl Fn(&mut Db<'_>) -> T,
    ) -> Result<(T, Effects), Stop> {
        self.count += 1;
        if self.count > SHORT_RUNS_MAX && !self.is_long {
            Err(Stop::TooMuchData)
        } else if self.count > PLAIN_RUNS_MAX {
            self.clock
                .run(draft, self.value_bytes_max, context, function)
        } else {
            Db::run(draft, context(), function)
        }
    }
}
