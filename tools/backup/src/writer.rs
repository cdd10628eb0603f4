//! Collects records into segments and uploads them in the background.

use std::collections::VecDeque;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use torc_client::bulk::Fetched;

use crate::base::Fingerprint;
use crate::manifest::{RAW_BYTES_MAX, Segment};
use crate::pace::Task;
use crate::records::{self, RECORDS_MAX};
use crate::{Error, Recipients, Repository};

/// Total size of records at which a segment is closed.
const SEGMENT_BYTES: usize = 8 << 20;
const UPLOADS_MAX: usize = 3;
/// The length at which the keys of [`Segment::range`] are cut.
const RANGE_KEY_BYTES: usize = 24;

pub(crate) struct SegmentWriter {
    repository: Repository,
    recipients: Recipients,
    path_prefix: String,
    data: Vec<u8>,
    index: Vec<Fingerprint>,
    range: Option<[Vec<u8>; 2]>,
    started: u32,
    uploads: VecDeque<Task<Result<Segment, Error>>>,
    uploaded: Vec<Segment>,
}

impl SegmentWriter {
    pub(crate) fn new(
        repository: &Repository,
        recipients: &Recipients,
        backup: &str,
        name: impl std::fmt::Display,
    ) -> Self {
        Self {
            repository: repository.clone(),
            recipients: recipients.clone(),
            path_prefix: format!("data/{backup}/{name}"),
            data: Vec::new(),
            index: Vec::new(),
            range: None,
            started: 0,
            uploads: VecDeque::new(),
            uploaded: Vec::new(),
        }
    }

    pub(crate) async fn push(
        &mut self,
        read: &Fetched,
        fingerprint: Fingerprint,
    ) -> Result<(), Error> {
        if self.data.is_empty() {
            self.data.reserve(SEGMENT_BYTES + (64 << 10));
        }
        records::encode(&mut self.data, &read.entry, read.revision.unwrap_or(0));
        self.index.push(fingerprint);
        let key = &read.entry.key[..read.entry.key.len().min(RANGE_KEY_BYTES)];
        match &mut self.range {
            None => self.range = Some([key.to_vec(), key.to_vec()]),
            Some([lowest, _]) if *key < **lowest => key.clone_into(lowest),
            Some([_, highest]) if *key > **highest => key.clone_into(highest),
            Some(_) => {}
        }
        if self.data.len() as u64 > RAW_BYTES_MAX {
            let key = read.entry.key.escape_ascii();
            return Err(Error::Refused(format!(
                "the values of key `{key}` are too large for a backup"
            )));
        }
        if self.data.len() > 2 * SEGMENT_BYTES {
            self.flush(0).await?;
        } else if self.data.len() >= SEGMENT_BYTES || self.index.len() == RECORDS_MAX {
            self.flush(UPLOADS_MAX - 1).await?;
        }
        Ok(())
    }

    /// Closes the current segment, then waits until at most `pending_max` uploads are running.
    pub(crate) async fn flush(&mut self, pending_max: usize) -> Result<(), Error> {
        if !self.index.is_empty() {
            self.start_upload();
        }
        self.collect(pending_max).await
    }

    /// Returns the segments whose upload has finished since the last call.
    pub(crate) async fn take_uploaded(&mut self) -> Result<Vec<Segment>, Error> {
        self.collect(UPLOADS_MAX).await?;
        Ok(std::mem::take(&mut self.uploaded))
    }

    async fn collect(&mut self, pending_max: usize) -> Result<(), Error> {
        while (self.uploads.len() > pending_max
            || self.uploads.front().is_some_and(Task::is_finished))
            && let Some(upload) = self.uploads.pop_front()
        {
            self.uploaded.push(upload.await?);
        }
        Ok(())
    }

    fn start_upload(&mut self) {
        self.started += 1;
        let stem = format!("{}-{:07}", self.path_prefix, self.started);
        let (data, index) = (
            std::mem::take(&mut self.data),
            std::mem::take(&mut self.index),
        );
        let (repository, recipients) = (self.repository.clone(), self.recipients.clone());
        let range = self
            .range
            .take()
            .map(|keys| keys.map(|key| STANDARD.encode(key)));
        self.uploads.push_back(Task::spawn(async move {
            let (raw_bytes, records) = (data.len() as u64, index.len() as u64);
            let encrypted = !recipients.names.is_empty();
            let path = format!("{stem}.zst{}", if encrypted { ".age" } else { "" });
            let sealed = recipients
                .seal(data)
                .map_err(|error| Error::io(format!("encode {path}"), error))?;
            Ok(Segment {
                data: repository.write(path, sealed).await?,
                index: repository
                    .write(format!("{stem}.idx"), index.into_flattened())
                    .await?,
                encrypted,
                raw_bytes,
                records,
                keys: records,
                included: None,
                range: range.filter(|_| !encrypted),
            })
        }));
    }
}
