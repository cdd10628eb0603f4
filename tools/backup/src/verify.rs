//! Reads the files of backups and checks them against their manifests.

use std::collections::BTreeMap;

use torc_client::bulk::Entry;

use crate::manifest::{Manifest, Segment};
use crate::{Error, Identities, Progress, Repository};

/// The problems found in a backup or a segment.
#[derive(Default)]
pub(crate) struct Findings {
    /// A message for each damaged file.
    pub(crate) damage: Vec<String>,
    /// The paths of the data files among them that hold keys. Lost chunks show in their collections.
    pub(crate) lost: Vec<String>,
    /// Whether an intact file is encrypted to another key.
    pub(crate) has_wrong_key: bool,
}

/// Reads each segment once, however many backups share it.
pub(crate) struct Verifier<'a> {
    repository: &'a Repository,
    identities: &'a Identities,
    /// Results so far, by the path of the data file.
    checked: BTreeMap<String, Findings>,
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(repository: &'a Repository, identities: &'a Identities) -> Self {
        Self {
            repository,
            identities,
            checked: BTreeMap::new(),
        }
    }

    pub(crate) async fn check(
        &mut self,
        manifest: &Manifest,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<Findings, Error> {
        self.inspect(manifest, &mut |_, _| {}, progress).await
    }

    /// Like [`Verifier::check`], and passes on the entries of each segment that it reads, after the position of its bucket
    /// and, if it holds chunks, its position among those.
    pub(crate) async fn inspect(
        &mut self,
        manifest: &Manifest,
        visit: &mut dyn FnMut((usize, Option<usize>), Vec<Entry>),
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<Findings, Error> {
        let step = format!("verifying {}", manifest.id);
        let total = manifest.segments().count();
        let (mut keys, mut done, mut all) = (0, 0, Findings::default());
        for (bucket_at, bucket) in manifest.buckets.iter().enumerate() {
            for (at, segment) in bucket.all_segments().enumerate() {
                let chunks_at = at.checked_sub(bucket.segments.len());
                let path = &segment.data.path;
                if !self.checked.contains_key(path) {
                    let (entries, found) = self.read(segment).await?;
                    visit((bucket_at, chunks_at), entries);
                    self.checked.insert(path.clone(), found);
                }
                let found = &self.checked[path];
                all.damage.extend_from_slice(&found.damage);
                all.has_wrong_key |= found.has_wrong_key;
                all.lost
                    .extend(found.lost.iter().filter(|_| chunks_at.is_none()).cloned());
                keys += if chunks_at.is_none() { segment.keys } else { 0 };
                done += 1;
                progress(Progress {
                    step: &step,
                    keys,
                    fraction: Some(f64::from(done) / total as f64),
                });
            }
        }
        Ok(all)
    }

    async fn read(&self, segment: &Segment) -> Result<(Vec<Entry>, Findings), Error> {
        let (data, index) = tokio::join!(
            self.repository.read(&segment.data),
            self.repository.read(&segment.index)
        );
        let opened = match data {
            Ok(data) if self.identities.can_open(segment) => self.identities.open(segment, data),
            other => other.map(|_| Vec::new()),
        };
        let (entries, data_error) = match opened {
            Ok(entries) => (entries, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        let mut found = Findings::default();
        found
            .lost
            .extend(data_error.as_ref().map(|_| segment.data.path.clone()));
        for error in data_error.into_iter().chain(index.err()) {
            match error {
                Error::Damaged { .. } => found.damage.push(error.to_string()),
                Error::WrongKey => found.has_wrong_key = true,
                other => return Err(other),
            }
        }
        Ok((entries, found))
    }
}
