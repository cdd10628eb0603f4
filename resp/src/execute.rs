//! Runs key commands outside `MULTI`. A command that is one operation of [`torc_shell::service::Keys`] runs as that;
//! the others run as programs.

use bytes::Bytes;
use torc_protocol::register::{Addition, Expiry, Outcome, Tags};
use torc_redis::{Blocked, Error, ExpireIf, Guard, Op, Query, Reply, Returns, Set};
use torc_ring::Feature;
use torc_shell::service::keys::{
    Access, Change, ITEM_WORK, KeyError, KeySet, Need, OpenBucket, ReadFrom, Request, WriteOptions,
    Written, check_key,
};

use super::commands::{Command, Kind};
use super::session::Session;

/// Consecutive reads of single keys in a pipeline, which run concurrently.
#[derive(Debug, Default)]
pub(super) struct Reads {
    keys: Vec<Bytes>,
    queries: Vec<(&'static Command, Query)>,
}

impl Reads {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Adds a command, and returns true, if it is a valid read of one key. `args` starts with its name.
    pub(super) fn push(&mut self, args: &[Bytes]) -> bool {
        let Some(command) = Command::find(&args[0]) else {
            return false;
        };
        // No read of one key has more arguments, and a long list is slow to parse.
        let (Kind::Key(Access::Read, data), ..=4) = (command.kind, args.len()) else {
            return false;
        };
        let args = &args[1..];
        match command.check_arity(args).and_then(|()| data.parse(args)) {
            Ok(Op::Read(key, query)) if check_key(&key).is_ok() => {
                self.keys.push(key);
                self.queries.push((command, query));
                true
            }
            _ => false,
        }
    }
}

impl Session {
    /// Runs and removes the first reads, as many as the node has room for, and passes their replies to `send` in order.
    ///
    /// # Errors
    /// The first read fails, and stays. So does a later one, but that is left for the next call.
    pub(super) async fn read(
        &self,
        reads: &mut Reads,
        mut send: impl FnMut(Reply),
    ) -> Result<(), Error> {
        let (keys, slot) = (self.keys(), self.admit(Access::Read)?);
        let further = 1..keys.concurrency(reads.len());
        let admits = |_: &usize| slot.admit(&self.caller, Access::Read).is_ok();
        let admitted = &reads.keys[..=further.take_while(admits).count()];
        let bucket = self.bucket().await?;
        let results = keys.get_in_order(self.request(), &bucket, admitted).await;
        for (index, result) in results.into_iter().enumerate() {
            let (_, query) = reads.queries[0];
            let reply = match result.map_err(Error::from) {
                Ok(found) => query.reply(found.entry().as_ref(), found.now_micros / 1_000),
                Err(error) if index == 0 => return Err(error),
                Err(_) => break,
            };
            send(self.finish_read(reads, reply));
        }
        Ok(())
    }

    /// Removes the first read, which has this reply.
    pub(super) fn finish_read(&self, reads: &mut Reads, reply: Reply) -> Reply {
        let (_, (command, _)) = (reads.keys.remove(0), reads.queries.remove(0));
        self.record(Some(command), &reply, Some(self.began));
        reply
    }

    pub(super) async fn run(&self, access: Access, op: Op) -> Result<Reply, Error> {
        let _slot = self.admit(access)?;
        self.run_admitted(&self.bucket().await?, op).await
    }

    /// Runs a blocking command once, and also returns what it would wait for.
    pub(super) async fn run_blocking(
        &self,
        access: Access,
        op: Op,
    ) -> Result<(Reply, Option<Blocked>), Error> {
        let _slot = self.admit(access)?;
        self.run_as_one(&self.bucket().await?, op).await
    }

    pub(super) async fn run_admitted(&self, bucket: &OpenBucket, op: Op) -> Result<Reply, Error> {
        match op {
            Op::Set(set)
                if set.returns != Returns::OldValue
                    && !matches!(set.guard, Guard::Compare { .. }) =>
            {
                let write = || self.write(bucket, put(set.clone()));
                let written = if bucket.supports_conditions() {
                    write().await?
                } else {
                    self.repeat_idempotent(write).await?
                };
                Ok(set.returns.reply(written.is_some(), None))
            }
            Op::Incr(key, by) => {
                let addition = Addition {
                    by,
                    is_strict: bucket.cluster_supports(Feature::ValueConditions),
                    ..Addition::default()
                };
                let change = Change::Increment {
                    addition,
                    ttl: None,
                };
                let write = (key.clone(), change, WriteOptions::default());
                match self.write(bucket, write).await {
                    Ok(Some(Written::Counted { value, .. })) => Ok(Reply::Integer(value)),
                    // A collection gets another error.
                    Err(KeyError::NotApplied(Outcome::NotANumber))
                        if bucket.cluster_supports(Feature::Collections) =>
                    {
                        Box::pin(self.evaluate(bucket, Op::Incr(key, by))).await
                    }
                    other => Err(other.err().unwrap_or(KeyError::Internal).into()),
                }
            }
            Op::Expire(key, expiry @ Expiry::After(_), only) if only == ExpireIf::default() => {
                let write = (key, Change::Expire(expiry), WriteOptions::default());
                Ok(Reply::count(self.write(bucket, write).await?.is_some()))
            }
            other => Box::pin(self.evaluate(bucket, other)).await,
        }
    }

    /// Returns `None` if the key's state rules the write out.
    async fn write(
        &self,
        bucket: &OpenBucket,
        (key, change, options): (Bytes, Change, WriteOptions),
    ) -> Result<Option<Written>, KeyError> {
        let write = bucket.prepare(key, change, options)?;
        match self.keys().write(self.request(), bucket, write).await {
            Err(KeyError::NotApplied(Outcome::ConditionFailed(_) | Outcome::Absent)) => Ok(None),
            other => other.map(Some),
        }
    }

    async fn evaluate(&self, bucket: &OpenBucket, op: Op) -> Result<Reply, Error> {
        let (keys, request) = (self.keys(), self.request());
        let bulk = keys.bulk(request, bucket);
        match (&op, bucket.supports_conditions()) {
            (Op::Delete(names), true) if names.len() == 1 => {
                return Ok(Reply::count(
                    keys.delete_existing(request, bucket, &names[0]).await?,
                ));
            }
            (Op::Read(key, query), _) => {
                let found = keys
                    .get(request, bucket, key.clone(), ReadFrom::Replicas(None))
                    .await?;
                return Ok(query.reply(found.entry().as_ref(), found.now_micros / 1_000));
            }
            (Op::Delete(names), false) => {
                let bulk = || keys.bulk(self.request(), bucket);
                let count = || async { bulk().count_for_delete(names).await };
                let existed = self.repeat_idempotent(count).await?;
                self.repeat_idempotent(|| async { bulk().delete(names).await })
                    .await?;
                return Ok(Reply::count(existed));
            }
            (Op::Exists(names), false) => {
                let found = bulk.read(names, Access::Read, Need::Metadata).await?;
                return Ok(Reply::count(found.iter().flatten().count()));
            }
            (Op::GetMany(names), false) => {
                let found = bulk.read(names, Access::Read, Need::Value).await?;
                let value = |it: Option<&Bytes>| it.cloned().map_or(Reply::Null, Reply::Bulk);
                let reply = || Reply::Array(found.iter().map(value).collect());
                return Ok(keys
                    .finish(names.len() * ITEM_WORK / 8, self.step_deadline(), reply)
                    .await?);
            }
            _ => {}
        }
        Ok(self.run_as_one(bucket, op).await?.0)
    }

    async fn run_as_one(
        &self,
        bucket: &OpenBucket,
        op: Op,
    ) -> Result<(Reply, Option<Blocked>), Error> {
        let (set, request) = self.key_set(op.key_count(), |set| set.add_op(&op)).await?;
        let run = self
            .keys()
            .execute_commands(request, bucket, set, [op.into()].into());
        let (mut replies, blocked) = run.await?;
        Ok((replies.remove(0), blocked))
    }

    pub(super) fn empty_key_set(&self) -> KeySet {
        let mut set = KeySet::default();
        (set.protocol, set.database) = (self.protocol, self.database);
        set
    }

    /// Collects the keys of a command with `count` of them, and counts them against the rate limits.
    pub(super) async fn key_set(
        &self,
        count: usize,
        add: impl FnOnce(&mut KeySet),
    ) -> Result<(KeySet, Request<'_>), KeyError> {
        let (keys, request, mut set) = (self.keys(), self.request(), self.empty_key_set());
        keys.compute(count * ITEM_WORK / 4, request.timeout, || add(&mut set))
            .await?;
        let request = keys
            .pace(self.request_for(set.count()), set.count().saturating_sub(1))
            .await?;
        Ok((set, request))
    }

    /// Returns the request of the current command, with the time for this many keys.
    pub(super) fn request_for(&self, keys: usize) -> Request<'_> {
        let mut request = self.request();
        request.timeout += self.keys().extra_time(keys);
        request
    }
}

fn put(set: Set) -> (Bytes, Change, WriteOptions) {
    let mut options = WriteOptions::default();
    let condition = &mut options.precondition.condition;
    condition.if_match = (set.guard == Guard::Present).then_some(Tags::Any);
    condition.if_none_match = (set.guard == Guard::Absent).then_some(Tags::Any);
    options.keep_ttl = matches!(set.expiry, Expiry::Keep(_));
    let change = Change::put(set.value, Bytes::new(), set.expiry);
    (set.key, change, options)
}
