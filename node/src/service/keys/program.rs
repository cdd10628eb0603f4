//! Atomic read-modify-write of any keys of a `linearizable` bucket. The core queues, runs and commits the function; this
//! module authorizes it and applies the node's limits.
//!
//! A function first runs within limits so low that it can share a commit and a thread with others. If it exceeds them, it
//! has no effect, and runs again as a *long* one: alone, on a thread of its own, and until `deadline_max`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::io::program::{Draft, DraftError, Evaluation, Need};
use torc_protocol::record::Record;
use torc_protocol::transaction::{InvalidTransaction, TxnOutcome};
use torc_protocol::version::Digest;
use torc_redis::program::{self, Executor, Runs};
use torc_redis::{Blocked, Context, Db, Effects, Error, Limits, Stop};

use super::collections::NodeHost;
use super::compute::on_own_thread;
use super::error::DamagedKey;
use super::quota::NUMBER_BYTES_MAX;
use super::turns::Turns;
use super::{Access, KeyError, KeySet, Keys, OpenBucket, QuotaExceeded, Request};
use crate::config::{format_duration, format_size};
use crate::memory_budget::{SMALL, Share};
use crate::runtime::shard_task::Evaluator;
use crate::service::auth::Caller;

/// The limits of a function that is not long.
const SHORT_DATA_BYTES: usize = 4 << 20;
const SHORT_SCRIPT_TIME: Duration = Duration::from_millis(10);
const SHORT_SCRIPT_BYTES: usize = 4 << 20;
/// The limits of a long function. Its memory is also limited by `limits.bodies`.
const LONG_DATA_BYTES: usize = 256 << 20;
const LONG_SCRIPT_TIME: Duration = Duration::from_secs(5);
const LONG_SCRIPT_BYTES: usize = 64 << 20;
/// Maximum number of long functions with scripts on a node, and of those without.
const LONG_MAX: usize = 4;
/// An element shares its page with others, and a register must hold two versions of a page.
const ELEMENT_BYTES_MAX: usize = 8 << 20;
/// As many as a transaction may use.
const LISTED_KEYS_MAX: usize = 10_000;

/// The state of a key at an earlier time, from [`Keys::observe`].
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) key: Bytes,
    /// The digest of its value or tombstone.
    digest: Option<Digest>,
    is_live: bool,
}

/// Admits long functions. Those with the same script or first key take turns, so that they leave room for others.
#[derive(Debug)]
pub(super) struct LongPrograms {
    turns: Turns<Bytes>,
    scripts: Semaphore,
    others: Semaphore,
}

/// One submission of a function.
struct Attempt<F> {
    function: Arc<F>,
    host: NodeHost,
    template: Context<'static>,
    full: Option<QuotaExceeded>,
    /// The refusal of new data, if the disks of a key's replicas are full.
    full_disks: Option<ClientError>,
    runs: Mutex<Runs>,
    /// The number of its runs and the end of the last, if there were many and that one asked for more keys.
    search: Mutex<Option<(usize, Instant)>>,
    /// The memory of what its runs have read and put.
    share: Mutex<Option<Share>>,
}

/// One request's function, across its attempts.
struct Execution<'a, F> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    host: NodeHost,
    function: Arc<F>,
    is_writer: bool,
    began: Instant,
    seed: u64,
}

type Run<T> = program::Run<(T, Effects), KeyError>;

impl Default for LongPrograms {
    fn default() -> Self {
        Self {
            turns: Turns::default(),
            scripts: Semaphore::new(LONG_MAX),
            others: Semaphore::new(LONG_MAX),
        }
    }
}

impl LongPrograms {
    /// Waits until a function may run. It may until the result is dropped.
    async fn admit(&self, keys: &KeySet) -> impl Sized + use<'_> {
        let (threads, name) = match &keys.script {
            Some(script) => (&self.scripts, Some(script.clone().into())),
            None => (&self.others, keys.keys.keys().next().cloned()),
        };
        let turn = self.turns.take(name.unwrap_or_default()).await;
        (turn, threads.acquire().await)
    }
}

impl Observed {
    /// Returns whether the key has been written since. The draft must have its metadata.
    pub(crate) fn has_changed(&self, draft: &Draft) -> bool {
        draft.has_changed(&self.key, self.digest, self.is_live)
    }
}

impl<F> Attempt<F> {
    fn run<T>(&self, draft: &mut Draft) -> Run<T>
    where
        F: Fn(&mut Db<'_>) -> Result<T, KeyError>,
    {
        let context = || Context {
            host: &self.host,
            random: rand::random(),
            ..self.template
        };
        let mut runs = self.runs.lock();
        let result = runs.run(draft, context, &*self.function);
        let many = runs.count_if_many().filter(|_| draft.is_incomplete());
        *self.search.lock() = many.map(|count| (count, Instant::now()));
        let (output, effects) = match result {
            Ok((output, effects)) => (output?, effects),
            Err(stop) => return Ok(Err(stop)),
        };
        let has_grown = || effects.growth > 0 || draft.has_grown(NUMBER_BYTES_MAX);
        if let Some(full) = self.full.as_ref().filter(|_| has_grown()) {
            return Err(KeyError::QuotaExceeded(Box::new(full.clone())));
        }
        if let Some(error) = self.full_disks.filter(|_| draft.adds_data()) {
            return Err(self.host.keys.error(error, Access::Write));
        }
        let bytes = draft.put_bytes() + effects.data_bytes;
        if bytes > SMALL {
            self.host.keys.widen(&mut self.share.lock(), bytes)?;
        }
        Ok(Ok((output, effects)))
    }

    /// Names the cause of a timeout if the replicas kept responding and the function kept asking for more keys.
    fn explain(&self, error: KeyError, is_late: bool) -> KeyError {
        let recent = self.host.keys.settings().deadline;
        let Some((runs, _)) = self.search.lock().filter(|(_, at)| at.elapsed() < recent) else {
            return error;
        };
        match error {
            KeyError::Failed {
                error:
                    ClientError::Quorum {
                        maybe_applied: false,
                        ..
                    }
                    | ClientError::Overloaded,
                ..
            } if is_late => {
                let reason = format!(
                    "the deadline passed after {runs} rounds of reading undeclared keys; declare a script's keys, or read fewer"
                );
                Error::try_again(503, reason).into()
            }
            _ => error,
        }
    }
}

/// Returns the error for a run that cannot be repeated with other limits.
fn refusal(stop: Stop, limits: Limits) -> KeyError {
    let size = |bytes: usize| format_size((bytes >> 20 << 20) as u64);
    let exceeded =
        |what: String| Error::new(413, "ERR", format!("nothing was written: {what}")).into();
    match stop {
        Stop::Draft(DraftError::ValueTooLarge(limit)) => KeyError::ValueTooLarge(limit),
        Stop::Draft(DraftError::ValuesTooLarge) => {
            KeyError::InvalidTransaction(InvalidTransaction::ValuesTooLarge)
        }
        Stop::TooMuchData => exceeded(format!(
            "a command, transaction or script may handle {} of data; use scans or smaller ranges",
            size(limits.data_bytes)
        )),
        Stop::ScriptTime => exceeded(format!(
            "the script was stopped after {}",
            format_duration(limits.script_time)
        )),
        Stop::ScriptMemory => exceeded(format!(
            "the script was stopped, because it needs more than {} of memory",
            size(limits.script_bytes)
        )),
        Stop::Stale(key) => KeyError::Damaged(DamagedKey(key)),
        Stop::Refused(error) => error.into(),
        Stop::NeedsListing(_) => {
            exceeded("the script lists keys with too many patterns".to_owned())
        }
        Stop::NeedsWrite(_) | Stop::NeedsSubscribers(_) | Stop::Incomplete => KeyError::Busy,
    }
}

impl Keys {
    /// Reads the state of some keys, for a later test whether they have changed.
    pub(crate) async fn observe(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Observed>, KeyError> {
        bucket.require_transactions()?;
        let mut observed = Vec::new();
        let read = self.get_each(request, bucket, keys, |key, found| {
            observed.push(Observed {
                key,
                digest: found.record.as_ref().map(Record::digest),
                is_live: found.live().is_some(),
            });
            Ok(())
        });
        let check = |caller: &Caller| Ok(caller.authenticate().map(drop)?);
        request.caller.while_authorized(self, check, read).await?;
        Ok(observed)
    }

    /// Returns the maximum length of an element of a collection, or of a message, in bytes.
    pub(crate) fn element_bytes_max(&self) -> usize {
        self.settings().limits.value_bytes.min(ELEMENT_BYTES_MAX)
    }

    /// Returns the context of a run without its host and its random bits.
    pub(super) fn context(&self, is_long: bool) -> Context<'static> {
        let (settings, memory) = (self.settings(), self.memory().capacity());
        let mut limits = Limits {
            element_bytes: self.element_bytes_max(),
            data_bytes: SHORT_DATA_BYTES,
            script_time: SHORT_SCRIPT_TIME,
            script_bytes: SHORT_SCRIPT_BYTES,
        };
        if is_long {
            limits.data_bytes = LONG_DATA_BYTES.min(memory / 2).max(SHORT_DATA_BYTES);
            limits.script_time = LONG_SCRIPT_TIME.min(settings.deadline_max / 2);
            limits.script_bytes = LONG_SCRIPT_BYTES.min(memory / 4).max(SHORT_SCRIPT_BYTES);
        }
        Context {
            limits,
            sizes: torc_redis::PageSizes::new(settings.collection_page_bytes),
            ..Context::DETACHED
        }
    }

    /// Runs `function` on `keys` atomically, publishes its messages, and returns its result. It may run several times.
    ///
    /// # Errors
    /// An error of `function` writes nothing. Only [`KeyError::Failed`] and [`KeyError::Internal`] can leave the outcome
    /// unknown.
    pub(crate) async fn execute<T: Send + 'static>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        mut keys: KeySet,
        function: impl Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
    ) -> Result<(T, Option<Blocked>), KeyError> {
        bucket.authorize_all(request.caller, &keys)?;
        bucket.require_transactions()?;
        if keys.is_extended {
            bucket.require_collections()?;
        }
        let mut execution = Execution {
            keys: self,
            request,
            bucket,
            host: NodeHost::new(self, request.caller, bucket),
            function: Arc::new(function),
            is_writer: keys.may_write(),
            began: Instant::now(),
            seed: rand::random(),
        };
        keys.adopt_script_keys(&execution.host, &BTreeMap::new());
        let result = program::execute(&mut execution, &mut keys).await?;
        if let Err(Stop::Stale(key)) = &result {
            self.0.damage.suspect(bucket.id(), key);
        }
        let (output, effects) =
            result.map_err(|stop| refusal(stop, self.context(keys.is_slow).limits))?;
        if !effects.published.is_empty() {
            Box::pin(self.channels().publish(bucket.name(), effects.published)).await;
        }
        Ok((output, effects.blocked))
    }

    /// Returns the function with which shards run programs that may take long.
    pub(crate) fn evaluator(&self) -> Evaluator {
        let keys = self.clone();
        Arc::new(move |mut evaluation: Box<Evaluation>| {
            let keys = keys.with_tenant(keys.runtime().tenant_of(Some(evaluation.bucket)));
            Box::pin(async move {
                let (work, timeout) = (evaluation.work(), keys.settings().deadline);
                if evaluation.is_long() {
                    on_own_thread(|| evaluation.run());
                } else {
                    // Without a free thread it has no outputs, which fails its programs as overloaded.
                    let _ = keys.compute(work, timeout, || evaluation.run()).await;
                }
                evaluation
            })
        })
    }
}

impl<T: Send + 'static, F> Executor for Execution<'_, F>
where
    F: Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
{
    type Output = (T, Effects);
    type Error = KeyError;

    async fn attempt(&mut self, keys: &mut KeySet, may_write: bool) -> Run<T> {
        let (node, settings) = (self.keys, self.keys.settings());
        if keys.is_slow {
            self.request.timeout = self.request.timeout.max(settings.deadline_max);
        }
        let full = self.is_writer.then(|| node.exceeded_quota(self.bucket));
        let attempt = Arc::new(Attempt {
            function: Arc::clone(&self.function),
            host: self.host.clone(),
            template: Context {
                protocol: keys.protocol,
                database: keys.database,
                seed: self.seed,
                may_write,
                ..node.context(keys.is_slow)
            },
            full: full.flatten(),
            full_disks: keys
                .keys
                .iter()
                .filter(|(_, it)| it.writes)
                .find_map(|(key, _)| node.full_disks(self.bucket, key)),
            runs: Runs::new(keys, settings.limits.value_bytes).into(),
            search: Mutex::default(),
            share: Mutex::default(),
        });
        let run = self.submit(keys, Arc::clone(&attempt)).await;
        run.map_err(|error| attempt.explain(error, self.began.elapsed() > self.request.timeout / 2))
    }

    async fn count_subscribers(&mut self, channels: Vec<Bytes>) -> Result<(), KeyError> {
        let (all, caller) = (self.keys.channels(), self.request.caller);
        let counts =
            Box::pin(all.count_subscribers(caller, self.bucket.name(), &channels, true)).await?;
        self.host.counts = Some(Arc::new(channels.into_iter().zip(counts).collect()));
        Ok(())
    }

    /// A script must be able to read all the keys that it lists.
    async fn list_keys(&mut self, pattern: Bytes) -> Result<(), KeyError> {
        let (node, request) = (self.keys, self.remaining());
        let (glob, mut found) = (torc_redis::args::glob(&pattern)?, Vec::new());
        let mut walk = node.walk(request, self.bucket, &glob.prefix())?;
        while let Some(mut keys) = Box::pin(walk.next()).await.map_err(Error::from)? {
            let work = keys.iter().map(|key| key.len() * glob.steps()).sum();
            let filter = || keys.retain(|key| glob.matches(key));
            node.compute(work, node.settings().deadline, filter).await?;
            // Copies, because a key may share the buffer of its page.
            found.extend(keys.iter().map(|key| Bytes::copy_from_slice(key)));
            if found.len() > LISTED_KEYS_MAX {
                let message = format!(
                    "nothing was written: a script may list {LISTED_KEYS_MAX} keys; use SCAN outside it"
                );
                return Err(Error::new(413, "ERR", message).into());
            }
        }
        self.host.listings.insert(pattern, found.into());
        Ok(())
    }
}

impl<'a, F> Execution<'a, F> {
    fn remaining(&self) -> Request<'a> {
        self.request.until(self.began + self.request.timeout)
    }

    async fn submit<T: Send + 'static>(&self, keys: &mut KeySet, attempt: Arc<Attempt<F>>) -> Run<T>
    where
        F: Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
    {
        let node = self.keys;
        let _admitted = if keys.is_slow {
            let admit = node.0.long_programs.admit(keys);
            let admitted = Box::pin(timeout(self.remaining().timeout / 2, admit)).await;
            Some(admitted.map_err(|_| node.busy("computations"))?)
        } else {
            None
        };
        let value_bytes_max = node.settings().limits.value_bytes;
        if keys.keys.is_empty() {
            // The core needs a key, so a script without any runs here until it names one.
            let mut draft = Draft::empty(node.now_ms(), value_bytes_max);
            let mut run = || attempt.run(&mut draft);
            let result = if keys.is_slow {
                on_own_thread(run)
            } else {
                run()
            };
            if !draft.is_incomplete() {
                return result;
            }
            keys.adopt_script_keys(&self.host, &draft.take_missing().keys);
            return Ok(Err(Stop::Incomplete));
        }

        let is_full = attempt.full.is_some();
        let mut program = program::program(keys, value_bytes_max, move |it| attempt.run(it));
        for key_use in program.keys.values_mut().filter(|_| is_full) {
            key_use.need = key_use.need.max(Need::Metadata);
        }
        let values = program
            .keys
            .values()
            .filter(|it| it.need == Need::Value)
            .count();
        let _read = node.reserve_for_values(values.saturating_sub(1))?;
        let (op, access) = (
            ClientOp::Execute(program.into()),
            Access::of(keys.may_write()),
        );
        match node
            .run_atomic(self.remaining(), self.bucket.id(), op)
            .await?
        {
            ClientReply::Executed(output) => {
                program::take_run(&output).ok_or(KeyError::Internal)?
            }
            ClientReply::Transacted(TxnOutcome::Failed { failure, replayed }) => {
                Err(KeyError::TransactionFailed { failure, replayed })
            }
            ClientReply::Failed(ClientError::InvalidTransaction(error)) => {
                Err(KeyError::InvalidTransaction(error))
            }
            ClientReply::Failed(error @ ClientError::Contended { .. }) => {
                node.runtime().metrics().on_shed_count("contended", 1);
                Err(node.error(error, access))
            }
            other => Err(node.failure(&other, access)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn crowd_of_one_long_script_leaves_room_for_another() {
        let [endless, other] = ["endless", "other"].map(|name| {
            let mut keys = KeySet::default();
            keys.script = Some(name.to_owned());
            keys
        });
        let programs = LongPrograms::default();
        let admit = |keys| programs.admit(keys).now_or_never();
        let running: Vec<_> = (0..LONG_MAX).filter_map(|_| admit(&endless)).collect();
        assert_eq!(running.len(), 1);
        assert!(admit(&other).is_some());
    }
}
