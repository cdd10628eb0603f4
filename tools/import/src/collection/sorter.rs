//! Sorts more items than fit in memory: sorted runs go to a temporary file, and are merged while they are read.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// The memory of an item besides its text, in bytes.
const ITEM_BYTES: usize = 64;

pub(super) struct Sorter {
    run_bytes: usize,
    items: Vec<(u128, String)>,
    bytes: usize,
    /// Each item is its key, its length and its text.
    file: File,
    runs: Vec<Range<u64>>,
}

struct Run<'a>(&'a File, Range<u64>);

impl Read for Run<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (buffer.len() as u64).min(self.1.end - self.1.start) as usize;
        let read = self.0.read_at(&mut buffer[..len], self.1.start)?;
        self.1.start += read as u64;
        Ok(read)
    }
}

/// The items in order of their keys.
pub(crate) struct Sorted<'a> {
    runs: Vec<BufReader<Run<'a>>>,
    /// The key of each run's next item.
    keys: BinaryHeap<Reverse<(u128, usize)>>,
}

impl Sorter {
    pub(super) fn new(run_bytes: usize) -> io::Result<Self> {
        Ok(Self {
            run_bytes,
            items: Vec::new(),
            bytes: 0,
            file: tempfile::tempfile()?,
            runs: Vec::new(),
        })
    }

    pub(super) fn push(&mut self, key: u128, text: String) -> io::Result<()> {
        self.bytes += ITEM_BYTES + text.len();
        self.items.push((key, text));
        if self.bytes >= self.run_bytes {
            self.flush()
        } else {
            Ok(())
        }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        let (start, mut out) = (self.file.stream_position()?, BufWriter::new(&self.file));
        self.items.sort_unstable_by_key(|(key, _)| *key);
        for (key, text) in std::mem::take(&mut self.items) {
            for part in [
                &key.to_le_bytes()[..],
                &text.len().to_le_bytes(),
                text.as_bytes(),
            ] {
                out.write_all(part)?;
            }
        }
        self.runs.push(start..out.into_inner()?.stream_position()?);
        self.bytes = 0;
        Ok(())
    }

    /// Reads the items that were flushed.
    pub(super) fn sorted(&self) -> io::Result<Sorted<'_>> {
        let runs = self
            .runs
            .iter()
            .map(|run| BufReader::new(Run(&self.file, run.clone())));
        let mut sorted = Sorted {
            runs: runs.collect(),
            keys: BinaryHeap::new(),
        };
        (0..self.runs.len()).try_for_each(|run| sorted.read_key(run))?;
        Ok(sorted)
    }
}

impl Sorted<'_> {
    fn read_key(&mut self, at: usize) -> io::Result<()> {
        let (run, mut key) = (&mut self.runs[at], [0; 16]);
        if !run.buffer().is_empty() || !run.get_ref().1.is_empty() {
            run.read_exact(&mut key)?;
            self.keys.push(Reverse((u128::from_le_bytes(key), at)));
        }
        Ok(())
    }

    pub(crate) fn next(&mut self) -> io::Result<Option<(u128, Vec<u8>)>> {
        let Some(Reverse((key, at))) = self.keys.pop() else {
            return Ok(None);
        };
        let mut len = [0; size_of::<usize>()];
        self.runs[at].read_exact(&mut len)?;
        let mut text = vec![0; usize::from_le_bytes(len)];
        self.runs[at].read_exact(&mut text)?;
        self.read_key(at)?;
        Ok(Some((key, text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_merged_in_order() {
        let mut sorter = Sorter::new(10_000).unwrap();
        for key in (0..1_009).map(|n| n * 577 % 1_009) {
            sorter.push(key, "x".repeat(key as usize)).unwrap();
        }
        sorter.flush().unwrap();
        let mut merged = sorter.sorted().unwrap();
        let found = std::iter::from_fn(|| merged.next().unwrap());
        assert!(found.eq((0..1_009).map(|key| (key, vec![b'x'; key as usize]))));
    }
}
