//! The demo's directory: temporary, or kept in the user's data directory.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::ports::Ports;
use super::regions::Site;
use crate::support::errors::Usage;

/// The saved state of a persistent cluster, which lets its nodes keep their addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedCluster {
    pub(crate) nodes: Vec<Ports>,
    /// The `--base-port` of its first start, from which its Redis ports follow.
    #[serde(default)]
    pub(crate) base_port: Option<u16>,
    /// Numbers of the nodes that have left the ring.
    #[serde(default)]
    pub(crate) left: Vec<usize>,
    /// The site of each node; empty without regions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sites: Vec<Site>,
}

const CLUSTER_FILE: &str = "demo.json";
const LOCK_FILE: &str = "demo.lock";
/// Name prefix of temporary directories.
const PREFIX: &str = "torc-demo-";

/// The directory that holds a demo's nodes.
#[derive(Debug)]
pub(crate) struct Home {
    pub(crate) path: PathBuf,
    /// The name under which the directory is kept.
    pub(crate) name: Option<String>,
    /// Removed on exit, even after a panic. If the demo is killed, the next one finds the lock free and removes it.
    temporary: Option<TempDir>,
    /// Shows other demos that the directory is in use.
    _lock: File,
}

impl Home {
    pub(crate) fn open(keep: Option<&str>) -> anyhow::Result<Self> {
        let Some(name) = keep else {
            remove_leftovers();
            let directory =
                TempDir::with_prefix(PREFIX).context("cannot create a temporary directory")?;
            let path = directory.path().to_owned();
            let lock = lock(&path)?.context("the new temporary directory is already in use")?;
            return Ok(Self {
                name: None,
                temporary: Some(directory),
                path,
                _lock: lock,
            });
        };
        let is_name = (1..=64).contains(&name.len())
            && !name.starts_with('.')
            && name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
        if !is_name {
            bail!(Usage(format!(
                "--keep `{name}` is not a name of 1-64 letters, digits, - _ ."
            )));
        }
        let path = data_home()?.join("torc/demo").join(name);
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let Some(lock) = lock(&path)? else {
            bail!("another demo is running with --keep {name}; stop it, or use another name");
        };
        Ok(Self {
            name: Some(name.to_owned()),
            temporary: None,
            path,
            _lock: lock,
        })
    }

    /// Loads the cluster that was saved in this directory, if any.
    pub(crate) fn load(&self) -> anyhow::Result<Option<SavedCluster>> {
        let path = self.path.join(CLUSTER_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        let saved = serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is corrupt; remove {} to start over",
                path.display(),
                self.path.display()
            )
        })?;
        Ok(Some(saved))
    }

    /// Saves the description of a kept cluster. Call this once the cluster has formed.
    pub(crate) fn save(&self, saved: &SavedCluster) -> anyhow::Result<()> {
        if self.name.is_none() {
            return Ok(());
        }
        let path = self.path.join(CLUSTER_FILE);
        let temporary = path.with_extension("new");
        fs::write(&temporary, serde_json::to_vec_pretty(saved)?)
            .and_then(|()| fs::rename(&temporary, &path))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Removes a temporary directory. Dropping removes it too, but ignores errors.
    pub(crate) fn close(&mut self) -> anyhow::Result<()> {
        let closed = self.temporary.take().map_or(Ok(()), TempDir::close);
        closed.with_context(|| format!("cannot remove {}", self.path.display()))
    }
}

/// Locks a directory; `None` if another process holds the lock. The lock is released when the process exits.
fn lock(directory: &Path) -> anyhow::Result<Option<File>> {
    let path = directory.join(LOCK_FILE);
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}

/// Removes the temporary directories of killed demos. After a failure, the next start tries again.
fn remove_leftovers() {
    let own = nix::unistd::geteuid().as_raw();
    for entry in fs::read_dir(std::env::temp_dir())
        .into_iter()
        .flatten()
        .flatten()
    {
        let path = entry.path();
        let is_own = entry.file_name().to_string_lossy().starts_with(PREFIX)
            // Without a lock file, another demo may still be creating the directory.
            && path.join(LOCK_FILE).is_file()
            && fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir() && found.uid() == own);
        if is_own && let Ok(Some(_held)) = lock(&path) {
            let _ = fs::remove_dir_all(&path);
        }
    }
}

fn data_home() -> anyhow::Result<PathBuf> {
    let absolute = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path: &PathBuf| path.is_absolute())
    };
    absolute("XDG_DATA_HOME")
        .or_else(|| absolute("HOME").map(|home| home.join(".local/share")))
        .context("cannot choose a data directory: neither XDG_DATA_HOME nor HOME is set")
}
