//! The parser of frames with compressed values. The file that includes this one has `segments` in scope.

use bytes::BytesMut;

use super::segments::{self, Writer};

const LIMIT: usize = 1 << 16;

/// Returns a frame in which `value` is compressed between two other parts.
pub fn example(value: &[u8]) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let mut writer = Writer::new(&mut frame);
    writer.copy(b"before");
    writer.compressed(
        &zstd::bulk::compress(value, 1).expect("it compresses"),
        value.len(),
    );
    writer.copy(b"after");
    writer.finish();
    frame.into()
}

/// Checks that a frame is refused or expands to its announced length, and that the input survives as a value.
pub fn compressed(data: &[u8]) {
    if let Some(expanded) = segments::expand(data, LIMIT) {
        assert_eq!(segments::expanded_len(data), Some(expanded.len()));
        assert!(expanded.len() <= LIMIT);
    }
    let expanded = segments::expand(&example(data), usize::MAX);
    assert_eq!(expanded, Some([b"before", data, b"after"].concat().into()));
}
