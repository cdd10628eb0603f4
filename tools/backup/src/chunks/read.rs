//! Reads a collection's chunks in order. Those that one backup wrote (a run) are sorted, so it merges the runs, with one
//! segment of each in memory.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use torc_client::bulk::Entry;
use torc_client::collection::{Header, Item};

use super::{Head, items, position};
use crate::manifest::Segment;
use crate::{Error, Identities, Repository};

/// Where the chunks of one bucket's collections are.
#[derive(Default)]
pub(crate) struct Catalog(HashMap<Bytes, Found>);

#[derive(Default)]
struct Found {
    /// Positions among the bucket's segments of chunks.
    segments: Vec<usize>,
    items: u64,
}

impl Catalog {
    /// Adds a chunk's record, and returns the length of its largest element if that exceeds `known_bytes`.
    pub(crate) fn add(&mut self, segment: usize, record: &Entry, known_bytes: usize) -> usize {
        let (found, items) = (
            self.0
                .entry(Bytes::copy_from_slice(&record.key))
                .or_default(),
            items(record),
        );
        found.items += items.len() as u64;
        if found.segments.last() != Some(&segment) {
            found.segments.push(segment);
        }
        let mut header = Header::default();
        header
            .kind
            .extend(record.values.first().map(|it| &*it.content_type));
        let longer = items.iter().filter(|item| item.get().len() > known_bytes);
        longer
            .map(|item| header.element_bytes(item))
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn is_complete(&self, key: &[u8], head: &Head) -> bool {
        self.0
            .get(key)
            .is_some_and(|found| found.items == head.header.length)
    }
}

#[derive(Default)]
struct Run<'a> {
    /// The path and the records of the segment that was read last. The next key is likely to need it too.
    loaded: (&'a str, Vec<Entry>),
    /// The current key's further chunks in that segment, and its further segments by path.
    chunks: VecDeque<Entry>,
    segments: BTreeMap<&'a str, &'a Segment>,
}

pub(crate) struct ChunkReader<'a> {
    repository: &'a Repository,
    identities: &'a Identities,
    segments: &'a [Segment],
    catalog: &'a Catalog,
    key: Bytes,
    runs: BTreeMap<&'a str, Run<'a>>,
}

impl<'a> ChunkReader<'a> {
    pub(crate) fn new(
        repository: &'a Repository,
        identities: &'a Identities,
        segments: &'a [Segment],
        catalog: &'a Catalog,
    ) -> Self {
        Self {
            repository,
            identities,
            segments,
            catalog,
            key: Bytes::new(),
            runs: BTreeMap::new(),
        }
    }

    /// Moves to the first chunk of a key.
    pub(crate) fn start(&mut self, key: &Bytes) {
        self.key = key.clone();
        for run in self.runs.values_mut() {
            (run.chunks, run.segments) = Default::default();
        }
        for &at in self.catalog.0.get(key).iter().flat_map(|it| &it.segments) {
            let segment = &self.segments[at];
            let run = self.runs.entry(segment.origin()).or_default();
            run.segments.insert(&segment.data.path, segment);
        }
    }

    /// Returns the items of the key's next chunk.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Item>>, Error> {
        for run in self.runs.values_mut() {
            while run.chunks.is_empty()
                && let Some((path, segment)) = run.segments.pop_first()
            {
                if run.loaded.0 != path {
                    run.loaded = Default::default();
                    let data = self.repository.read(&segment.data).await?;
                    run.loaded = (path, self.identities.open(segment, data)?);
                }
                run.chunks
                    .extend(run.loaded.1.iter().filter(|it| it.key == self.key).cloned());
            }
        }
        let queues = self
            .runs
            .values_mut()
            .map(|run| &mut run.chunks)
            .filter(|it| !it.is_empty());
        let first = queues.min_by(|a, b| position(&a[0]).cmp(&position(&b[0])));
        Ok(first.and_then(VecDeque::pop_front).as_ref().map(items))
    }
}
