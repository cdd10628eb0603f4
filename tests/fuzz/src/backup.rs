//! Records of a backup's data files. The including module has `records` in scope.

use bytes::Bytes;

use super::records;

/// Checks that every decoded record encodes to the same bytes.
pub fn backup_records(data: &[u8]) {
    let mut input = Bytes::copy_from_slice(data);
    let mut encoded = Vec::new();
    while let Some((entry, revision)) = records::decode(&mut input) {
        records::encode(&mut encoded, &entry, revision);
        assert_eq!(encoded, data[..data.len() - input.len()]);
    }
}
