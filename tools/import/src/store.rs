//! Batch reads and writes of an import, with retries.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;
use torc_client::bulk::Entry;
use torc_client::collection::{Reader, Upload};
use torc_client::{BatchOp, BatchReply, Client, Error as ClientError, Problem};

use crate::collection::{Large, canonicalize, stored_digest, temporary_file_error};
use crate::read::malformed;
use crate::run::has_expired;
use crate::{Error, Format, Import};

/// Initial pause before a batch is retried.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The destination of records. Implemented by [`Client`].
pub trait Store {
    /// Executes the operations, and returns their replies in order.
    fn batch(
        &self,
        bucket: &str,
        operations: &[BatchOp],
    ) -> impl Future<Output = Result<Vec<BatchReply>, torc_client::Error>> + Send;

    /// Returns the client behind this store. Without one, records with metadata are refused and
    /// checkpoints are not bound to a cluster.
    fn client(&self) -> Option<&Client> {
        None
    }
}

impl Store for Client {
    async fn batch(
        &self,
        bucket: &str,
        operations: &[BatchOp],
    ) -> Result<Vec<BatchReply>, torc_client::Error> {
        Self::batch(self, bucket, operations).await
    }

    fn client(&self) -> Option<&Client> {
        Some(self)
    }
}

type Replies<T> = Result<Vec<Result<T, Box<Problem>>>, ClientError>;

/// The bucket that an import writes to.
pub(crate) struct TargetBucket<'a, S> {
    store: &'a S,
    import: &'a Import,
    /// Differs between clusters, and between a deleted bucket and its successor of the same name.
    pub(crate) identity: String,
    pub(crate) keeps_siblings: bool,
    pub(crate) is_linearizable: bool,
}

impl<'a, S: Store> TargetBucket<'a, S> {
    /// Identifies the bucket. `key` is any key of the export.
    pub(crate) async fn connect(
        store: &'a S,
        import: &'a Import,
        key: &Bytes,
    ) -> Result<Self, Error> {
        let mut target = Self {
            store,
            import,
            identity: String::new(),
            keeps_siblings: false,
            is_linearizable: false,
        };
        let Some(client) = store.client() else {
            return Ok(target);
        };
        // The read reports a missing bucket, and waits for one that has just been created.
        target.read(std::slice::from_ref(key), 1).await?;
        let lookup = |_: &[usize]| async {
            let found = client.bucket_identity(&import.bucket).await?;
            Ok(found.into_iter().map(Ok).collect())
        };
        let bucket = target.retry(vec![0], 1, lookup).await?.remove(0);
        target.identity = format!("{}/{}", bucket.cluster, bucket.id);
        target.keeps_siblings = bucket.conflict == "siblings";
        target.is_linearizable = bucket.conflict == "linearizable";
        Ok(target)
    }

    /// Writes the last entry of each key, if `is_wanted` accepts its record number. `first` is that of the first entry.
    pub(crate) async fn write(
        &self,
        entries: &[Entry],
        first: u64,
        is_wanted: impl Fn(u64, &Entry) -> bool,
    ) -> Result<(), Error> {
        let all = 0..entries.len();
        let last: HashMap<&Bytes, usize> = all.clone().map(|at| (&entries[at].key, at)).collect();
        let mut pending: Vec<_> = all.filter(|&at| last[&entries[at].key] == at).collect();
        pending.retain(|&at| is_wanted(first + at as u64, &entries[at]));
        pending.retain(|&at| !self.skips(&entries[at]));
        if pending.is_empty() {
            return Ok(());
        }
        self.retry(pending, first, |pending| {
            self.write_once(pick(entries, pending))
        })
        .await
        .map(drop)
    }

    /// Reads keys; an absent key has no values.
    pub(crate) async fn read(&self, keys: &[Bytes], first: u64) -> Result<Vec<Entry>, Error> {
        let pending = (0..keys.len()).collect();
        self.retry(pending, first, |pending| {
            self.read_once(pick(keys, pending))
        })
        .await
    }

    /// Redis does not load an expired key either.
    fn skips(&self, entry: &Entry) -> bool {
        self.import.format == Format::Rdb && has_expired(&entry.values[0])
    }

    /// Writes a large collection under the key of `entry`.
    pub(crate) async fn upload(
        &self,
        entry: &Entry,
        large: &Large,
        record: u64,
    ) -> Result<(), Error> {
        let Some(client) = self.store.client().filter(|_| !self.skips(entry)) else {
            return Ok(());
        };
        let send = async || -> std::io::Result<Result<(), ClientError>> {
            let mut upload = Upload::new(client, &self.import.bucket, entry, large.header.clone());
            (upload.if_absent, upload.retry_for) = (self.import.only_missing, self.import.patience);
            let mut items = large.items()?;
            while let Some((_, text)) = items.next()? {
                if let Err(error) = upload.push(serde_json::from_slice(&text)?).await {
                    return Ok(Err(error));
                }
            }
            Ok(upload.commit().await)
        };
        let attempt = |_: &[usize]| async {
            Ok(vec![match send().await {
                Ok(Err(ClientError::Refused { problem, .. })) if problem.status == 412 => Ok(None),
                // A compaction has dropped the earlier parts. Without a reply, the upload starts again.
                Ok(Err(error)) if error.is_collection_changed() => return Ok(Vec::new()),
                Ok(Err(ClientError::Refused { problem, .. })) => Err(problem),
                Ok(Err(error)) => return Err(error),
                other => Ok(other.err()),
            }])
        };
        let failure = self.retry(vec![0], record, attempt).await?.remove(0);
        failure.map_or(Ok(()), |error| {
            Err(malformed(record, &temporary_file_error(error)))
        })
    }

    /// [Canonicalizes](canonicalize) a result of [`Self::read`], which lacks the items of a large collection. A damaged one
    /// counts as missing.
    pub(crate) async fn canonical(&self, mut entry: Entry, record: u64) -> Result<Entry, Error> {
        let Some(client) = self.store.client().filter(|_| entry.is_partial()) else {
            // An invalid document stays as it is, and so differs.
            let _ = canonicalize(&mut entry);
            return Ok(entry);
        };
        let attempt = |_: &[usize]| async {
            let mut reader = Reader::new(
                client,
                &self.import.bucket,
                entry.clone(),
                self.import.patience,
            );
            let result = read_canonical(&mut reader).await;
            reader.close().await;
            Ok(vec![Ok(result?)])
        };
        Ok(self.retry(vec![0], record, attempt).await?.remove(0))
    }

    async fn write_once(&self, entries: Vec<Entry>) -> Replies<()> {
        let bucket = &self.import.bucket;
        if let Some(client) = self.store.client() {
            if self.import.only_missing {
                return self.write_missing(client, &entries).await;
            }
            return client
                .write_entries(bucket, &entries, self.keeps_siblings, None)
                .await;
        }
        let put = |entry: Entry| BatchOp::Put {
            value: entry.values[0].bytes.clone(),
            key: entry.key,
        };
        let puts: Vec<BatchOp> = entries.into_iter().map(put).collect();
        Ok(self
            .store
            .batch(bucket, &puts)
            .await?
            .iter()
            .map(status)
            .collect())
    }

    /// Writes the entries whose keys are absent. A concurrent write is never replaced.
    async fn write_missing(&self, client: &Client, entries: &[Entry]) -> Replies<()> {
        let bucket = &self.import.bucket;
        if self.keeps_siblings {
            return add_missing(client, bucket, entries).await;
        }
        let replies = if self.is_linearizable {
            client.put_entries(bucket, entries, true, None).await?
        } else {
            client.put_missing_entries(bucket, entries, None).await?
        };
        let replies = replies.into_iter().map(|reply| match reply {
            Err(problem) if problem.status != 412 => Err(problem),
            _ => Ok(()),
        });
        Ok(replies.collect())
    }

    async fn read_once(&self, keys: Vec<Bytes>) -> Replies<Entry> {
        let bucket = &self.import.bucket;
        if let Some(client) = self.store.client() {
            let replies = client.read_entries(bucket, &keys, None).await?;
            return Ok(replies.into_iter().map(|reply| Ok(reply?.entry)).collect());
        }
        let gets: Vec<BatchOp> = keys
            .iter()
            .cloned()
            .map(|key| BatchOp::Get { key })
            .collect();
        let replies = self.store.batch(bucket, &gets).await?;
        let entries = replies.iter().zip(keys).map(|(reply, key)| {
            status(reply)?;
            Ok(reply
                .value()
                .map(|value| Entry::new(key, value))
                .unwrap_or_default())
        });
        Ok(entries.collect())
    }

    /// Repeats `attempt` for the positions that the cluster cannot serve yet. Returns their results in order.
    async fn retry<T, F: Future<Output = Replies<T>>>(
        &self,
        mut pending: Vec<usize>,
        first: u64,
        attempt: impl Fn(&[usize]) -> F,
    ) -> Result<Vec<T>, Error> {
        let unavailable = |source: Option<ClientError>| Error::Unavailable {
            record: first,
            stored: first - 1,
            source: source.map(Box::new),
        };
        let mut results = BTreeMap::new();
        let mut pause = PAUSE_MIN;
        let mut last_error = None;
        let started = Instant::now();
        loop {
            match attempt(&pending).await {
                Err(error) if error.is_clusters_fault() => last_error = Some(error),
                Err(error) => return Err(unavailable(Some(error))),
                Ok(replies) => {
                    for (&at, reply) in pending.iter().zip(replies) {
                        match reply {
                            Ok(result) => drop(results.insert(at, result)),
                            Err(problem) if matches!(problem.status, 429 | 503) => {}
                            Err(problem) => {
                                return Err(Error::Refused {
                                    record: first + at as u64,
                                    status: problem.status,
                                    detail: problem.detail,
                                });
                            }
                        }
                    }
                }
            }
            pending.retain(|at| !results.contains_key(at));
            if pending.is_empty() {
                return Ok(results.into_values().collect());
            }
            if started.elapsed() >= self.import.patience {
                return Err(unavailable(last_error));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

async fn read_canonical(reader: &mut Reader) -> Result<Entry, ClientError> {
    while reader.entry().is_partial() {
        match stored_digest(reader).await {
            Ok(digest) => {
                let mut entry = reader.entry().clone();
                entry.values[0].bytes = digest.into_iter().flat_map(u128::to_le_bytes).collect();
                return Ok(entry);
            }
            Err(error) if error.is_collection_damaged() => return Ok(Entry::default()),
            Err(error) => reader.restart(error).await?,
        }
    }
    let mut entry = reader.entry().clone();
    let _ = canonicalize(&mut entry);
    Ok(entry)
}

/// Writes the entries that a `siblings` bucket lacks. A concurrent write becomes a sibling.
async fn add_missing(client: &Client, bucket: &str, entries: &[Entry]) -> Replies<()> {
    let keys: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
    let found = client.read_entries(bucket, &keys, None).await?;
    let is_missing = |&at: &usize| matches!(&found[at], Ok(read) if read.entry.values.is_empty());
    let missing: Vec<usize> = (0..entries.len()).filter(is_missing).collect();
    let written = client
        .put_entries(bucket, &pick(entries, &missing), false, None)
        .await?;
    let mut replies: Vec<_> = found.into_iter().map(|read| read.map(drop)).collect();
    for (at, reply) in missing.into_iter().zip(written) {
        replies[at] = reply.map(drop);
    }
    Ok(replies)
}

fn pick<T: Clone>(items: &[T], positions: &[usize]) -> Vec<T> {
    positions.iter().map(|&at| items[at].clone()).collect()
}

fn status(reply: &BatchReply) -> Result<(), Box<Problem>> {
    if matches!(reply.status, 200..=299 | 404) {
        return Ok(());
    }
    let detail = reply
        .more
        .get("error")
        .and_then(|problem| problem["detail"].as_str());
    Err(Box::new(Problem {
        status: reply.status,
        detail: detail.unwrap_or("no reason given").to_owned(),
        ..Problem::default()
    }))
}
