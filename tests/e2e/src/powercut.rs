//! Rebuilds a possible state of a disk after a power cut, from the journal of a process's changes.
//!
//! The model follows POSIX, not a particular file system. An fsync of a file persists its contents as of the call,
//! but not its name. An fsync of a directory persists its entries. Later changes may or may not reach the disk. A
//! prefix of a file's changes survives; of the rest, single pages may survive, or parts of them, or only the length
//! (the data then reads as zeros). A prefix of a directory's changes survives. These choices are random, so every cut
//! differs.
//!
//! Source for the allowed outcomes: Pillai et al., "All file systems are not created equal" (2014).

mod journal;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use journal::{Change, Entry, read};

use crate::workload::Random;

const PAGE: usize = 4096;
const SECTOR: usize = 512;

/// The index of a file in the model, independent of its names.
type FileId = usize;

/// A disk's durable state, and the changes that have not been synced.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    files: Vec<File>,
    directories: BTreeMap<String, Directory>,
    /// The file that each inode number currently refers to.
    inodes: BTreeMap<u64, FileId>,
}

#[derive(Debug, Clone, Default)]
struct File {
    synced: Vec<u8>,
    pending: Vec<(u64, FileChange)>,
}

#[derive(Debug, Clone)]
enum FileChange {
    Write { offset: usize, data: Vec<u8> },
    Length(usize),
}

#[derive(Debug, Clone, Default)]
struct Directory {
    synced: DirEntries,
    pending: Vec<(u64, EntryChange)>,
}

type DirEntries = BTreeMap<String, DirEntry>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirEntry {
    File(FileId),
    Directory,
}

#[derive(Debug, Clone)]
enum EntryChange {
    Set(String, DirEntry),
    Remove(String),
}

/// Counts of the changes that a power cut lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lost {
    /// Changes to file contents that did not reach the disk.
    pub contents: u64,
    /// Writes that reached the disk in part.
    pub torn: u64,
    /// Changes to directory entries that did not reach the disk.
    pub names: u64,
}

impl Lost {
    /// Adds the counts of another cut.
    pub fn add(&mut self, other: Self) {
        self.contents += other.contents;
        self.torn += other.torn;
        self.names += other.names;
    }
}

impl Disk {
    /// Loads the current contents of `root`, all marked as durable.
    ///
    /// # Errors
    /// If a file or directory cannot be read.
    pub fn of(root: &Path) -> io::Result<Self> {
        let mut disk = Self::default();
        disk.load_directory(root, "")?;
        Ok(disk)
    }

    fn load_directory(&mut self, root: &Path, directory: &str) -> io::Result<()> {
        self.directories
            .insert(directory.to_owned(), Directory::default());
        for found in fs::read_dir(join_under(root, directory))? {
            let found = found?;
            let name = found.file_name().to_string_lossy().into_owned();
            let named = if found.file_type()?.is_dir() {
                self.load_directory(root, &format!("{directory}/{name}"))?;
                DirEntry::Directory
            } else {
                let file_id = self.new_file(fs::read(found.path())?);
                self.inodes
                    .insert(std::os::unix::fs::DirEntryExt::ino(&found), file_id);
                DirEntry::File(file_id)
            };
            self.directory(directory).synced.insert(name, named);
        }
        Ok(())
    }

    fn new_file(&mut self, synced: Vec<u8>) -> FileId {
        self.files.push(File {
            synced,
            pending: Vec::new(),
        });
        self.files.len() - 1
    }

    fn directory(&mut self, path: &str) -> &mut Directory {
        self.directories.entry(path.to_owned()).or_default()
    }

    /// Replays the journal. Panics if it refers to an unknown file: the shim has then missed a change, and the result
    /// would be meaningless.
    pub fn follow(&mut self, journal: &[Entry]) {
        for entry in journal {
            self.replay(entry);
        }
    }

    fn replay(
        &mut self,
        Entry {
            number,
            inode,
            change,
        }: &Entry,
    ) {
        match change {
            Change::Create { path } => {
                let file_id = self.new_file(Vec::new());
                self.inodes.insert(*inode, file_id);
                self.name(*number, path, Some(DirEntry::File(file_id)));
            }
            Change::Write { offset, data } => {
                let (offset, data) = (*offset as usize, data.clone());
                self.file(*inode)
                    .pending
                    .push((*number, FileChange::Write { offset, data }));
            }
            Change::Truncate { len } => {
                let length = FileChange::Length(*len as usize);
                self.file(*inode).pending.push((*number, length));
            }
            Change::SyncFile => {
                let file = self.file(*inode);
                let covered = file
                    .pending
                    .iter()
                    .take_while(|(at, _)| at <= number)
                    .count();
                for (_, content) in file.pending.drain(..covered) {
                    content.apply(&mut file.synced);
                }
            }
            Change::SyncFolder { path } => {
                let directory = self.directory(path);
                let covered = directory
                    .pending
                    .iter()
                    .take_while(|(at, _)| at <= number)
                    .count();
                for (_, entry_change) in directory.pending.drain(..covered) {
                    entry_change.apply(&mut directory.synced);
                }
            }
            Change::Rename { from, to } => {
                let named = self.named(from);
                if named == DirEntry::Directory {
                    let moved = self.directories.remove(from).unwrap_or_default();
                    self.directories.insert(to.clone(), moved);
                }
                self.name(*number, to, Some(named));
                self.name(*number, from, None);
            }
            Change::Link { from, to } => {
                let named = self.named(from);
                self.name(*number, to, Some(named));
            }
            Change::Unlink { path } | Change::RemoveFolder { path } => {
                self.name(*number, path, None);
            }
            Change::MakeFolder { path } => {
                self.directories.insert(path.clone(), Directory::default());
                self.name(*number, path, Some(DirEntry::Directory));
            }
        }
    }

    fn file(&mut self, inode: u64) -> &mut File {
        let file_id = self.inodes.get(&inode);
        let file_id = file_id
            .unwrap_or_else(|| panic!("the journal changes inode {inode}, which it never opened"));
        &mut self.files[*file_id]
    }

    fn named(&self, path: &str) -> DirEntry {
        let (directory, name) = split(path);
        let names = self
            .directories
            .get(directory)
            .map(Directory::now)
            .unwrap_or_default();
        *names
            .get(name)
            .unwrap_or_else(|| panic!("the journal moves {path}, which it never created"))
    }

    fn name(&mut self, number: u64, path: &str, named: Option<DirEntry>) {
        let (directory, name) = split(path);
        let entry_change = match named {
            Some(named) => EntryChange::Set(name.to_owned(), named),
            None => EntryChange::Remove(name.to_owned()),
        };
        self.directory(directory)
            .pending
            .push((number, entry_change));
    }

    /// Persists all pending changes, as when a process is killed but the machine keeps running.
    pub fn settle(&mut self) {
        for file in &mut self.files {
            for (_, content) in file.pending.drain(..) {
                content.apply(&mut file.synced);
            }
        }
        for directory in self.directories.values_mut() {
            for (_, entry_change) in directory.pending.drain(..) {
                entry_change.apply(&mut directory.synced);
            }
        }
    }

    /// Simulates a power cut: a random part of the pending changes reaches the disk.
    pub fn cut(&mut self, random: &mut Random) -> Lost {
        let mut lost = Lost::default();
        for file in &mut self.files {
            lost.add(file.cut(random));
        }
        for directory in self.directories.values_mut() {
            let kept = random.below(directory.pending.len() + 1);
            lost.names += (directory.pending.len() - kept) as u64;
            for (_, entry_change) in directory.pending.drain(..).take(kept) {
                entry_change.apply(&mut directory.synced);
            }
        }
        lost
    }

    /// Writes the durable state into `root`, which must not exist yet.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_to(&self, root: &Path) -> io::Result<()> {
        self.write_directory(root, "")
    }

    fn write_directory(&self, root: &Path, directory: &str) -> io::Result<()> {
        let path = join_under(root, directory);
        fs::create_dir(&path)?;
        let Some(known) = self.directories.get(directory) else {
            return Ok(());
        };
        for (name, named) in &known.synced {
            match named {
                DirEntry::File(file_id) => {
                    fs::write(path.join(name), &self.files[*file_id].synced)?;
                }
                DirEntry::Directory => {
                    self.write_directory(root, &format!("{directory}/{name}"))?;
                }
            }
        }
        Ok(())
    }

    /// Describes each difference between this settled disk and `root`. There are none if the journal is complete.
    ///
    /// # Errors
    /// If a file or directory cannot be read.
    pub fn differences(&self, root: &Path) -> io::Result<Vec<String>> {
        let (mut modelled, mut on_disk) = (BTreeMap::new(), BTreeMap::new());
        self.list("", &mut modelled);
        let real = Self::of(root)?;
        real.list("", &mut on_disk);
        let mut found = Vec::new();
        for (path, bytes) in &modelled {
            match on_disk.get(path) {
                None => found.push(format!("{path} is only in the journal")),
                Some(real) if real != bytes => {
                    let at = real.iter().zip(bytes).take_while(|(a, b)| a == b).count();
                    let (here, there) = (bytes.len(), real.len());
                    found.push(format!("{path} differs from byte {at} on; {here} bytes in the journal, {there} on disk"));
                }
                Some(_) => {}
            }
        }
        let only_on_disk = on_disk.keys().filter(|path| !modelled.contains_key(*path));
        found.extend(only_on_disk.map(|path| format!("{path} is only on disk")));
        Ok(found)
    }

    fn list(&self, directory: &str, into: &mut BTreeMap<String, Vec<u8>>) {
        let Some(known) = self.directories.get(directory) else {
            return;
        };
        for (name, named) in &known.synced {
            let path = format!("{directory}/{name}");
            match named {
                DirEntry::File(file_id) => {
                    into.insert(path, self.files[*file_id].synced.clone());
                }
                DirEntry::Directory => self.list(&path, into),
            }
        }
    }
}

impl Directory {
    fn now(&self) -> DirEntries {
        let mut names = self.synced.clone();
        for (_, entry_change) in &self.pending {
            entry_change.clone().apply(&mut names);
        }
        names
    }
}

impl EntryChange {
    fn apply(self, names: &mut DirEntries) {
        match self {
            Self::Set(name, named) => {
                names.insert(name, named);
            }
            Self::Remove(name) => {
                names.remove(&name);
            }
        }
    }
}

impl FileChange {
    fn apply(self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write { offset, data } => write_at(bytes, offset, &data),
            Self::Length(len) => bytes.resize(len, 0),
        }
    }
}

fn write_at(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[offset..end].copy_from_slice(data);
}

impl File {
    fn cut(&mut self, random: &mut Random) -> Lost {
        let mut lost = Lost::default();
        let kept = random.below(self.pending.len() + 1);
        let mut pending = std::mem::take(&mut self.pending).into_iter();
        for (_, content) in pending.by_ref().take(kept) {
            content.apply(&mut self.synced);
        }
        // Half of the cuts are clean. In the others, single pages reach the disk out of order.
        let is_torn = random.below(2) == 0;
        for (_, content) in pending {
            lost.contents += 1;
            if !is_torn {
                continue;
            }
            match content {
                FileChange::Write { offset, data } => {
                    lost.torn += u64::from(self.keep_pieces(offset, &data, random));
                }
                // The length persists without the data, which reads as zeros.
                FileChange::Length(len) if len > self.synced.len() && random.below(2) == 0 => {
                    self.synced.resize(len, 0);
                }
                FileChange::Length(_) => {}
            }
        }
        lost
    }

    /// Keeps some pages of a write, the last one perhaps in part, or its length alone.
    fn keep_pieces(&mut self, offset: usize, data: &[u8], random: &mut Random) -> bool {
        let mut kept = false;
        let mut start = 0;
        while start < data.len() {
            let end = ((offset + start) / PAGE + 1) * PAGE - offset;
            let page = &data[start..end.min(data.len())];
            match random.below(6) {
                0 => {
                    write_at(&mut self.synced, offset + start, page);
                    kept = true;
                }
                1 => {
                    let sectors = random.below(PAGE / SECTOR) * SECTOR;
                    write_at(
                        &mut self.synced,
                        offset + start,
                        &page[..sectors.min(page.len())],
                    );
                    kept |= sectors > 0;
                }
                2 if self.synced.len() < offset + start + page.len() => {
                    self.synced.resize(offset + start + page.len(), 0);
                    kept = true;
                }
                _ => {}
            }
            start += page.len();
        }
        kept
    }
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

fn join_under(root: &Path, directory: &str) -> PathBuf {
    root.join(directory.trim_start_matches('/'))
}

#[cfg(test)]
mod tests;
