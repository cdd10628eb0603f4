//! What the mirror remembers of large collections between its runs: one file for each, beside the cursor file.
//!
//! A file counts only while the target has the ETag that it names. So a lost or outdated one only causes a whole copy.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use torc_client::bulk::Entry;
use torc_client::plural;
use xxhash_rust::xxh3::xxh3_128;

/// Ends the name of a file that names a key that is damaged in the source.
const DAMAGED: &str = ".damaged";
const EXAMPLES_MAX: usize = 10;

/// The state that the target was given last.
#[derive(Serialize, Deserialize)]
pub(super) struct LastCopy {
    pub(super) etag: String,
    /// Covers all but the items.
    pub(super) metadata: String,
    /// The digest and the length of each chunk.
    pub(super) chunks: Vec<(String, u64)>,
}

pub(super) struct Copies {
    directory: PathBuf,
    files: BTreeSet<OsString>,
}

fn file_name(key: &[u8], suffix: &str) -> OsString {
    format!("{:032x}{suffix}", xxh3_128(key)).into()
}

impl Copies {
    pub(super) fn load(directory: PathBuf) -> anyhow::Result<Self> {
        let files = match fs::read_dir(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            files => files.and_then(|files| files.map(|file| Ok(file?.file_name())).collect()),
        };
        let files = files.with_context(|| format!("cannot read {}", directory.display()))?;
        Ok(Self { directory, files })
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<LastCopy> {
        let name = self.files.get(&file_name(key, ""))?;
        serde_json::from_slice(&fs::read(self.directory.join(name)).ok()?).ok()
    }

    pub(super) fn set(&mut self, key: &[u8], copy: &LastCopy) -> anyhow::Result<()> {
        self.remove(key)?;
        self.write(file_name(key, ""), &serde_json::to_vec(copy)?)
    }

    pub(super) fn set_damaged(&mut self, entry: &Entry) -> anyhow::Result<()> {
        self.write(file_name(&entry.key, DAMAGED), &entry.key)
    }

    /// Fails while a key that was damaged has been neither replaced nor deleted.
    pub(super) fn fail_if_damaged(&self) -> anyhow::Result<()> {
        let damaged = self
            .files
            .iter()
            .filter(|it| it.to_string_lossy().ends_with(DAMAGED));
        let keys = damaged
            .clone()
            .take(EXAMPLES_MAX)
            .flat_map(|name| fs::read(self.directory.join(name)));
        let (names, count): (Vec<_>, _) = (
            keys.map(|key| key.escape_ascii().to_string()).collect(),
            damaged.count(),
        );
        ensure!(
            count == 0,
            "the copy is current except for {} of the source: {}",
            plural(count, "damaged collection"),
            names.join(", ")
        );
        Ok(())
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> anyhow::Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        ["", DAMAGED]
            .into_iter()
            .try_for_each(|suffix| self.delete(&file_name(key, suffix)))
    }

    pub(super) fn clear(&mut self) -> anyhow::Result<()> {
        self.files
            .clone()
            .iter()
            .try_for_each(|name| self.delete(name))
    }

    fn write(&mut self, name: OsString, content: &[u8]) -> anyhow::Result<()> {
        let path = self.directory.join(&name);
        self.files.insert(name);
        let written = fs::create_dir_all(&self.directory).and_then(|()| fs::write(&path, content));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    fn delete(&mut self, name: &OsString) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        match self.files.remove(name).then(|| fs::remove_file(&path)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).context(format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }
}
