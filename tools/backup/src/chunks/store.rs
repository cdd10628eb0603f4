//! Stores the chunks of a bucket's collections that no earlier segment holds.

use std::collections::HashMap;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use torc_client::bulk::{Entry, Fetched};
use torc_client::collection::{Chunk, Header, Item};

use super::{HEAD_TYPE, Head};
use crate::base::{Fingerprint, fingerprint};
use crate::manifest::{Bitmap, Segment};
use crate::update::{Indexes, included, slot_of, take_merged};
use crate::writer::SegmentWriter;
use crate::{Error, Repository};

/// The start of the index entries of one key's chunks: its slot, and a hash of the key.
type OwnerId = [u8; 8];
/// A segment, and a record in it.
type Place = (usize, usize);

fn owner_of(entry: &Fingerprint) -> OwnerId {
    *entry.first_chunk().expect("an entry is longer")
}

fn owner_id(token: u64, key: &[u8]) -> OwnerId {
    owner_of(&fingerprint(token, key, ""))
}

fn add_entry(sum: u128, entry: &Fingerprint) -> u128 {
    sum.wrapping_add(u128::from_be_bytes(
        *entry.last_chunk().expect("an entry is longer"),
    ))
}

fn head_fingerprint(token: u64, key: &[u8], etag: &str, sum: u128) -> Fingerprint {
    fingerprint(token, key, &format!("{etag}+{sum:x}"))
}

/// The chunks that the earlier backup has for one key.
#[derive(Default)]
struct Owner {
    slot: u32,
    /// Of their index entries.
    sum: u128,
    /// The records that include them, in each segment.
    spans: Vec<(usize, Range<usize>)>,
    is_kept: bool,
}

struct Earlier {
    segment: Segment,
    included: Bitmap,
    reused: Bitmap,
}

pub(crate) struct ChunkStore {
    earlier: Vec<Earlier>,
    owners: HashMap<OwnerId, Owner>,
    /// The slots of the collections that lost chunks when small segments were dropped; `None` if some are unknown.
    pub(crate) dropped_slots: Option<Vec<u32>>,
    pub(crate) warnings: Vec<String>,
    pub(crate) writer: SegmentWriter,
    /// The number of new records, and those of collections that changed while they were read.
    written: u64,
    discarded: Vec<Range<u64>>,
}

/// One collection while it is being stored.
pub(crate) struct Stored {
    token: u64,
    key: bytes::Bytes,
    owner: OwnerId,
    known: HashMap<Fingerprint, Place>,
    reused: Vec<Place>,
    sum: u128,
    first_record: u64,
}

impl Stored {
    fn entry_of(&self, chunk: &Chunk) -> Fingerprint {
        let mut entry = fingerprint(self.token, &self.key, &chunk.digest);
        entry[..self.owner.len()].copy_from_slice(&self.owner);
        entry
    }

    /// Adds the next chunk, and returns whether its items must be [written](ChunkStore::write).
    pub(crate) fn add(&mut self, chunk: &Chunk) -> bool {
        let entry = self.entry_of(chunk);
        self.sum = add_entry(self.sum, &entry);
        let place = self.known.remove(&entry);
        self.reused.extend(place);
        place.is_none()
    }

    /// Turns a key's value into the head of these chunks, and returns its index entry.
    pub(crate) fn head(&self, read: &mut Fetched, header: Header) -> Fingerprint {
        let (value, slot) = (&mut read.entry.values[0], (self.token >> 32) as u32);
        value.bytes = serde_json::json!(Head { header, slot }).to_string().into();
        HEAD_TYPE.clone_into(&mut value.content_type);
        head_fingerprint(self.token, &self.key, &read.etag, self.sum)
    }
}

impl ChunkStore {
    pub(crate) async fn load(
        repository: &Repository,
        indexes: &mut Indexes,
        mut segments: Vec<Segment>,
        writer: SegmentWriter,
    ) -> Result<Self, Error> {
        let mut store = Self {
            earlier: Vec::new(),
            owners: HashMap::new(),
            dropped_slots: Some(Vec::new()),
            warnings: Vec::new(),
            writer,
            written: 0,
            discarded: Vec::new(),
        };
        let dropped = take_merged(&mut segments);
        let kept = segments.len();
        for (at, segment) in segments.into_iter().chain(dropped).enumerate() {
            match indexes.read(repository, &segment).await {
                Err(error @ Error::Damaged { .. }) => {
                    store
                        .warnings
                        .push(format!("{error}; its keys were stored again"));
                    store.dropped_slots = None;
                }
                index if at < kept => store.add_segment(segment, index?.as_chunks().0)?,
                index => {
                    let mut slots: Vec<u32> = index?.as_chunks().0.iter().map(slot_of).collect();
                    slots.dedup();
                    if let Some(all) = &mut store.dropped_slots {
                        all.extend(slots);
                    }
                }
            }
        }
        Ok(store)
    }

    fn add_segment(&mut self, segment: Segment, entries: &[Fingerprint]) -> Result<(), Error> {
        let (included, mut span) = (included(&segment)?, 0..0);
        for same in entries.chunk_by(|a, b| owner_of(a) == owner_of(b)) {
            span = span.end..span.end + same.len();
            let mut live = span
                .clone()
                .filter(|at| included.get(*at))
                .map(|at| &entries[at])
                .peekable();
            if live.peek().is_some() {
                let owner = self.owners.entry(owner_of(&same[0])).or_default();
                (owner.slot, owner.sum) = (slot_of(&same[0]), live.fold(owner.sum, add_entry));
                owner.spans.push((self.earlier.len(), span.clone()));
            }
        }
        let reused = Bitmap::new(segment.records);
        self.earlier.push(Earlier {
            segment,
            included,
            reused,
        });
        Ok(())
    }

    fn owner(&self, token: u64, key: &[u8]) -> Option<&Owner> {
        // Most buckets are spared the hash.
        (!self.owners.is_empty()).then(|| self.owners.get(&owner_id(token, key)))?
    }

    pub(crate) fn has_chunks(&self, token: u64, key: &[u8]) -> bool {
        self.owner(token, key).is_some()
    }

    /// Returns the index entry that a key has if it is stored already, with all of its chunks.
    pub(crate) fn fingerprint(&self, token: u64, key: &[u8], etag: &str) -> Fingerprint {
        match self.owner(token, key) {
            Some(owner) => head_fingerprint(token, key, etag, owner.sum),
            None => fingerprint(token, key, etag),
        }
    }

    /// Keeps the chunks of a key whose head is reused.
    pub(crate) fn keep(&mut self, token: u64, key: &[u8]) {
        self.owners
            .entry(owner_id(token, key))
            .and_modify(|owner| owner.is_kept = true);
    }

    /// Keeps the chunks in the slots that have not changed.
    pub(crate) fn keep_slots(&mut self, is_unchanged: impl Fn(u32) -> bool) {
        for owner in self.owners.values_mut() {
            owner.is_kept = is_unchanged(owner.slot);
        }
    }

    /// Begins to store a collection.
    pub(crate) async fn begin(
        &self,
        repository: &Repository,
        indexes: &mut Indexes,
        token: u64,
        key: &bytes::Bytes,
    ) -> Result<Stored, Error> {
        let mut known = HashMap::new();
        for (at, span) in self.owner(token, key).map_or(&[][..], |it| &it.spans) {
            let Earlier {
                segment, included, ..
            } = &self.earlier[*at];
            let index = indexes.read(repository, segment).await?;
            let records = span.clone().filter(|record| included.get(*record));
            known.extend(records.map(|record| (index.as_chunks().0[record], (*at, record))));
        }
        Ok(Stored {
            token,
            key: key.clone(),
            owner: owner_id(token, key),
            known,
            reused: Vec::new(),
            sum: 0,
            first_record: self.written,
        })
    }

    pub(crate) async fn write(
        &mut self,
        stored: &Stored,
        header: &Header,
        chunk: &Chunk,
        items: &[Item],
    ) -> Result<(), Error> {
        let position = URL_SAFE_NO_PAD
            .decode(&chunk.cursor)
            .map_err(|_| Error::Refused("a chunk's cursor is not valid base64".to_owned()))?;
        let items =
            serde_json::to_vec(items).map_err(|error| Error::io("encode a chunk", error))?;
        let mut record = Fetched::default();
        record.entry = Entry::new(stored.key.clone(), position);
        record.entry.values[0].content_type.clone_from(&header.kind);
        record
            .entry
            .values
            .append(&mut Entry::new("", items).values);
        self.written += 1;
        self.writer.push(&record, stored.entry_of(chunk)).await
    }

    /// Includes the chunks that a collection has reused.
    pub(crate) fn commit(&mut self, stored: Stored) {
        for (segment, record) in stored.reused {
            self.earlier[segment].reused.set(record);
        }
    }

    /// Excludes the chunks that a collection has written.
    pub(crate) fn discard(&mut self, stored: &Stored) {
        self.discarded.push(stored.first_record..self.written);
    }

    /// Takes the writer's segments in order, and returns all that the bucket needs.
    pub(crate) fn into_segments(mut self, written: Vec<Segment>) -> Result<Vec<Segment>, Error> {
        for (at, span) in self
            .owners
            .into_values()
            .filter(|it| it.is_kept)
            .flat_map(|it| it.spans)
        {
            let Earlier {
                included, reused, ..
            } = &mut self.earlier[at];
            span.filter(|record| included.get(*record))
                .for_each(|record| reused.set(record));
        }
        let (mut segments, mut first) = (Vec::new(), 0);
        for Earlier {
            mut segment,
            reused,
            ..
        } in self.earlier
        {
            segment.include(&reused)?;
            segments.push(segment);
        }
        for mut segment in written {
            let (mut bitmap, end) = (included(&segment)?, first + segment.records);
            for record in self
                .discarded
                .iter()
                .flat_map(|it| it.start.max(first)..it.end.min(end))
            {
                bitmap.clear((record - first) as usize);
            }
            segment.include(&bitmap)?;
            segments.push(segment);
            first = end;
        }
        segments.retain(|segment| segment.keys > 0);
        Ok(segments)
    }
}
