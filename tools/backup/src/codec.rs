//! Compression and encryption of data files.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use torc_client::bulk::Entry;

use crate::manifest::Segment;
use crate::{Error, records};

const ZSTD_LEVEL: i32 = 1;

/// The age public keys that a backup is encrypted to; none for no encryption.
#[derive(Clone, Default)]
pub struct Recipients {
    pub(crate) names: Vec<String>,
    keys: Vec<Arc<dyn age::Recipient + Send + Sync>>,
}

impl Recipients {
    /// Parses `age1...` keys, classic or post-quantum.
    ///
    /// # Errors
    /// When one is not an age public key.
    #[allow(
        deprecated,
        reason = "the age-keygen of most distributions makes classic keys"
    )]
    pub fn parse(mut names: Vec<String>) -> Result<Self, Error> {
        names.sort();
        names.dedup();
        let mut keys: Vec<Arc<dyn age::Recipient + Send + Sync>> = Vec::new();
        for name in &names {
            if let Ok(key) = name.parse::<age::x25519::Recipient>() {
                keys.push(Arc::new(key));
            } else if let Ok(key) = name.parse::<age::pq::Recipient>() {
                keys.push(Arc::new(key));
            } else {
                // Not quoted: it may be the secret key.
                return Err(Error::Usage(
                    "--recipient must be an age public key (age1...), as printed by age-keygen"
                        .to_owned(),
                ));
            }
        }
        Ok(Self { names, keys })
    }

    /// Compresses records, then encrypts them if there are recipients.
    pub(crate) fn seal(&self, records: Vec<u8>) -> io::Result<Vec<u8>> {
        let compressed = zstd::bulk::compress(&records, ZSTD_LEVEL)?;
        drop(records);
        if self.keys.is_empty() {
            return Ok(compressed);
        }
        let keys = self
            .keys
            .iter()
            .map(|key| key.as_ref() as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(keys).map_err(io::Error::other)?;
        let mut writer =
            encryptor.wrap_output(Vec::with_capacity(compressed.len() + (64 << 10)))?;
        writer.write_all(&compressed)?;
        writer.finish()
    }
}

/// The age secret keys that decrypt a backup.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn age::Identity + Send + Sync>>);

impl Identities {
    /// Reads a file written by `age-keygen`.
    ///
    /// # Errors
    /// When it cannot be read or holds no valid key.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let read = || {
            let file =
                age::IdentityFile::from_buffer(io::BufReader::new(std::fs::File::open(path)?))?;
            let keys = file.into_identities().map_err(io::Error::other)?;
            if keys.is_empty() {
                return Err(io::Error::other("it contains no key"));
            }
            Ok(Self(keys))
        };
        read()
            .map_err(|error| Error::io(format!("read the identity file {}", path.display()), error))
    }

    pub(crate) fn can_open(&self, segment: &Segment) -> bool {
        !segment.encrypted || !self.0.is_empty()
    }

    /// Decodes a data file, and returns the records that the manifest includes.
    pub(crate) fn open(&self, segment: &Segment, mut data: Bytes) -> Result<Vec<Entry>, Error> {
        let file = &segment.data.path;
        if segment.encrypted {
            data = self.decrypt(&data).map_err(|error| match error {
                age::DecryptError::NoMatchingKeys => Error::WrongKey,
                _ => Error::damaged(file, format!("cannot be decrypted: {error}")),
            })?;
        }
        let mut input: Bytes = zstd::bulk::decompress(&data, segment.raw_bytes as usize)
            .map_err(|error| Error::damaged(file, format!("cannot be decompressed: {error}")))?
            .into();
        drop(data);
        let malformed = || {
            Error::damaged(
                file,
                "does not hold the records that the manifest describes",
            )
        };
        let included = segment.included().ok_or_else(malformed)?;
        let mut entries = Vec::with_capacity(segment.keys as usize);
        for ordinal in 0..segment.records as usize {
            let (entry, _) = records::decode(&mut input).ok_or_else(malformed)?;
            if included.get(ordinal) {
                entries.push(entry);
            }
        }
        if !input.is_empty() || entries.len() as u64 != segment.keys {
            return Err(malformed());
        }
        Ok(entries)
    }

    fn decrypt(&self, data: &[u8]) -> Result<Bytes, age::DecryptError> {
        let keys = self.0.iter().map(|key| key.as_ref() as &dyn age::Identity);
        let mut plain = Vec::with_capacity(data.len());
        age::Decryptor::new_buffered(data)?
            .decrypt(keys)?
            .read_to_end(&mut plain)?;
        Ok(plain.into())
    }
}
