//! Copies a large collection: only its changed chunks if they fit into one request, and otherwise all items.
//!
//! Invariant: either way, the target's key changes atomically, to a state that the source's key has had.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use torc_client::bulk::Entry;
use torc_client::collection::{Chunk, Edit, Header, Reader};
use torc_client::{Error, Outcome};

use super::copies::{Copies, LastCopy};
use super::target::Target;
use super::unconfirmed::Unconfirmed;
use crate::support::output;
use crate::support::retry::Retries;

/// Maximum size of the changed chunks in one request, in bytes.
const EDIT_BYTES_MAX: u64 = 8 << 20;
/// A collection of up to this many chunks is always copied whole, and needs no file.
const FEW_CHUNKS: usize = 2;

pub(super) enum Copied {
    Done,
    /// The key is no longer a large collection. Its state is yet to be written.
    Replaced(Entry),
    Damaged,
}

enum Failure {
    Source(Error),
    Target(Error),
    File(anyhow::Error),
}

pub(super) struct Copier<'a> {
    pub(super) reader: Reader,
    pub(super) target: &'a mut Target,
    pub(super) copies: &'a mut Copies,
    pub(super) unconfirmed: &'a mut Unconfirmed,
}

/// Returns the edits that turn the `old` chunks into the `new` ones, each with the new chunks that it inserts.
fn differences(old: &[(String, u64)], new: &[(String, u64)]) -> Vec<(Edit, Range<usize>)> {
    let positions: HashMap<_, _> = old.iter().zip(0..).collect();
    let matches = new
        .iter()
        .zip(0..)
        .filter_map(|(chunk, at)| Some((*positions.get(chunk)?, at)));
    let length = |chunks: &[(String, u64)]| chunks.iter().map(|it| it.1).sum::<u64>();
    let (mut edits, mut at, mut next) = (Vec::new(), 0, (0, 0));
    for (in_old, in_new) in matches.chain([(old.len(), new.len())]) {
        let Some(removed) = old.get(next.0..in_old) else {
            continue;
        };
        let (remove, insert) = (length(removed), length(&new[next.1..in_new]));
        edits
            .extend((remove + insert > 0).then_some((Edit { at, remove, insert }, next.1..in_new)));
        at += remove + old.get(in_old).map_or(0, |it| it.1);
        next = (in_old + 1, in_new + 1);
    }
    edits
}

impl Copier<'_> {
    pub(super) async fn run(
        mut self,
        new_reader: impl Fn() -> Reader,
        retry_for: Option<Duration>,
    ) -> anyhow::Result<Copied> {
        let [mut source, mut target] =
            ["the source", "the target"].map(|name| Retries::new(name, retry_for));
        let copied = loop {
            match self.attempt().await {
                Ok(copied) => break copied,
                Err(Failure::File(error)) => return Err(error),
                Err(Failure::Source(error)) => match self.reader.restart(error).await {
                    Ok(()) => continue,
                    Err(error) if error.is_collection_damaged() => {
                        output::warnings(&[format!(
                            "the target keeps its state of a key: {error}"
                        )]);
                        self.copies.set_damaged(self.reader.entry())?;
                        break Copied::Damaged;
                    }
                    // Its temporary snapshot has ended.
                    Err(error) if error.problem().is_some_and(|it| it.status == 410) => {}
                    Err(error)
                        if retry_for.is_none()
                            && error
                                .problem()
                                .is_some_and(|it| it.kind.ends_with(":too-many-snapshots")) =>
                    {
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                    Err(error) => source.pause(error).await?,
                },
                // The upload has expired.
                Err(Failure::Target(error)) if error.is_collection_changed() => {}
                Err(Failure::Target(error)) => {
                    self.target.forget_node();
                    target.pause(error).await?;
                }
            }
            std::mem::replace(&mut self.reader, new_reader())
                .close()
                .await;
        };
        self.reader.close().await;
        Ok(copied)
    }

    async fn attempt(&mut self) -> Result<Copied, Failure> {
        if !self.reader.entry().is_partial() {
            return Ok(Copied::Replaced(self.reader.entry().clone()));
        }
        let key = self.reader.entry().key.clone();
        let (header, chunks) = self.read_chunks().await.map_err(Failure::Source)?;
        let mut new = LastCopy {
            etag: String::new(),
            metadata: format!(
                "{:?} {:?}",
                header.last_id,
                self.reader.entry().values[0].expiry
            ),
            chunks: chunks
                .iter()
                .map(|it| (it.digest.clone(), it.length))
                .collect(),
        };
        let old = self.copies.get(&key).filter(|_| !chunks.is_empty());
        if !self.try_edits(old, &new, header, &chunks).await? {
            self.upload().await?;
        }
        let saved = if chunks.len() > FEW_CHUNKS {
            new.etag = self.target.etag(&key).await.map_err(Failure::Target)?;
            self.copies.set(&key, &new)
        } else {
            self.copies.remove(&key)
        };
        saved.map(|()| Copied::Done).map_err(Failure::File)
    }

    async fn read_chunks(&mut self) -> Result<(Header, Vec<Chunk>), Error> {
        let (mut chunks, mut cursor) = (Vec::new(), None::<String>);
        while let Some(mut page) = self.reader.chunks(cursor.as_deref()).await? {
            chunks.append(&mut page.content);
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok((page.header, chunks));
            }
        }
        Ok(Default::default())
    }

    /// Returns false if all items must be copied.
    async fn try_edits(
        &mut self,
        old: Option<LastCopy>,
        new: &LastCopy,
        header: Header,
        chunks: &[Chunk],
    ) -> Result<bool, Failure> {
        let Some(old) = old else { return Ok(false) };
        let (edits, ranges): (Vec<_>, Vec<_>) =
            differences(&old.chunks, &new.chunks).into_iter().unzip();
        if edits.is_empty() && old.metadata == new.metadata {
            return Ok(old.etag
                == self
                    .target
                    .etag(&self.reader.entry().key)
                    .await
                    .map_err(Failure::Target)?);
        }
        let changed = ranges.iter().flat_map(|range| &chunks[range.clone()]);
        if changed.map(|it| it.bytes).sum::<u64>() > EDIT_BYTES_MAX {
            return Ok(false);
        }
        let mut items = Vec::new();
        for range in ranges {
            items.append(
                &mut self
                    .reader
                    .items_of(&chunks[range])
                    .await
                    .map_err(Failure::Source)?,
            );
        }
        let mut upload = self.target.upload(self.reader.entry(), header);
        upload.if_match = Some(old.etag);
        // The condition makes a late write harmless, so an unknown outcome need not be recorded.
        match upload.edit(&edits, items).await {
            Ok(()) => Ok(true),
            Err(error) if error.problem().is_some_and(|it| it.status == 507) => {
                Err(Failure::Target(error))
            }
            // The target has another state or an older version, or the request is too much for it.
            Err(_) => Ok(false),
        }
    }

    async fn upload(&mut self) -> Result<(), Failure> {
        let mut upload = None;
        while let Some(page) = self.reader.next_page().await.map_err(Failure::Source)? {
            let upload =
                upload.get_or_insert_with(|| self.target.upload(self.reader.entry(), page.header));
            for item in page.content {
                upload.push(item).await.map_err(Failure::Target)?;
            }
        }
        let key = &self.reader.entry().key;
        self.unconfirmed
            .begin_request(&[key])
            .map_err(Failure::File)?;
        let result = upload.expect("there is a first page").commit().await;
        let is_unknown = result
            .as_ref()
            .is_err_and(|error| error.outcome() == Outcome::Unknown);
        self.unconfirmed
            .end_request(is_unknown.then(|| key.clone()).into_iter())
            .map_err(Failure::File)?;
        result.map_err(Failure::Target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_turn_the_old_chunks_into_the_new() {
        let chunks = |text: &str| {
            text.chars()
                .map(|it| (it.to_string(), 1))
                .collect::<Vec<_>>()
        };
        for (old, new, count) in [
            ("abc", "abc", 0),
            ("abc", "bcd", 2),
            ("abc", "axyc", 1),
            ("abc", "x", 1),
            ("abc", "cab", 2),
        ] {
            let (edits, mut text) = (differences(&chunks(old), &chunks(new)), old.to_owned());
            assert_eq!(edits.len(), count);
            for (edit, range) in edits.into_iter().rev() {
                text.replace_range(
                    edit.at as usize..(edit.at + edit.remove) as usize,
                    &new[range],
                );
            }
            assert_eq!(text, new);
        }
    }
}
