//! The destination of backups: a directory or a prefix in an S3 bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreExt as _, RetryConfig};

use crate::Error;
use crate::manifest::{CHECKSUM_MISMATCH, File, Manifest, checksum, origin, rfc3339};
use crate::pace::{RETRY_TIMEOUT, now_ms};

const MANIFEST_BYTES_MAX: u64 = 1 << 30;
const MARKERS: &str = "completed";
const PIN_INFIX: &str = ".restore-";
/// How long a pin protects its backup after the restore was last started.
const PIN_LIFETIME_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// Returns the path of a backup's marker: an empty file that shows that its manifest must exist.
pub(crate) fn marker(id: &str) -> String {
    format!("{MARKERS}/{id}")
}

/// Returns the path of a pin: an empty file that shows that the restore `job` is using a backup. It is among the
/// markers, because a directory that the restoring user created could be closed to the user who prunes.
pub(crate) fn pin(id: &str, job: &str) -> String {
    format!("{}{PIN_INFIX}{job}", marker(id))
}

/// Ends the message of an error that a damaged backup causes.
pub(crate) fn give_up(id: &str) -> String {
    format!("to give that backup up, run `torc backup delete DEST {id}`")
}

/// A backup destination. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    pub(crate) name: String,
    directory: Option<PathBuf>,
}

/// Whether a manifest belongs to a finished backup, or to one that is running or was interrupted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Running,
    Complete,
}

impl State {
    fn directory(self) -> &'static str {
        match self {
            Self::Running => "partial",
            Self::Complete => "manifests",
        }
    }

    pub(crate) fn path(self, id: &str) -> String {
        format!("{}/{id}.json", self.directory())
    }
}

/// The files of a repository, excluding those whose names are not torc's.
pub(crate) struct Listing {
    /// Size of each segment file.
    pub(crate) files: BTreeMap<String, u64>,
    /// Backups that are running or were interrupted, oldest first.
    pub(crate) running: Vec<String>,
    /// Backups that have a manifest or a marker, oldest first.
    pub(crate) complete: Vec<String>,
    manifests: BTreeSet<String>,
    markers: BTreeSet<String>,
    /// See [`crate::history::of`].
    pub(crate) history: tokio::sync::OnceCell<Vec<Manifest>>,
}

impl Repository {
    /// Opens a directory or `s3://bucket/prefix`. S3 is configured by `AWS_*` environment variables.
    ///
    /// # Errors
    /// When the directory does not exist, or the S3 settings are incomplete.
    pub fn open(destination: &str) -> Result<Self, Error> {
        let failed = |error: std::io::Error| Error::io(format!("open {destination}"), error);
        let directory = directory(destination)?;
        let store: Arc<dyn ObjectStore> = if let Some(directory) = &directory {
            std::fs::read_dir(directory).map_err(failed)?;
            let store = LocalFileSystem::new_with_prefix(directory)
                .map_err(|error| failed(error.into()))?;
            Arc::new(store.with_fsync(true).with_automatic_cleanup(true))
        } else {
            let location = destination.trim_start_matches("s3://");
            let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
            let prefix = Path::parse(prefix).ok().filter(|_| !bucket.is_empty());
            let prefix = prefix.ok_or_else(|| invalid_destination(destination))?;
            // Fails only if a provider is installed already.
            let _ = rustls::crypto::ring::default_provider().install_default();
            let builder = configure_s3(AmazonS3Builder::from_env())?.with_bucket_name(bucket);
            Arc::new(PrefixStore::new(
                builder.build().map_err(|error| failed(error.into()))?,
                prefix,
            ))
        };
        Ok(Self {
            store,
            name: destination.to_owned(),
            directory,
        })
    }

    /// Like [`Repository::open`], but creates a missing directory, readable only by its owner.
    ///
    /// # Errors
    /// When it cannot be created or opened.
    pub fn create(destination: &str) -> Result<Self, Error> {
        if let Some(directory) = directory(destination)? {
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory);
            created.map_err(|error| Error::io(format!("create {destination}"), error))?;
        }
        Self::open(destination)
    }

    /// Lists files in the reverse of the order in which a backup writes them, so that the listing includes the running
    /// or complete manifest of every segment and marker in it.
    pub(crate) async fn list(&self) -> Result<Listing, Error> {
        let markers = self.ids(MARKERS, "").await?;
        let mut files = self.sizes("data").await?;
        files.retain(|path, _| sequence(origin(path)).is_some());
        let running = self.ids(State::Running.directory(), ".json").await?;
        let manifests = self.ids(State::Complete.directory(), ".json").await?;
        Ok(Listing {
            files,
            running: running.into_iter().collect(),
            complete: manifests.union(&markers).cloned().collect(),
            manifests,
            markers,
            history: tokio::sync::OnceCell::new(),
        })
    }

    /// Returns the ids of the backups that unfinished restores have pinned.
    pub(crate) async fn restoring(&self) -> Result<BTreeSet<String>, Error> {
        let pins = self.pins().await?.into_iter();
        let live = pins.filter(|(_, is_live)| *is_live);
        Ok(live
            .filter_map(|(path, _)| Some(origin(&path).split_once(PIN_INFIX)?.0.to_owned()))
            .collect())
    }

    /// Returns the path of each pin, and whether it has yet to expire.
    pub(crate) async fn pins(&self) -> Result<Vec<(String, bool)>, Error> {
        let oldest = now_ms().saturating_sub(PIN_LIFETIME_MS).cast_signed();
        let listed = self.store.list(Some(&MARKERS.into())).map_ok(|file| {
            let is_live = file.last_modified.timestamp_millis() > oldest;
            (file.location.to_string(), is_live)
        });
        let listed: Result<Vec<_>, _> = listed.try_collect().await;
        let mut files = listed.map_err(|error| self.error("list", MARKERS, error))?;
        files.retain(|(path, _)| {
            let id = origin(path).split_once(PIN_INFIX);
            id.is_some_and(|(id, _)| sequence(id).is_some())
        });
        Ok(files)
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    pub(crate) async fn exists(&self, path: &str) -> Result<bool, Error> {
        match self.store.head(&path.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.error("read", path, error)),
        }
    }

    async fn sizes(&self, directory: &str) -> Result<BTreeMap<String, u64>, Error> {
        let listed = self
            .store
            .list(Some(&directory.into()))
            .map_ok(|file| (file.location.to_string(), file.size));
        listed
            .try_collect()
            .await
            .map_err(|error| self.error("list", directory, error))
    }

    async fn ids(&self, directory: &str, suffix: &str) -> Result<BTreeSet<String>, Error> {
        let files = self.sizes(directory).await?;
        let ids = files
            .keys()
            .filter_map(|path| origin(path).strip_suffix(suffix));
        Ok(ids
            .filter(|id| sequence(id).is_some())
            .map(str::to_owned)
            .collect())
    }

    /// Writes a file atomically and durably.
    pub(crate) async fn write(&self, path: String, content: Vec<u8>) -> Result<File, Error> {
        let file = File {
            bytes: content.len() as u64,
            blake3: checksum(&content),
            path,
        };
        match self
            .store
            .put(&file.path.as_str().into(), content.into())
            .await
        {
            Ok(_) => Ok(file),
            Err(error) => Err(self.error("write", &file.path, error)),
        }
    }

    /// Reads a file and verifies its checksum.
    pub(crate) async fn read(&self, file: &File) -> Result<Bytes, Error> {
        let content = self.get(&file.path, file.bytes).await?;
        if checksum(&content) != file.blake3 {
            return Err(Error::damaged(&file.path, CHECKSUM_MISMATCH));
        }
        Ok(content)
    }

    async fn get(&self, path: &str, bytes_max: u64) -> Result<Bytes, Error> {
        match self.store.get(&path.into()).await {
            Ok(found) if found.meta.size > bytes_max => Err(Error::damaged(
                path,
                format!("is corrupt: it is longer than {bytes_max} bytes"),
            )),
            Ok(found) => found
                .bytes()
                .await
                .map_err(|error| self.error("read", path, error)),
            Err(object_store::Error::NotFound { .. }) => Err(Error::damaged(path, "is missing")),
            Err(error) => Err(self.error("read", path, error)),
        }
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Error> {
        match self.store.delete(&path.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("delete", path, error)),
        }
    }

    /// Removes the temporary files of a killed backup from a directory; `object_store` hides them.
    pub(crate) fn remove_temporary_files(&self, id: &str) {
        let directory = self
            .directory
            .as_ref()
            .map(|root| root.join("data").join(id));
        for file in directory
            .iter()
            .flat_map(std::fs::read_dir)
            .flatten()
            .flatten()
        {
            if file.file_name().to_string_lossy().contains('#') {
                // A leftover only wastes space, and the next prune tries again.
                let _ = std::fs::remove_file(file.path());
            }
        }
    }

    pub(crate) async fn load(&self, state: State, id: &str) -> Result<Manifest, Error> {
        let path = state.path(id);
        let content = self.get(&path, MANIFEST_BYTES_MAX).await?;
        Manifest::decode(&content).map_err(|reason| Error::damaged(&path, reason))
    }

    pub(crate) async fn save(&self, state: State, manifest: &Manifest) -> Result<(), Error> {
        let content = manifest
            .encode()
            .map_err(|error| Error::io("encode the manifest", error))?;
        self.write(state.path(&manifest.id), content)
            .await
            .map(drop)
    }

    pub(crate) fn no_backups(&self) -> Error {
        Error::Refused(format!(
            "{} holds no complete backup: it has no manifest",
            self.name
        ))
    }

    fn error(&self, action: &str, path: &str, error: object_store::Error) -> Error {
        Error::io(format!("{action} {path} in {}", self.name), error)
    }
}

impl Listing {
    pub(crate) fn newest_id(&self) -> Option<&str> {
        let manifests = self
            .running
            .iter()
            .chain(&self.complete)
            .map(String::as_str);
        manifests
            .chain(self.files.keys().map(|path| origin(path)))
            .max()
    }

    /// Returns whether no backup began after this one, or together with it.
    pub(crate) fn is_sole_newest(&self, id: &str) -> bool {
        let mut all = self.running.iter().chain(&self.complete);
        all.all(|other| other == id || sequence(other) < sequence(id))
    }

    /// Returns an id that sorts after all others, regardless of the clock. The random part distinguishes concurrent
    /// backups.
    pub(crate) fn next_id(&self, now_ms: u64) -> String {
        let number = self.newest_id().and_then(sequence).unwrap_or(0) + 1;
        let time = id_time(now_ms);
        format!("{number:08}-{time}-{:06x}", rand::random::<u32>() >> 8)
    }

    /// Finds a complete backup by its id or sequence number.
    pub(crate) fn find(&self, wanted: &str) -> Result<&String, Error> {
        find(self.complete.iter(), wanted)
    }

    /// Like [`Self::find`], for any backup that has left a file.
    pub(crate) fn find_any(&self, wanted: &str) -> Result<String, Error> {
        let known = self.running.iter().chain(&self.complete);
        let mut ids: BTreeSet<&str> = known.map(String::as_str).collect();
        ids.extend(self.newest_without_manifest());
        find(ids.into_iter(), wanted).map(str::to_owned)
    }

    /// Returns the id of the newest backup if only its segments are left.
    pub(crate) fn newest_without_manifest(&self) -> Option<&str> {
        let mut known = self.running.iter().chain(&self.complete);
        self.newest_id().filter(|id| !known.any(|it| it == id))
    }

    /// Fails if the newest segments have no manifest, so that an older backup is not mistaken for the newest.
    pub(crate) fn check_newest_manifest(&self) -> Result<(), Error> {
        self.newest_without_manifest().map_or(Ok(()), |id| {
            let reason = format!("is missing; {}", give_up(id));
            Err(Error::damaged(&State::Complete.path(id), reason))
        })
    }

    /// Returns a message for each complete backup that lacks its manifest.
    pub(crate) fn missing_manifests(&self) -> impl Iterator<Item = String> {
        let ids = self.markers.difference(&self.manifests);
        ids.map(|id| {
            format!(
                "{} is missing; that backup cannot be restored",
                State::Complete.path(id)
            )
        })
    }

    /// Returns a message for each complete backup that lacks its marker, as a killed prune can leave it.
    pub(crate) fn missing_markers(&self) -> impl Iterator<Item = String> {
        let ids = self.manifests.difference(&self.markers);
        ids.filter(|id| !self.running.contains(id))
            .map(|id| format!("{} is missing; the backup is usable without it", marker(id)))
    }

    /// Fails unless the file exists and has the right size.
    pub(crate) fn check(&self, file: &File) -> Result<(), Error> {
        match self.files.get(&file.path) {
            Some(&bytes) if bytes == file.bytes => Ok(()),
            Some(_) => Err(Error::damaged(&file.path, "is corrupt: its size is wrong")),
            None => Err(Error::damaged(&file.path, "is missing")),
        }
    }
}

fn find<T: AsRef<str>>(ids: impl Iterator<Item = T>, wanted: &str) -> Result<T, Error> {
    let mut found =
        ids.filter(|id| id.as_ref() == wanted || sequence(id.as_ref()) == wanted.parse().ok());
    match (found.next(), found.next()) {
        (Some(id), None) => Ok(id),
        (Some(first), Some(second)) => Err(Error::Refused(format!(
            "backups {} and {} ran at the same time and share the number {wanted}; give a whole id",
            first.as_ref(),
            second.as_ref()
        ))),
        (None, _) => Err(Error::Refused(format!(
            "backup `{wanted}` does not exist; see `torc backup list`"
        ))),
    }
}

fn id_time(unix_ms: u64) -> String {
    rfc3339(unix_ms).replace(['-', ':'], "")
}

/// Returns whether the backup with this id began in a later second.
pub(crate) fn began_after(id: &str, unix_ms: u64) -> bool {
    id.split('-')
        .nth(1)
        .is_some_and(|time| *time > *id_time(unix_ms))
}

/// Returns the sequence number of a backup id, or `None` for any other name.
fn sequence(id: &str) -> Option<u64> {
    let has_shape = id.split('-').map(str::len).eq([8, 16, 6]) && id.contains("Z-");
    id.get(..8).filter(|_| has_shape)?.parse().ok()
}

/// Returns the directory that a destination names, or `None` for S3.
fn directory(destination: &str) -> Result<Option<PathBuf>, Error> {
    match destination.split_once("://") {
        Some(("s3", _)) => Ok(None),
        Some(("file", path)) => Ok(Some(path.into())),
        None if !destination.is_empty() && !destination.starts_with("s3:") => {
            Ok(Some(destination.into()))
        }
        _ => Err(invalid_destination(destination)),
    }
}

fn invalid_destination(destination: &str) -> Error {
    Error::Usage(format!(
        "`{destination}` is neither a directory nor s3://BUCKET/PREFIX"
    ))
}

/// Requires a named source of credentials. Without one, `object_store` would query the instance
/// metadata service, and a forgotten variable would end in an obscure timeout.
fn configure_s3(mut builder: AmazonS3Builder) -> Result<AmazonS3Builder, Error> {
    let sources: [&[S3Key]; 5] = [
        &[S3Key::AccessKeyId, S3Key::SecretAccessKey],
        &[S3Key::WebIdentityTokenFile, S3Key::RoleArn],
        &[S3Key::ContainerCredentialsRelativeUri],
        &[
            S3Key::ContainerCredentialsFullUri,
            S3Key::ContainerAuthorizationTokenFile,
        ],
        &[S3Key::MetadataEndpoint],
    ];
    if !sources.iter().any(|keys| {
        keys.iter()
            .all(|key| builder.get_config_value(key).is_some())
    }) {
        return Err(Error::Usage(
            "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_METADATA_ENDPOINT to use an instance role".to_owned(),
        ));
    }
    let endpoint = builder
        .get_config_value(&S3Key::S3Endpoint)
        .or_else(|| builder.get_config_value(&S3Key::Endpoint));
    match endpoint {
        Some(url) if url.starts_with("http://") => builder = builder.with_allow_http(true),
        Some(url) if !url.starts_with("https://") => {
            return Err(Error::Usage(format!(
                "the S3 endpoint `{url}` must start with https:// or http://"
            )));
        }
        _ => {}
    }
    // The default of 30 s is too short for a segment on a slow link.
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        builder = builder.with_config(S3Key::Client(ClientConfigKey::Timeout), "5m");
    }
    let retry = RetryConfig {
        backoff: BackoffConfig {
            max_backoff: Duration::from_secs(5),
            ..BackoffConfig::default()
        },
        // Only the time limits the attempts.
        max_retries: usize::MAX,
        retry_timeout: RETRY_TIMEOUT,
    };
    // Files are deleted one at a time, and some services lack `DeleteObjects`.
    Ok(builder.with_retry(retry).with_disable_bulk_delete(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_settings_need_complete_credentials() {
        let builder = AmazonS3Builder::new().with_access_key_id("id");
        assert!(matches!(
            configure_s3(builder.clone()),
            Err(Error::Usage(_))
        ));
        assert!(configure_s3(builder.with_secret_access_key("secret")).is_ok());
    }

    #[test]
    fn mistyped_url_is_rejected() {
        for destination in ["", "s3:/bucket", "gs://bucket"] {
            assert!(directory(destination).is_err(), "{destination}");
        }
    }
}
