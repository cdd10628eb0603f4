//! Stands in for a node's front end: runs the procedures of `torc_redis`, and passes their requests to the world.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ScanOp};
use torc_protocol::io::program::{Draft, Entry};
use torc_protocol::key_range::KeyRange;
use torc_protocol::register::{Action, Update};
use torc_protocol::types::hidden::{PREFIX, is_hidden};
use torc_redis::program::{self, Executor, Run, Runs};
use torc_redis::upkeep::{self, Bucket, Head, Listing};
use torc_redis::{Context, Db, Error, Host, KeySet, Op, PageSizes, Reply, Stop, pages};

use crate::rng::Rng;

const VALUE_BYTES_MAX: usize = 1 << 20;
/// Larger collections exceed it, so their programs run again as long ones.
const SHORT_DATA_BYTES: usize = 4 << 10;

/// Pages by their keys, each with its hash.
pub(super) type PageCache = Arc<Mutex<BTreeMap<Bytes, (u64, Bytes)>>>;

/// What one procedure and the world pass to each other.
#[derive(Debug)]
pub(super) struct Mailbox {
    pub(super) request: Option<ClientOp>,
    pub(super) reply: Option<ClientReply>,
    pub(super) counts: Vec<&'static str>,
    rng: Rng,
}

#[derive(Clone, Debug)]
pub(super) struct FrontEnd {
    mailbox: Arc<Mutex<Mailbox>>,
    cache: PageCache,
    sizes: PageSizes,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a world has one thread")
}

impl FrontEnd {
    pub(super) fn new(seed: u64, cache: PageCache, page_bytes: usize) -> Self {
        let mailbox = Mailbox {
            request: None,
            reply: None,
            counts: Vec::new(),
            rng: Rng::new(seed),
        };
        Self {
            mailbox: Arc::new(mailbox.into()),
            cache,
            sizes: PageSizes::new(page_bytes),
        }
    }

    pub(super) fn mailbox(&self) -> MutexGuard<'_, Mailbox> {
        lock(&self.mailbox)
    }

    async fn send(&self, op: ClientOp) -> Result<ClientReply, ClientError> {
        self.mailbox().request = Some(op);
        match poll_fn(|_| {
            self.mailbox()
                .reply
                .take()
                .map_or(Poll::Pending, Poll::Ready)
        })
        .await
        {
            ClientReply::Failed(ClientError::InvalidTransaction(error)) => {
                panic!("a valid program is refused: {error:?}")
            }
            ClientReply::Failed(error) => Err(error),
            reply => Ok(reply),
        }
    }

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, ClientError> {
        Ok(self.entry(key).await?.map(|entry| entry.value))
    }

    async fn entry(&self, key: Bytes) -> Result<Option<Entry>, ClientError> {
        match self.send(ClientOp::Get { key, r: None }).await? {
            ClientReply::Found { record, now_micros } => Ok(record
                .filter(|it| it.is_visible(now_micros))
                .map(|it| Entry::from(&it))),
            other => panic!("a read got {other:?}"),
        }
    }

    fn context(&self, is_long: bool, may_write: bool) -> Context<'_> {
        let mut context = Context {
            host: self,
            sizes: self.sizes,
            may_write,
            random: u128::from(self.mailbox().rng.below(u64::MAX)) << 32,
            ..Context::DETACHED
        };
        // Scripts are timed by the real clock, which must not influence a run.
        context.limits.script_time = Duration::from_secs(3_600);
        context.limits.script_bytes = 16 << 20;
        if !is_long {
            context.limits.data_bytes = SHORT_DATA_BYTES;
        }
        context
    }

    /// Runs commands as `MULTI` does, and returns the reply of the first.
    pub(super) async fn execute(&self, ops: Vec<Op>) -> Run<Reply, ClientError> {
        let mut keys = KeySet::default();
        for op in &ops {
            keys.add_op(op);
        }
        keys.adopt_script_keys(self, &BTreeMap::new());
        let function = move |db: &mut Db<'_>| {
            ops.iter()
                .map(|op| op.apply(db))
                .collect::<Vec<_>>()
                .remove(0)
        };
        program::execute(&mut Execution(self, Arc::new(function)), &mut keys).await
    }

    /// Runs a command on the head of a collection and its pages, as HTTP reads do.
    pub(super) async fn read_from_head(&self, key: Bytes, op: Op) -> Run<Reply, ClientError> {
        let Some(head) = self.get(key.clone()).await? else {
            return Ok(Ok(Reply::Null));
        };
        let context = self.context(true, false);
        pages::read(&mut self.clone(), context, (&key, head), |db| op.apply(db)).await
    }

    pub(super) async fn collect(&self, reports: BTreeMap<u128, Bytes>) -> Result<(), ClientError> {
        let reports = reports
            .into_iter()
            .map(|(generation, key)| (key, generation));
        upkeep::collect(&Upkeep(self), reports.collect()).await
    }

    pub(super) async fn audit(&self) -> Result<(), ClientError> {
        upkeep::audit(&Upkeep(self), &mut upkeep::Audit::default()).await
    }

    pub(super) async fn count_hidden(&self) -> Result<usize, ClientError> {
        let (mut listing, mut count) = (Scan(self, Some(KeyRange::prefixed(PREFIX.into()))), 0);
        while let Some(keys) = listing.next_keys().await? {
            count += keys.len();
        }
        Ok(count)
    }
}

impl Host for FrontEnd {
    fn authorize(&self, _: &[u8], _: bool) -> Result<(), Error> {
        Ok(())
    }

    fn subscribers(&self, _: &Bytes) -> Result<Option<u64>, Error> {
        Ok(None)
    }

    fn listed_keys(&self, _: &[u8]) -> Option<&[Bytes]> {
        None
    }

    fn cached_page(&self, key: &Bytes, hash: u64) -> Option<Bytes> {
        let (cached, page) = lock(&self.cache).get(key)?.clone();
        (cached == hash).then_some(page)
    }

    fn cache_page(&self, key: Bytes, hash: u64, page: &Bytes) {
        lock(&self.cache).insert(key, (hash, page.clone()));
    }
}

impl pages::Source for FrontEnd {
    type Error = ClientError;

    async fn fetch(&mut self, pages: Vec<Bytes>, draft: &mut Draft) -> Result<(), ClientError> {
        for key in pages {
            draft.put_page(&key, self.get(key.clone()).await?);
        }
        Ok(())
    }
}

struct Execution<'a, F>(&'a FrontEnd, Arc<F>);

impl<T: Send + 'static, F> Executor for Execution<'_, F>
where
    F: Fn(&mut Db<'_>) -> T + Send + Sync + 'static,
{
    type Output = T;
    type Error = ClientError;

    async fn attempt(&mut self, keys: &mut KeySet, may_write: bool) -> Run<T, ClientError> {
        let (front, function, is_long) = (self.0.clone(), Arc::clone(&self.1), keys.is_slow);
        let runs = Mutex::new(Runs::new(keys, VALUE_BYTES_MAX));
        let program = program::program::<T, ClientError>(keys, VALUE_BYTES_MAX, move |draft| {
            let result = lock(&runs).run(draft, || front.context(is_long, may_write), &*function);
            Ok(result.map(|(output, _)| output))
        });
        let run = match self.0.send(ClientOp::Execute(program.into())).await? {
            ClientReply::Executed(output) => program::take_run(&output).expect("its own output"),
            other => panic!("a program got {other:?}"),
        };
        self.0.mailbox().counts.extend(match run {
            Ok(Err(Stop::Stale(_))) => Some("rare: program met a changed page"),
            Ok(Err(Stop::TooMuchData)) => Some("rare: program became long"),
            _ => None,
        });
        run
    }

    async fn count_subscribers(&mut self, _: Vec<Bytes>) -> Result<(), ClientError> {
        unreachable!("no simulated client publishes")
    }

    async fn list_keys(&mut self, _: Bytes) -> Result<(), ClientError> {
        unreachable!("no simulated script lists keys")
    }
}

struct Upkeep<'a>(&'a FrontEnd);

/// The part of a range that is yet to be listed.
struct Scan<'a>(&'a FrontEnd, Option<KeyRange>);

impl Listing<ClientError> for Scan<'_> {
    async fn next_keys(&mut self) -> Result<Option<Vec<Bytes>>, ClientError> {
        let Some(mut range) = self.1.take() else {
            return Ok(None);
        };
        let scan = ScanOp {
            range: range.clone(),
            limit: 20,
            bytes: None,
            values: false,
            r: None,
        };
        let reply = self.0.send(ClientOp::Scan(scan.into())).await?;
        let ClientReply::Scanned { items, next } = reply else {
            panic!("a scan got {reply:?}");
        };
        let keys = items.iter().map(|it| it.key().clone());
        let keys = keys
            .filter(|key| is_hidden(key) == is_hidden(&range.prefix))
            .collect();
        if let Some(position) = next {
            range.advance(&position);
            self.1 = Some(range);
        }
        Ok(Some(keys))
    }
}

impl Bucket for Upkeep<'_> {
    type Error = ClientError;

    fn list(&self, prefix: Bytes) -> Result<impl Listing<ClientError>, ClientError> {
        Ok(Scan(self.0, Some(KeyRange::prefixed(prefix))))
    }

    async fn heads(&self, keys: Vec<Bytes>) -> Result<Vec<Head>, ClientError> {
        let mut heads = Vec::new();
        for key in keys {
            heads.extend(
                self.0
                    .entry(key.clone())
                    .await?
                    .and_then(|it| Head::of(&key, &it)),
            );
        }
        Ok(heads)
    }

    async fn execute<T: Send + 'static>(
        &self,
        mut keys: KeySet,
        function: impl Fn(&mut Db<'_>) -> T + Send + Sync + 'static,
    ) -> Run<T, ClientError> {
        self.0
            .mailbox()
            .counts
            .extend(keys.may_write().then_some("rare: removed items erased"));
        program::execute(&mut Execution(self.0, Arc::new(function)), &mut keys).await
    }

    async fn delete(&self, keys: Vec<Bytes>) -> Result<(), ClientError> {
        for key in keys {
            let update = Box::new(Update::new(Action::Delete));
            self.0.send(ClientOp::Update { key, update }).await?;
            self.0.mailbox().counts.push("rare: dead page deleted");
        }
        Ok(())
    }

    async fn on_live(&self, head: Head) -> Result<(), ClientError> {
        upkeep::erase(self, &head).await?.expect("no page is lost");
        assert!(!upkeep::is_damaged(self, &head).await?, "no page is lost");
        Ok(())
    }
}
