//! Atomic read-modify-write of any keys of a `linearizable` bucket. The core queues, runs and commits the function; this
//! module authorizes it and applies the node's limits.
//!
//! A function first runs within limits so low that it can share a commit and a thread with others. If it exceeds them, it
//! has no effect, and runs again as a *long* one: alone, on a thread of its own, and until `deadline_max`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::io::program::{Draft, DraftError, Evaluation, Need, Program, ProgramOutput};
use torc_protocol::record::Record;
use torc_protocol::transaction::{InvalidTransaction, TxnOutcome};
use torc_protocol::version::Digest;
use torc_redis::{Blocked, Clock, Context, Db, Effects, Error, Limits, Stop};

use super::collections::NodeHost;
use super::compute::on_own_thread;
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
/// It may run this often to find its keys.
const SHORT_RUNS_MAX: usize = 32;
/// Later runs use a [`Clock`]. Most functions need fewer, and are spared its extra run.
const PLAIN_RUNS_MAX: usize = 8;
/// The limits of a long function. Its memory is also limited by `limits.bodies`.
const LONG_DATA_BYTES: usize = 256 << 20;
const LONG_SCRIPT_TIME: Duration = Duration::from_secs(5);
const LONG_SCRIPT_BYTES: usize = 64 << 20;
/// Maximum number of long functions with scripts on a node, and of those without.
const LONG_MAX: usize = 4;
/// An element shares its page with others, and a register must hold two versions of a page.
const ELEMENT_BYTES_MAX: usize = 8 << 20;
/// A reader holds its keys once their pages have changed under it this often.
const STALE_RUNS_MAX: usize = 2;
const ATTEMPTS_MAX: usize = 16;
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
    is_long: bool,
    full: Option<QuotaExceeded>,
    runs: AtomicUsize,
    clock: Mutex<Clock>,
    /// When its last run ended, if it is long and that run asked for more keys.
    incomplete_at: Mutex<Option<Instant>>,
    /// The memory of what its runs have read and put.
    share: Mutex<Option<Share>>,
}

/// The result of one run. Its caller takes it once.
type Run<T> = Result<Result<(T, Effects), Stop>, KeyError>;

impl Default for LongPrograms {
    fn default() -> Self {
        Self {
            turns: Turns::default(),
            scripts: Semaphore::new(LONG_MAX),
            others: Semaphore::new(LONG_MAX),
        }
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
        let earlier_runs = self.runs.fetch_add(1, Ordering::Relaxed);
        if earlier_runs >= SHORT_RUNS_MAX && !self.is_long {
            return Ok(Err(Stop::TooMuchData));
        }
        let context = || Context {
            host: &self.host,
            random: rand::random(),
            ..self.template
        };
        let result = if earlier_runs < PLAIN_RUNS_MAX {
            Db::run(draft, context(), &*self.function)
        } else {
            let value_bytes_max = self.host.keys.settings().limits.value_bytes;
            let mut clock = self.clock.lock();
            clock.run(draft, value_bytes_max, context, &*self.function)
        };
        if self.is_long {
            *self.incomplete_at.lock() = draft.is_incomplete().then(Instant::now);
        }
        let (output, effects) = match result {
            Ok((output, effects)) => (output?, effects),
            Err(stop) => return Ok(Err(stop)),
        };
        let has_grown = || effects.growth > 0 || draft.has_grown(NUMBER_BYTES_MAX);
        if let Some(full) = self.full.as_ref().filter(|_| has_grown()) {
            return Err(KeyError::QuotaExceeded(Box::new(full.clone())));
        }
        let bytes = draft.put_bytes() + effects.data_bytes;
        if bytes > SMALL {
            self.host.keys.widen(&mut self.share.lock(), bytes)?;
        }
        Ok(Ok((output, effects)))
    }

    /// Names the cause of a timeout if the replicas kept responding and the function kept asking for more keys.
    fn explain(&self, error: KeyError, is_late: bool) -> KeyError {
        let runs = self.runs.load(Ordering::Relaxed);
        let is_recent = |at: Instant| at.elapsed() < self.host.keys.settings().deadline;
        let was_searching =
            runs > SHORT_RUNS_MAX && self.incomplete_at.lock().is_some_and(is_recent);
        match error {
            KeyError::Failed {
                error:
                    ClientError::Quorum {
                        maybe_applied: false,
                        ..
                    }
                    | ClientError::Overloaded,
                ..
            } if is_late && was_searching => {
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
        Stop::Stale => Error::new(500, "ERR", "a page of the collection is lost or damaged").into(),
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
        keys.authorize(request.caller, bucket)?;
        bucket.require_transactions()?;
        if keys.is_extended {
            bucket.require_collections()?;
        }
        keys.adopt_script_keys(request.caller, bucket, &BTreeMap::new());
        let (began, function, access) = (Instant::now(), Arc::new(function), keys.access());
        let (mut is_long, mut stale_runs, mut counts) = (keys.is_slow, 0, None);
        let (mut channels, mut listings) = (std::mem::take(&mut keys.channels), HashMap::new());
        let seed = rand::random();
        for attempts in 1.. {
            if !channels.is_empty() {
                let counted = Box::pin(self.count_subscribers(
                    request.caller,
                    bucket.name(),
                    &channels,
                    true,
                ))
                .await?;
                counts = Some(Arc::new(
                    channels.drain(..).zip(counted).collect::<HashMap<_, _>>(),
                ));
            }
            let mut host = NodeHost::new(self, request.caller, bucket, counts.clone());
            host.listings.clone_from(&listings);
            let attempt = Arc::new(Attempt {
                function: Arc::clone(&function),
                host,
                template: Context {
                    protocol: keys.protocol,
                    database: keys.database,
                    seed,
                    may_write: keys.declares_write() && access == Access::Write,
                    ..self.context(is_long)
                },
                is_long,
                full: (access == Access::Write)
                    .then(|| self.exceeded_quota(bucket))
                    .flatten(),
                runs: AtomicUsize::new(0),
                clock: Mutex::default(),
                incomplete_at: Mutex::default(),
                share: Mutex::default(),
            });
            let limits = attempt.template.limits;
            let mut request = request;
            if is_long {
                request.timeout = request.timeout.max(self.settings().deadline_max);
            }
            let late = request.timeout / 2;
            let request = request.until(began + request.timeout);
            let run = self
                .submit_attempt(request, bucket, &mut keys, Arc::clone(&attempt))
                .await;
            match run.map_err(move |error| attempt.explain(error, began.elapsed() > late))? {
                Ok((output, effects)) => {
                    if !effects.published.is_empty() {
                        Box::pin(self.broadcast_messages(bucket.name(), effects.published)).await;
                    }
                    return Ok((output, effects.blocked));
                }
                Err(stop) if attempts >= ATTEMPTS_MAX => return Err(refusal(stop, limits)),
                Err(Stop::TooMuchData | Stop::ScriptTime | Stop::ScriptMemory) if !is_long => {
                    is_long = true;
                }
                Err(Stop::Incomplete) => {}
                Err(Stop::NeedsWrite(key)) => keys.add(&key, Access::Write, Need::Value),
                Err(Stop::NeedsSubscribers(unknown)) => channels = unknown,
                Err(Stop::NeedsListing(pattern)) => {
                    let listed = Box::pin(self.list_matching(request, bucket, &pattern)).await?;
                    listings.insert(pattern, listed.into());
                    // Listing has used some of the time.
                    is_long = true;
                }
                Err(Stop::Stale) => {
                    stale_runs += 1;
                    for key_use in keys.keys.values_mut() {
                        key_use.writes |= stale_runs >= STALE_RUNS_MAX;
                    }
                }
                Err(stop) => return Err(refusal(stop, limits)),
            }
        }
        Err(KeyError::Internal)
    }

    /// Lists the keys for a script, which must be able to read them all.
    async fn list_matching(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        pattern: &[u8],
    ) -> Result<Vec<Bytes>, KeyError> {
        let (glob, mut found) = (torc_redis::args::glob(pattern)?, Vec::new());
        let mut walk = self.walk(request, bucket, &glob.prefix())?;
        while let Some(mut keys) = walk.next().await.map_err(Error::from)? {
            let work = keys.iter().map(|key| key.len() * glob.steps()).sum();
            let filter = || keys.retain(|key| glob.matches(key));
            self.compute(work, self.settings().deadline, filter).await?;
            // Copies, because a key may share the buffer of its page.
            found.extend(keys.iter().map(|key| Bytes::copy_from_slice(key)));
            if found.len() > LISTED_KEYS_MAX {
                let message = format!(
                    "nothing was written: a script may list {LISTED_KEYS_MAX} keys; use SCAN outside it"
                );
                return Err(Error::new(413, "ERR", message).into());
            }
        }
        Ok(found)
    }

    async fn submit_attempt<T: Send + 'static, F>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &mut KeySet,
        attempt: Arc<Attempt<F>>,
    ) -> Run<T>
    where
        F: Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
    {
        let (long, deadline) = (&self.0.long_programs, Instant::now() + request.timeout);
        let admit = async {
            let script = keys.script.clone().map(Bytes::from);
            let threads = if script.is_some() {
                &long.scripts
            } else {
                &long.others
            };
            let name = script.or_else(|| keys.keys.keys().next().cloned());
            (
                long.turns.take(name.unwrap_or_default()).await,
                threads.acquire().await,
            )
        };
        let _admitted = if attempt.is_long {
            let admitted = Box::pin(timeout(request.timeout / 2, admit)).await;
            Some(admitted.map_err(|_| self.busy("computations"))?)
        } else {
            drop(admit);
            None
        };
        let value_bytes_max = self.settings().limits.value_bytes;
        if keys.keys.is_empty() {
            // The core needs a key, so a script without any runs here until it names one.
            let mut draft = Draft::empty(self.now_ms(), value_bytes_max);
            let mut run = || attempt.run(&mut draft);
            let result = if attempt.is_long {
                on_own_thread(run)
            } else {
                run()
            };
            if !draft.is_incomplete() {
                return result;
            }
            keys.adopt_script_keys(request.caller, bucket, &draft.take_missing().keys);
            return Ok(Err(Stop::Incomplete));
        }
        let mut uses = keys.keys.clone();
        for key_use in uses.values_mut().filter(|_| attempt.full.is_some()) {
            key_use.need = key_use.need.max(Need::Metadata);
        }
        let values = uses.values().filter(|it| it.need == Need::Value).count();
        let _read = self.reserve_for_values(values.saturating_sub(1))?;
        let program = Program {
            keys: uses,
            steps: keys.steps,
            bytes: keys.bytes,
            value_bytes_max,
            is_long: attempt.is_long,
            function: Box::new(move |draft: &mut Draft| {
                let run = attempt.run(draft);
                let is_ok = matches!(run, Ok(Ok(_)));
                let output = ProgramOutput::new(Mutex::new(Some(run)));
                if is_ok { Ok(output) } else { Err(output) }
            }),
        };
        let (op, access) = (ClientOp::Execute(Arc::new(program)), keys.access());
        match self
            .run_atomic(request.until(deadline), bucket.id(), op)
            .await?
        {
            ClientReply::Executed(output) => {
                let run = output.get::<Mutex<Option<Run<T>>>>();
                run.and_then(|run| run.lock().take())
                    .ok_or(KeyError::Internal)?
            }
            ClientReply::Transacted(TxnOutcome::Failed { failure, replayed }) => {
                Err(KeyError::TransactionFailed { failure, replayed })
            }
            ClientReply::Failed(ClientError::InvalidTransaction(error)) => {
                Err(KeyError::InvalidTransaction(error))
            }
            ClientReply::Failed(error @ ClientError::Contended { .. }) => {
                self.runtime().metrics().on_shed_count("contended", 1);
                Err(self.error(error, access))
            }
            other => Err(self.failure(&other, access)),
        }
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
