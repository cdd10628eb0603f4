//! Atomic read-modify-write of any keys of a `linearizable` bucket. The core queues, runs and commits the function; this
//! module authorizes it and applies the node's limits.
//!
//! A function first runs within limits so low that it can share a commit and a thread with others. If it exceeds them, it
//! has no effect, and runs again as a *long* one: alone, on a thread of its own, and until `deadline_max`. If that needs too
//! much memory, it runs a third time as a *large* one, of which a node has one at a time.

mod admission;
mod delegation;
mod limits;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::io::program::{Draft, Evaluation, Need};
use torc_protocol::record::Record;
use torc_protocol::transaction::{InvalidTransaction, TxnOutcome};
use torc_protocol::version::Digest;
use torc_redis::program::{self, Executor, Runs};
use torc_redis::{Blocked, Context, Db, Effects, Error, Op, Stop};

pub(super) use self::admission::LongPrograms;
use self::admission::Permit;
use self::delegation::Commands;
pub use self::limits::Allowance;
use self::limits::exceeded;
use super::collections::NodeHost;
use super::compute::on_own_thread;
use super::quota::NUMBER_BYTES_MAX;
use super::{Access, KeyError, KeySet, Keys, OpenBucket, QuotaExceeded, Request};
use crate::memory_budget::{SMALL, Share};
use crate::runtime::shard_task::Evaluator;
use crate::runtime::tenants::budget_max;
use crate::service::auth::Caller;

/// The state of a key at an earlier time, from [`Keys::observe`].
#[derive(Debug)]
pub struct Observed {
    pub key: Bytes,
    /// The digest of its value or tombstone.
    digest: Option<Digest>,
    is_live: bool,
}

/// One submission of a function.
struct Attempt<F> {
    function: Arc<F>,
    host: NodeHost,
    template: Context<'static>,
    /// The time that the scripts of a long function have taken, in all runs of all attempts.
    script_time: Option<Arc<Mutex<Duration>>>,
    full: Option<QuotaExceeded>,
    /// The refusal of new data, if the disks of a key's replicas are full.
    full_disks: Option<ClientError>,
    is_trial: bool,
    runs: Mutex<Runs>,
    /// The number of its runs and the end of the last, if there were many and that one asked for more keys.
    search: Mutex<Option<(usize, Instant)>>,
    /// The memory of what its runs have read and put.
    share: Mutex<Option<Share>>,
}

/// One request's function, across its attempts.
struct Execution<'a, T, F> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    host: NodeHost,
    function: Arc<F>,
    commands: Option<Commands<T>>,
    /// It fails once its writes have passed the checks for space.
    is_trial: bool,
    is_writer: bool,
    began: Instant,
    seed: u64,
    script_time: Option<Arc<Mutex<Duration>>>,
    /// Kept between attempts, so that others with the same work do not all fail before one runs with higher limits.
    long_permit: Option<Permit<'a>>,
    large_permit: Option<Permit<'a>>,
    /// The memory of the keys that it has listed.
    listings: Vec<Share>,
}

type Run<T> = program::Run<(T, Effects), KeyError>;

impl Observed {
    /// Returns whether the key has been written since. The draft must have its metadata.
    pub fn has_changed(&self, draft: &Draft) -> bool {
        draft.has_changed(&self.key, self.digest, self.is_live)
    }
}

impl<F> Attempt<F> {
    fn run<T>(&self, draft: &mut Draft) -> Run<T>
    where
        F: Fn(&mut Db<'_>) -> Result<T, KeyError>,
    {
        let context = || {
            let mut context = Context {
                host: &self.host,
                random: rand::random(),
                ..self.template
            };
            context.limits.script_time = self.script_time_left();
            context
        };
        let function = |db: &mut Db<'_>| {
            let output = (self.function)(db);
            if let Some(total) = &self.script_time {
                *total.lock() += db.script_time();
            }
            output
        };
        if self.script_time_left().is_zero() {
            return Ok(Err(Stop::ScriptTime));
        }
        let mut runs = self.runs.lock();
        let result = runs.run(draft, context, function);
        if matches!(result, Err(Stop::ScriptTime)) {
            return Ok(Err(Stop::ScriptTime));
        }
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
        if self.is_trial {
            return Err(KeyError::Command(Error::fixed("ERR only a trial").into()));
        }
        // A large function has memory of its own. Its reservation only makes it wait while the node is short of memory.
        let reserved_max = budget_max(self.host.keys.settings()) / 4;
        let bytes = (draft.put_bytes() + effects.data_bytes).min(reserved_max);
        if bytes > SMALL {
            self.host.keys.widen(&mut self.share.lock(), bytes)?;
        }
        Ok(Ok((output, effects)))
    }

    fn script_time_left(&self) -> Duration {
        let spent = self.script_time.as_ref().map(|total| *total.lock());
        self.template
            .limits
            .script_time
            .saturating_sub(spent.unwrap_or_default())
    }

    /// Names the cause of a timeout if the replicas kept responding and the function kept asking for more keys.
    fn explain<T>(&self, run: Run<T>, is_late: bool) -> Run<T> {
        let recent = self.host.keys.settings().deadline;
        let Some((runs, _)) = self.search.lock().filter(|(_, at)| at.elapsed() < recent) else {
            return run;
        };
        match run {
            Ok(Err(Stop::ScriptTime)) => {}
            Err(KeyError::Failed {
                error:
                    ClientError::Quorum {
                        maybe_applied: false,
                        ..
                    }
                    | ClientError::Overloaded,
                ..
            }) if is_late => {}
            _ => return run,
        }
        Ok(Err(Stop::Refused(exceeded(format!(
            "the deadline passed after {runs} rounds of reading undeclared keys; declare a script's keys, or read fewer"
        )))))
    }
}

impl Keys {
    /// Reads the state of some keys, for a later test whether they have changed.
    pub async fn observe(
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
    pub fn element_bytes_max(&self) -> usize {
        Allowance::short(self.settings()).run.element_bytes
    }

    /// Returns the context of a run outside [`Self::execute`], without its host and its random bits.
    pub fn context(&self, is_long: bool) -> Context<'static> {
        let settings = self.settings();
        let mut limits = Allowance::short(settings).run;
        if is_long {
            limits.data_bytes = self.memory().capacity() / 2;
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
    pub async fn execute<T: Send + 'static>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: KeySet,
        function: impl Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
    ) -> Result<(T, Option<Blocked>), KeyError> {
        self.execute_function(request, bucket, keys, function, None, false)
            .await
    }

    /// Fails if a quota or full disks would refuse this command. It writes nothing, and runs only if space is short.
    pub async fn check_space(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: KeySet,
        op: Arc<Op>,
    ) -> Result<(), KeyError> {
        if self.exceeded_quota(bucket).is_none() && !self.runtime().is_any_disk_full() {
            return Ok(());
        }
        let apply = move |db: &mut Db<'_>| Ok(op.apply(db));
        let trial = self.execute_function(request, bucket, keys, apply, None, true);
        match Box::pin(trial).await {
            Err(
                error @ (KeyError::QuotaExceeded(_)
                | KeyError::Failed {
                    error: ClientError::DiskFull { .. },
                    ..
                }),
            ) => Err(error),
            _ => Ok(()),
        }
    }

    async fn execute_function<T: Send + 'static>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        mut keys: KeySet,
        function: impl Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
        commands: Option<Commands<T>>,
        is_trial: bool,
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
            commands,
            is_trial,
            is_writer: keys.may_write(),
            began: Instant::now(),
            seed: crate::random::value(),
            script_time: None,
            long_permit: None,
            large_permit: None,
            listings: Vec::new(),
        };
        keys.adopt_script_keys(&execution.host, &BTreeMap::new());
        let result = program::execute(&mut execution, &mut keys).await;
        drop(execution);
        if let Ok(Err(Stop::Stale(key))) = &result {
            self.inner.damage.suspect(bucket.id(), key);
        }
        let (output, effects) = result
            .and_then(|run| run.map_err(|stop| self.allowance(&keys).refusal(stop)))
            .inspect_err(|error| {
                let charged = request.caller.charged_bucket(bucket.name());
                self.record_stopped_script(charged, &keys, error);
            })?;
        if let Some(redis) = self.redis().filter(|_| !effects.published.is_empty()) {
            redis.publish(bucket.name(), effects.published).await;
        }
        Ok((output, effects.blocked))
    }

    fn allowance(&self, keys: &KeySet) -> Allowance {
        Allowance::of(keys, self.settings(), self.memory().capacity())
    }

    fn record_stopped_script(&self, bucket: &str, keys: &KeySet, error: &KeyError) {
        let reason = match error {
            KeyError::Command(error) if error.is_over_limit => {
                error.message().trim_start_matches("nothing was written: ")
            }
            KeyError::ValueTooLarge(_) => "a value exceeds `limits.value_bytes`",
            _ => return,
        };
        if let Some(sha) = &keys.script {
            let scripts = &self.runtime().tenants().stopped_scripts;
            scripts.record(bucket, sha, reason, Instant::now());
        }
    }

    /// Returns the function with which shards run programs that may take long.
    pub(crate) fn evaluator(&self) -> Evaluator {
        let keys = self.clone();
        Arc::new(move |mut evaluation: Box<Evaluation>| {
            let keys = keys.with_tenant(keys.runtime().tenant_of(Some(evaluation.bucket)));
            Box::pin(async move {
                let timeout = keys.settings().deadline;
                if evaluation.is_long() {
                    on_own_thread(|| evaluation.run());
                } else {
                    let run = || keys.runtime().tenants().program_costs.run(&mut evaluation);
                    // Without a free thread it has no outputs, which fails its programs as overloaded.
                    let _ = keys.compute(usize::MAX, timeout, run).await;
                }
                evaluation
            })
        })
    }
}

impl<T: Send + 'static, F> Executor for Execution<'_, T, F>
where
    F: Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
{
    type Output = (T, Effects);
    type Error = KeyError;

    async fn attempt(&mut self, keys: &mut KeySet, may_write: bool) -> Run<T> {
        let (node, settings) = (self.keys, self.keys.settings());
        if keys.is_slow {
            self.request.timeout = self.request.timeout.max(settings.deadline_max);
            self.script_time.get_or_insert_default();
            let admitted = Box::pin(timeout(self.remaining().timeout / 2, self.admit(keys))).await;
            admitted.map_err(|_| node.busy("computations"))?;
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
                limits: node.allowance(keys).run,
                ..node.context(false)
            },
            script_time: self.script_time.clone(),
            full: full.flatten(),
            full_disks: keys
                .keys
                .iter()
                .filter(|(_, it)| it.writes)
                .find_map(|(key, _)| node.full_disks(self.bucket, key)),
            is_trial: self.is_trial,
            runs: Runs::new(keys, settings.limits.value_bytes).into(),
            search: Mutex::default(),
            share: Mutex::default(),
        });
        let run = self.submit(keys, Arc::clone(&attempt)).await;
        attempt.explain(run, self.began.elapsed() > self.request.timeout / 2)
    }

    async fn count_subscribers(&mut self, channels: Vec<Bytes>) -> Result<(), KeyError> {
        let (caller, bucket) = (self.request.caller, self.bucket.name());
        let counts = match self.keys.redis() {
            Some(redis) => redis.count_subscribers(caller, bucket, &channels).await?,
            None => vec![0; channels.len()],
        };
        self.host.counts = Some(Arc::new(channels.into_iter().zip(counts).collect()));
        Ok(())
    }

    /// A script must be able to read all the keys that it lists.
    async fn list_keys(&mut self, pattern: Bytes) -> Result<(), KeyError> {
        let (node, request) = (self.keys, self.remaining());
        let (glob, mut found) = (torc_redis::args::glob(&pattern)?, Vec::new());
        let (limits, mut bytes, mut share) = (Allowance::large(node.settings()).program, 0, None);
        let mut walk = node.walk(request, self.bucket, &glob.prefix())?;
        while let Some(mut keys) = Box::pin(walk.next()).await.map_err(Error::from)? {
            let work = keys.iter().map(|key| key.len() * glob.steps()).sum();
            let filter = || keys.retain(|key| glob.matches(key));
            node.compute(work, node.settings().deadline, filter).await?;
            // Copies, because a key may share the buffer of its page.
            found.extend(keys.iter().map(|key| Bytes::copy_from_slice(key)));
            bytes += keys.iter().map(Bytes::len).sum::<usize>();
            if found.len() > limits.keys || bytes > limits.key_bytes {
                let (count, bytes) = (limits.keys, limits.key_bytes);
                let limit = format!(
                    "a script may list {count} keys of {bytes} bytes in total; use SCAN outside it"
                );
                return Err(exceeded(limit).into());
            }
            node.widen(&mut share, bytes + size_of_val(&found[..]))?;
        }
        self.listings.extend(share);
        self.host.listings.insert(pattern, found.into());
        Ok(())
    }
}

impl<'a, T: Send + 'static, F> Execution<'a, T, F> {
    fn remaining(&self) -> Request<'a> {
        self.request.until(self.began + self.request.timeout)
    }

    async fn admit(&mut self, keys: &KeySet) {
        let charged = self.request.caller.charged_bucket(self.bucket.name());
        let bucket = self
            .keys
            .bucket(charged)
            .map_or(self.bucket.id(), |it| it.id());
        let programs = &self.keys.inner.long_programs;
        if self.long_permit.is_none() {
            self.long_permit = Some(programs.admit(bucket, keys).await);
        }
        if keys.is_large && self.large_permit.is_none() {
            self.large_permit = Some(programs.admit_large(bucket).await);
        }
    }

    async fn submit(&self, keys: &mut KeySet, attempt: Arc<Attempt<F>>) -> Run<T>
    where
        F: Fn(&mut Db<'_>) -> Result<T, KeyError> + Send + Sync + 'static,
    {
        let node = self.keys;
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
        let encode = self
            .commands
            .as_ref()
            .map(|it| it.encoder(&attempt, keys, self.request.caller));
        let mut program = program::program(keys, value_bytes_max, move |it| attempt.run(it));
        (program.limits, program.encode) = (node.allowance(keys).program, encode);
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
                let from_home = || {
                    let (result, blocked) = self.commands.as_ref()?.decode(&output)?;
                    Some(Ok(Ok((
                        result,
                        Effects {
                            blocked,
                            ..Effects::default()
                        },
                    ))))
                };
                program::take_run(&output)
                    .or_else(from_home)
                    .ok_or(KeyError::Internal)?
            }
            // It has read too much. Only a script gets a higher limit for that.
            ClientReply::Transacted(TxnOutcome::Failed { .. }) if keys.script.is_some() => {
                Ok(Err(Stop::TooLarge(InvalidTransaction::ValuesTooLarge)))
            }
            ClientReply::Transacted(TxnOutcome::Failed { failure, replayed }) => {
                Err(KeyError::TransactionFailed { failure, replayed })
            }
            ClientReply::Failed(ClientError::InvalidTransaction(error)) => {
                Ok(Err(Stop::TooLarge(error)))
            }
            ClientReply::Failed(error @ ClientError::Contended { .. }) => {
                node.runtime().metrics().on_shed_count("contended", 1);
                Err(node.error(error, access))
            }
            other => Err(node.failure(&other, access)),
        }
    }
}
