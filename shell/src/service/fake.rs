//! A fake node without a cluster: one shard that keeps its keys in memory and can inject failures.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use torc_protocol::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, Held, Holding, ListedKey, Value, record_of,
};
use torc_protocol::cluster::Freshness;
use torc_protocol::context::ContextKey;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::Cursor;
use torc_protocol::record::{Kind, Record};
use torc_protocol::shard_io::View;
use torc_protocol::transaction::{Transaction, TxnOutcome};
use torc_protocol::version::Version;
use torc_protocol::wire::Blob;
use torc_ring::{
    BucketId, ClusterId, Config, ConflictMode, Member, NodeId, PartitionId, Quorum, Secret, Token,
};

use crate::config::Settings;
use crate::metrics::Metrics;
use crate::runtime::cluster_task::ClusterMail;
use crate::runtime::{Mailboxes, RuntimeHandle, Submission};
use crate::service::Handle;
use crate::service::keys::OpenBucket;

pub const NODE: NodeId = NodeId(0xa1);
pub const SEED: u64 = 0x5eed_0000_0000_5eed;
pub const BITS: u8 = 4;
/// Requests for keys with this prefix block until the test calls `release`.
pub(crate) const HELD: &[u8] = b"held";

pub struct Backend {
    pub handle: Handle,
    shared: Arc<Shared>,
}

/// An operation that reached the shard.
pub enum Received {
    Get {
        key: Bytes,
        r: Option<Quorum>,
    },
    Put {
        value: Option<Value>,
        w: Option<Quorum>,
        sloppy: Option<bool>,
        fsync: bool,
        context: Option<Version>,
    },
    Watch,
}

#[derive(Default)]
struct Shared {
    records: Mutex<BTreeMap<(BucketId, Token, Bytes), Record>>,
    requests: Mutex<Vec<ClientRequest>>,
    failure: Mutex<Option<ClientError>>,
    superseded: Mutex<bool>,
    transactions: Mutex<Option<TxnOutcome>>,
    /// Number of list requests that will still succeed.
    lists: Mutex<Option<usize>>,
    changed: Notify,
    release: Notify,
}

impl Backend {
    pub fn start(settings: Arc<Settings>) -> Self {
        Self::with_cluster(settings, None)
    }

    /// Starts a node whose cluster task takes each admin request and stops before it replies.
    pub fn with_silent_cluster(settings: Arc<Settings>) -> Self {
        let (mail, mut inbox) = mpsc::unbounded_channel();
        tokio::spawn(async move { while inbox.recv().await.is_some() {} });
        Self::with_cluster(settings, Some(mail))
    }

    fn with_cluster(
        settings: Arc<Settings>,
        cluster: Option<mpsc::UnboundedSender<ClusterMail>>,
    ) -> Self {
        let (queue, submissions) = mpsc::channel(4_096);
        let mailboxes = Mailboxes {
            requests: vec![queue],
            shard_control: Vec::new(),
            cluster,
        };
        let metrics = Arc::new(Metrics::default());
        let runtime = RuntimeHandle::with_tasks(settings, metrics, NODE, mailboxes, None);
        let handle = Handle::with_runtime(runtime, None);
        handle.set_view(View::new(config(1)));
        handle.update_state(|state| state.not_ready = None);
        let shared = Arc::new(Shared::default());
        tokio::spawn(run(submissions, Arc::clone(&shared), handle.clone()));
        Self { handle, shared }
    }

    /// Makes every later request fail with `error`; `None` stops the failures.
    pub fn fail(&self, error: Option<ClientError>) {
        *self.shared.failure.lock() = error;
    }

    /// Makes list requests fail after `answers` successful ones; `None` lets all succeed.
    pub fn lists(&self, answers: Option<usize>) {
        *self.shared.lists.lock() = answers;
    }

    /// Reports every later write as superseded.
    pub fn supersede(&self) {
        *self.shared.superseded.lock() = true;
    }

    /// Makes the default bucket `linearizable`.
    pub fn make_linearizable(&self) {
        let mut config = config(1);
        config.buckets[0].conflict = ConflictMode::Linearizable;
        self.handle.set_view(View::new(config));
    }

    /// Makes every later transaction end with `outcome`.
    pub fn end_transactions(&self, outcome: TxnOutcome) {
        *self.shared.transactions.lock() = Some(outcome);
    }

    /// Returns the most recent request, which must be a transaction.
    pub fn last_transaction(&self) -> Transaction {
        match self.last().op {
            ClientOp::Transact(transaction) => *transaction,
            other => panic!("unexpected operation: {other:?}"),
        }
    }

    /// Responds to the blocked requests.
    pub fn release(&self) {
        self.shared.release.notify_waiters();
    }

    /// Returns the most recent request.
    pub fn last(&self) -> ClientRequest {
        self.shared
            .requests
            .lock()
            .last()
            .cloned()
            .expect("a request")
    }

    /// Returns the operation of the most recent request.
    pub fn last_op(&self) -> Received {
        match self.last().op {
            ClientOp::Get { key, r } | ClientOp::GetPart { key, r, .. } => Received::Get { key, r },
            ClientOp::Put {
                value,
                w,
                sloppy,
                fsync,
                context,
                ..
            } => Received::Put {
                value,
                w,
                sloppy,
                fsync,
                context,
            },
            ClientOp::Watch { .. } => Received::Watch,
            other => panic!("unexpected operation: {other:?}"),
        }
    }

    pub fn set_freshness(&self, freshness: Freshness) {
        let config = &self.handle.view().expect("a view").config;
        self.handle.runtime().set_tokens(config, freshness);
    }

    pub fn count(&self) -> usize {
        self.shared.requests.lock().len()
    }
}

/// Returns a config with `members` members, the first of which is this node.
pub fn config(members: u64) -> Config {
    let member = |number: u64| Member {
        id: NodeId(NODE.0 + number),
        name: format!("n{number}"),
        region: torc_ring::DEFAULT_REGION.to_owned(),
        zone: "z".to_owned(),
        weight: 100,
        peer: format!("127.0.0.1:{}", 7_000 + number),
        http: format!("127.0.0.1:{}", 8_000 + number),
    };
    let config = Config::bootstrap(ClusterId(9), (SEED, Secret([0xcd; 32])), BITS, member(0));
    if members == 1 {
        config
    } else {
        config.with_members((0..members).map(member).collect())
    }
}

/// Returns a `linearizable` or an `lww` bucket.
pub fn bucket(is_linearizable: bool) -> &'static OpenBucket {
    static BUCKETS: LazyLock<[OpenBucket; 2]> = LazyLock::new(|| {
        [ConflictMode::Lww, ConflictMode::Linearizable].map(|mode| {
            let mut config = config(1);
            config.buckets[0].conflict = mode;
            let key = ContextKey::new(&config.secret);
            OpenBucket::new(View::new(config), "default", key).expect("the default bucket")
        })
    });
    &BUCKETS[usize::from(is_linearizable)]
}

async fn run(mut submissions: mpsc::Receiver<Submission>, shared: Arc<Shared>, handle: Handle) {
    while let Some(Submission { request, reply, .. }) = submissions.recv().await {
        shared.requests.lock().push(request.clone());
        let (shared, handle) = (Arc::clone(&shared), handle.clone());
        let held = match &request.op {
            ClientOp::Put { key, .. }
            | ClientOp::Prepare { key, .. }
            | ClientOp::Store { key, .. }
            | ClientOp::GetPart { key, .. }
            | ClientOp::Get { key, .. } => key.starts_with(HELD),
            ClientOp::Watch { .. } => true,
            ClientOp::List { .. }
            | ClientOp::Update { .. }
            | ClientOp::Transact(_)
            | ClientOp::Execute(_)
            | ClientOp::Replace { .. }
            | ClientOp::Scan(_)
            | ClientOp::WatchRange(_)
            | ClientOp::MultiStep(_)
            | ClientOp::Changes(_)
            | ClientOp::Snapshot(_)
            | ClientOp::Quiesce { .. }
            | ClientOp::Verify { .. } => false,
        };
        if !held {
            let _ = reply.send(answer(&shared, &handle, request.op, request.bucket));
            continue;
        }
        tokio::spawn(async move {
            let answer = if matches!(request.op, ClientOp::Watch { .. }) {
                watch(&shared, &handle, &request).await
            } else {
                shared.release.notified().await;
                answer(&shared, &handle, request.op, request.bucket)
            };
            let _ = reply.send(answer);
        });
    }
}

async fn watch(shared: &Shared, handle: &Handle, request: &ClientRequest) -> ClientReply {
    let ClientOp::Watch { key, r, known } = &request.op else {
        unreachable!("only watches come here")
    };
    let get = || {
        answer(
            shared,
            handle,
            ClientOp::Get {
                key: key.clone(),
                r: *r,
            },
            request.bucket,
        )
    };
    let left = std::time::Duration::from_micros(request.deadline.since(handle.now().mono));
    let waiting = async {
        loop {
            let changed = shared.changed.notified();
            if let ClientReply::Found { record, .. } = get()
                && record.as_ref().map(Record::digest) != *known
            {
                return;
            }
            changed.await;
        }
    };
    let _ = tokio::time::timeout(left, waiting).await;
    get()
}

fn answer(shared: &Shared, handle: &Handle, op: ClientOp, bucket: BucketId) -> ClientReply {
    if let Some(error) = *shared.failure.lock() {
        return ClientReply::Failed(error);
    }
    if matches!(op, ClientOp::List { .. })
        && let Some(left) = &mut *shared.lists.lock()
    {
        let Some(less) = left.checked_sub(1) else {
            return ClientReply::Failed(ClientError::Quorum {
                required: 1,
                received: 0,
                maybe_applied: false,
            });
        };
        *left = less;
    }
    let now_micros = handle.now().wall.0;
    let mut records = shared.records.lock();
    match op {
        ClientOp::Put { key, value, .. } => {
            let at = (bucket, Token::of(SEED, bucket, &key), key);
            let previous = records.get(&at).map_or(0, |record| record.version().hlc.0);
            let record = record_of(mint(now_micros, previous), value.as_ref(), None);
            let digest = record.digest();
            records.insert(at, record);
            shared.changed.notify_waiters();
            ClientReply::Stored {
                digest,
                superseded: *shared.superseded.lock(),
            }
        }
        ClientOp::Prepare { value, .. } => ClientReply::Prepared {
            record: record_of(mint(now_micros, 0), value.as_ref(), None),
        },
        ClientOp::Store { key, record, .. } => {
            let at = (bucket, Token::of(SEED, bucket, &key), key);
            let digest = record.digest();
            let newest = records.get(&at).map(Record::digest);
            let superseded = newest > Some(digest);
            if !superseded {
                records.insert(at, record);
                shared.changed.notify_waiters();
            }
            ClientReply::Stored { digest, superseded }
        }
        ClientOp::Get { key, .. } | ClientOp::Watch { key, .. } => {
            let at = (bucket, Token::of(SEED, bucket, &key), key);
            ClientReply::Found {
                record: records.get(&at).cloned(),
                now_micros,
            }
        }
        // Even the smallest value is cut, so that the tests of front ends meet excerpts.
        ClientOp::GetPart { key, mut part, .. } => {
            part.slack = 0;
            let whole = records.get(&(bucket, Token::of(SEED, bucket, &key), key));
            match whole.and_then(|it| part.cut(it)) {
                Some(it) => ClientReply::found(Some(it.shown()), Some(it.extent), now_micros),
                None => ClientReply::found(whole.cloned(), None, now_micros),
            }
        }
        ClientOp::Update { .. } | ClientOp::Replace { .. } | ClientOp::Execute(_) => {
            ClientReply::Failed(ClientError::Mode)
        }
        ClientOp::Transact(_) => {
            let outcome = shared.transactions.lock().clone();
            outcome.map_or(
                ClientReply::Failed(ClientError::Mode),
                ClientReply::Transacted,
            )
        }
        ClientOp::Scan(_)
        | ClientOp::WatchRange(_)
        | ClientOp::MultiStep(_)
        | ClientOp::Changes(_)
        | ClientOp::Snapshot(_)
        | ClientOp::Quiesce { .. } => ClientReply::Failed(ClientError::NotOrdered),
        ClientOp::Verify { key } => {
            let at = (bucket, Token::of(SEED, bucket, &key), key);
            let digest = records.get(&at).map(Record::digest);
            let held = Held {
                node: NODE,
                floor: Hlc::from_micros(1_000_000),
                holding: Holding::State(digest),
            };
            let silent = Held {
                node: NodeId(NODE.0 + 1),
                floor: Hlc(0),
                holding: Holding::Silent,
            };
            ClientReply::Verified {
                held: vec![held, silent],
            }
        }
        ClientOp::List {
            partition,
            after,
            prefix,
            limit,
            ..
        } => list(
            &records,
            bucket,
            partition,
            after.as_ref(),
            &prefix,
            limit.min(7),
            now_micros,
        ),
    }
}

fn mint(now_micros: u64, previous: u64) -> Version {
    Version {
        hlc: Hlc(Hlc::from_micros(now_micros).0.max(previous + 1)),
        node: NODE,
    }
}

/// Scans only a few keys, so that a partition takes several responses.
fn list(
    records: &BTreeMap<(BucketId, Token, Bytes), Record>,
    bucket: BucketId,
    partition: PartitionId,
    after: Option<&Cursor>,
    prefix: &[u8],
    limit: usize,
    now_micros: u64,
) -> ClientReply {
    let mut keys = Vec::new();
    let mut looked = 0;
    let mut next = None;
    for ((of, token, key), record) in records {
        let place = Cursor {
            token: *token,
            key: Blob(key.clone()),
        };
        if *of != bucket
            || token.partition(BITS) != partition
            || after.is_some_and(|after| place <= *after)
        {
            continue;
        }
        if record.kind() == Kind::Value && record.is_visible(now_micros) && key.starts_with(prefix)
        {
            keys.push(ListedKey {
                key: key.clone(),
                digest: record.digest(),
                value_len: record.value_bytes().len() as u64,
                expiry: record.expiry(),
            });
        }
        looked += 1;
        if looked == limit {
            next = Some(place);
            break;
        }
    }
    ClientReply::Listed { keys, next }
}
