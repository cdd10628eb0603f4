//! Stands in for a node's front end: runs the procedures of `torc_redis`, and passes their requests to the world.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ScanOp};
use torc_protocol::io::program::{Draft, Need};
use torc_protocol::key_range::KeyRange;
use torc_protocol::register::{Action, Update};
use torc_redis::program::{self, Executor, Run, Runs};
use torc_redis::{
    Context, Db, Error, Host, KeySet, Op, PageSizes, Reply, Stop, is_garbage, page_prefix, pages,
};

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
        match self.send(ClientOp::Get { key, r: None }).await? {
            ClientReply::Found { record, now_micros } => Ok(record
                .filter(|it| it.is_visible(now_micros))
                .map(|it| it.value_bytes())),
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

    /// Makes one pass of the collector. Returns the number of pages and anchors that it has listed.
    pub(super) async fn collect(&self) -> Result<usize, ClientError> {
        let mut pass = Pass {
            front: self,
            rest: Some(KeyRange::prefixed(page_prefix())),
            listed: 0,
        };
        pages::collect(&mut pass).await.map(|()| pass.listed)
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
            Ok(Err(Stop::Stale)) => Some("rare: program met a changed page"),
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

struct Pass<'a> {
    front: &'a FrontEnd,
    rest: Option<KeyRange>,
    listed: usize,
}

impl pages::Sweep for Pass<'_> {
    type Error = ClientError;

    async fn list(&mut self) -> Result<Option<Vec<Bytes>>, ClientError> {
        let Some(mut range) = self.rest.take() else {
            return Ok(None);
        };
        let scan = ScanOp {
            range: range.clone(),
            limit: 20,
            bytes: None,
            values: false,
            r: None,
        };
        let reply = self.front.send(ClientOp::Scan(scan.into())).await?;
        let ClientReply::Scanned { items, next } = reply else {
            panic!("a scan got {reply:?}");
        };
        if let Some(position) = next {
            range.advance(&position);
            self.rest = Some(range);
        }
        self.listed += items.len();
        Ok(Some(items.iter().map(|it| it.key().clone()).collect()))
    }

    async fn check(&mut self, keys: Vec<Bytes>) -> Vec<Option<bool>> {
        let mut verdicts = Vec::new();
        for key in keys {
            let mut set = KeySet::default();
            set.add_read(&key, Need::Metadata);
            let check = Arc::new(move |db: &mut Db<'_>| is_garbage(db.draft(), &key));
            let run = program::execute(&mut Execution(self.front, check), &mut set).await;
            verdicts.push(run.ok().and_then(Result::ok).flatten());
        }
        verdicts
    }

    async fn delete(&mut self, keys: Vec<Bytes>) {
        for key in keys {
            let update = Box::new(Update::new(Action::Delete));
            if self
                .front
                .send(ClientOp::Update { key, update })
                .await
                .is_err()
            {
                return;
            }
            self.front.mailbox().counts.push("rare: dead page deleted");
        }
    }
}
