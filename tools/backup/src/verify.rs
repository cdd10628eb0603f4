//! Reads the files of backups and checks them against their manifests.

use std::collections::BTreeMap;

use torc_client::bulk::Entry;

use crate::manifest::{Bucket, Manifest, Segment};
use crate::{Error, Identities, Progress, Repository};

/// The problems found in a backup or a segment.
#[derive(Default)]
pub(crate) struct Findings {
    /// A message for each damaged file.
    pub(crate) damage: Vec<String>,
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

    /// Like [`Verifier::check`], and passes on the entries of each segment that it reads.
    pub(crate) async fn inspect(
        &mut self,
        manifest: &Manifest,
        visit: &mut dyn FnMut(&Bucket, Vec<Entry>),
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<Findings, Error> {
        let step = format!("verifying {}", manifest.id);
        let total = manifest.summary().keys.max(1);
        let (mut keys, mut all) = (0, Findings::default());
        for bucket in &manifest.buckets {
            for segment in &bucket.segments {
                let path = &segment.data.path;
                if !self.checked.contains_key(path) {
                    let (entries, found) = self.read(segment).await?;
                    visit(bucket, entries);
                    self.checked.insert(path.clone(), found);
                }
                let found = &self.checked[path];
                all.damage.extend_from_slice(&found.damage);
                all.has_wrong_key |= found.has_wrong_key;
                keys += segment.keys;
                progress(Progress {
                    step: &step,
                    keys,
                    fraction: Some(keys as f64 / total as f64),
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
