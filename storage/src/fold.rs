//! Merges a large record with the stored one when it is written, so that it is a value and not a merge operand.
//!
//! Only values move to blob files. A large operand stays in a block of its SST file, and every iterator that seeks to a
//! nearby key holds that block, once for each file in level 0. A read of the key holds all of its operands.

use torc_protocol::store::Write;

use crate::blobs::BLOB_BYTES_MIN;
use crate::database::Database;
use crate::merge::merge_all;
use crate::read::uncached_options;
use crate::schema::{self, RECORDS};

/// Returns whether a write would be a large operand.
pub(crate) fn is_large_operand(write: &Write) -> bool {
    matches!(write, Write::Merge { record, newest: false, .. } if record.len() >= BLOB_BYTES_MIN)
}

/// Returns the RocksDB key and the value that replace a large operand. Only the writer may call it, with the `earlier`
/// writes of its batch. Returns `None` if the key's state is unknown. May block.
pub(crate) fn fold<'a>(
    db: &Database,
    write: &Write,
    mut earlier: impl Iterator<Item = &'a Write>,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let Write::Merge { key, record, .. } = write else {
        return None;
    };
    let changes_key = |write: &Write| match write {
        Write::Merge { key: other, .. } | Write::Remove { key: other } => other == key,
        Write::Drop(range) => range.bucket == key.bucket,
        _ => false,
    };
    if !is_large_operand(write) || earlier.any(changes_key) {
        return None;
    }
    let at = schema::record_key(key.bucket, key.token, &key.key);
    let stored = db
        .get_pinned_cf_opt(db.family(RECORDS), &at, &uncached_options())
        .ok()?;
    let operands = stored.as_deref().into_iter();
    let merged = merge_all(&at, operands.chain([record.as_bytes().as_ref()]));
    Some((at, merged))
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::record::{Parts, Record};
    use torc_protocol::store::{Found, Leftover, Query};
    use torc_protocol::version::Version;
    use torc_ring::{NodeId, Token};

    use super::*;
    use crate::Store;
    use crate::options::Options;
    use crate::testing::{Writer, key, record};

    fn large(version: u64) -> Record {
        Record::value(Parts {
            version: Version {
                hlc: Hlc(version),
                node: NodeId(1),
            },
            expiry: None,
            content_type: b"",
            value: &vec![7; BLOB_BYTES_MIN],
        })
    }

    fn open(folder: &tempfile::TempDir) -> Store {
        let mut options = Options::new(folder.path().join("data"));
        (options.reserve, options.record_cache) = (1 << 20, 0);
        Store::open(options).unwrap().0
    }

    #[test]
    fn large_records_reach_blob_files_whatever_their_order() {
        let folder = tempfile::tempdir().unwrap();
        let store = open(&folder);
        store.inner().db.enable_blobs();
        let (mut writer, mut blob_bytes) = (Writer::new(&store), 0);
        for (version, newest) in [(2, 2), (1, 2), (3, 3)] {
            let write = Write::merge(key(), large(version));
            writer.commit(vec![write]).unwrap();
            let inner = store.inner();
            inner.db.flush_all().unwrap();
            assert!(inner.db.blob_bytes().total > blob_bytes);
            blob_bytes = inner.db.blob_bytes().total;
            let found = store.query(&Query::Record(key()));
            assert_eq!(found, Ok(Found::Record(Some(large(newest)))));
        }
    }

    #[test]
    fn large_record_follows_the_earlier_writes_of_its_batch() {
        let all = Leftover {
            bucket: key().bucket,
            first: Token(0),
            last: Token(u64::MAX),
        };
        for (earlier, expected) in [
            (Write::merge(key(), record(9)), record(9)),
            (Write::Remove { key: key() }, large(1)),
            (Write::Drop(all), large(1)),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let store = open(&folder);
            let mut writer = Writer::new(&store);
            writer.write(5).unwrap();
            let writes = vec![earlier, Write::merge(key(), large(1))];
            writer.commit(writes).unwrap();
            let found = store.query(&Query::Record(key()));
            assert_eq!(found, Ok(Found::Record(Some(expected))));
        }
    }
}
