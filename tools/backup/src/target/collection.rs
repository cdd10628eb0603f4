//! Compares and writes collections that are too large to hold in memory.

use std::sync::Arc;

use blake3::{Hash, Hasher};
use torc_client::bulk::{Entry, Fetched};
use torc_client::collection::{DocumentWriter, Header, Upload};
use torc_client::{AtomicOptions, Condition};

use super::{Outcome, RACES_MAX, TargetBucket};
use crate::Error;
use crate::chunks::ChunkReader;
use crate::pace::{Backoff, Pacer, RETRY_TIMEOUT, has_status, retry};
use crate::source::Document;

/// Reads all items of a key in the target, which also shows whether it is damaged.
async fn hash(target: &TargetBucket, entry: Entry) -> Result<Document<Hasher>, Error> {
    let mut reader = target.reader.reader(entry);
    reader.checks_all_pages = true;
    target
        .reader
        .document(reader, &Pacer::new(None), Hasher::new)
        .await
}

/// Returns the state of a large collection in the target, whose value is that of `saved` if their items are equal.
/// Deletes a damaged one that is to be repaired.
pub(super) async fn comparable(
    target: &TargetBucket,
    read: Fetched,
    saved: &Entry,
    outcome: &mut Outcome,
) -> Result<Option<Entry>, Error> {
    match Box::pin(hash(target, read.entry.clone())).await? {
        Document::Inline(found) => Ok(Some(found).filter(|it| !it.values.is_empty())),
        Document::Written(mut found, hasher) => {
            if hasher.finalize() == blake3::hash(&saved.values[0].bytes) {
                found.values[0].bytes = saved.values[0].bytes.clone();
            }
            Ok(Some(found))
        }
        Document::Damaged if target.repairs => {
            let options = AtomicOptions {
                condition: Condition::Matches(read.etag),
                ..AtomicOptions::default()
            };
            match retry(|| {
                target
                    .unguarded
                    .delete_if(&target.reader.bucket, &saved.key, &options)
            })
            .await
            {
                // It has changed. The write then fails too, and compares again.
                Err(error) if has_status(&error, &[412]) => {}
                other => outcome.repaired += other.map(|_| 1)?,
            }
            Ok(None)
        }
        Document::Damaged => Ok(Some(read.entry)),
    }
}

/// A collection that the backup has in chunks.
pub(crate) struct Saved<'a, 'c> {
    /// Its key and expiry.
    pub(crate) entry: &'a Entry,
    pub(crate) header: &'a Header,
    pub(crate) chunks: &'a mut ChunkReader<'c>,
    pub(crate) pacer: &'a Pacer,
    /// Takes the number of items written so far.
    pub(crate) progress: &'a mut dyn FnMut(u64),
}

/// The state of its key in the target.
enum Found {
    Absent,
    /// With this ETag.
    Damaged(String),
    Equal,
    Different,
}

impl Saved<'_, '_> {
    pub(crate) async fn write(
        mut self,
        target: &TargetBucket,
        overwrite: bool,
    ) -> Result<Outcome, Error> {
        let (key, mut outcome) = (&self.entry.key, Outcome::default());
        for attempt in 0..=RACES_MAX {
            let mut upload = Upload::new(
                &target.reader.client,
                &target.reader.bucket,
                self.entry,
                self.header.clone(),
            );
            upload.retry_for = RETRY_TIMEOUT;
            match if overwrite {
                Found::Absent
            } else {
                self.compare(target).await?
            } {
                Found::Absent => upload.if_absent = !overwrite,
                Found::Damaged(etag) if target.repairs => upload.if_match = Some(etag),
                Found::Equal if attempt > 0 => {
                    return Ok(Outcome {
                        written: 1,
                        ..outcome
                    });
                }
                Found::Equal => {
                    return Ok(Outcome {
                        equal: 1,
                        ..outcome
                    });
                }
                Found::Damaged(_) | Found::Different => {
                    return Ok(Outcome {
                        different: vec![key.clone()],
                        ..outcome
                    });
                }
            }
            let repaired = upload.if_match.is_some().into();
            match self.upload(upload).await {
                Ok(()) => {
                    return Ok(Outcome {
                        written: 1,
                        repaired,
                        ..outcome
                    });
                }
                Err(Error::Cluster(error)) if has_status(&error, &[413]) => {
                    return Ok(Outcome {
                        too_large: vec![key.clone()],
                        ..outcome
                    });
                }
                Err(Error::Cluster(error)) if has_status(&error, &[412]) => {}
                Err(Error::Cluster(error))
                    if attempt < RACES_MAX && error.is_collection_changed() => {}
                Err(Error::Cluster(error)) if attempt < RACES_MAX => {
                    Backoff::new(RETRY_TIMEOUT).retry(error).await?;
                }
                Err(error) => return Err(error),
            }
        }
        outcome.superseded.push(key.clone());
        Ok(outcome)
    }

    async fn compare(&mut self, target: &TargetBucket) -> Result<Found, Error> {
        let Some(read) = Arc::clone(&target.reader)
            .read(vec![self.entry.key.clone()])
            .await?
            .pop()
        else {
            return Ok(Found::Absent);
        };
        let (found, hash) = match hash(target, read.entry).await? {
            Document::Damaged => return Ok(Found::Damaged(read.etag)),
            Document::Inline(found) if found.values.is_empty() => return Ok(Found::Absent),
            Document::Inline(found) => (found.clone(), blake3::hash(&found.values[0].bytes)),
            Document::Written(found, hasher) => (found, hasher.finalize()),
        };
        let is_equal = found.is_collection()
            && found.values[0].expiry == self.entry.values[0].expiry
            && hash == self.hash().await?;
        Ok(if is_equal {
            Found::Equal
        } else {
            Found::Different
        })
    }

    async fn hash(&mut self) -> Result<Hash, Error> {
        let mut document = DocumentWriter::new(Hasher::new());
        self.chunks.start(&self.entry.key);
        while let Some(items) = self.chunks.next().await? {
            document
                .write(self.header, &items)
                .expect("hashing cannot fail");
        }
        Ok(document.finish().expect("hashing cannot fail").finalize())
    }

    async fn upload(&mut self, mut upload: Upload) -> Result<(), Error> {
        let mut count = 0;
        self.chunks.start(&self.entry.key);
        while let Some(items) = self.chunks.next().await? {
            self.pacer.wait_for(&items).await;
            count += items.len() as u64;
            for item in items {
                upload.push(item).await?;
            }
            (self.progress)(count);
        }
        Ok(upload.commit().await?)
    }
}
