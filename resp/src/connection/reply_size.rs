//! Measures the memory that an array holds until it is sent.

use bytes::Bytes;
use torc_protocol::transaction::TXN_READ_BYTES_MAX;
use torc_redis::Reply;

/// Returns the bytes behind these items, and the length of the longest string. Both leave out the strings that are
/// charged already.
pub(super) fn measure(items: &[Reply], is_charged: impl Fn(&Bytes) -> bool) -> (usize, usize) {
    let (mut total, mut longest) = (0, 0);
    let arrays = visit_strings(items, &mut |string| {
        if !is_charged(string) {
            (total, longest) = (total + string.len(), longest.max(string.len()));
        }
    });
    // Strings that repeat share their memory. Only in a very large reply is it worth finding them.
    if total > TXN_READ_BYTES_MAX {
        let mut spans = Vec::new();
        visit_strings(items, &mut |string| {
            if !is_charged(string) {
                spans.push((string.as_ptr(), string.len()));
            }
        });
        spans.sort_unstable();
        spans.dedup();
        total = TXN_READ_BYTES_MAX.max(spans.iter().map(|it| it.1).sum());
    }
    (arrays + total, longest)
}

/// Returns the size of the arrays themselves in bytes.
fn visit_strings(items: &[Reply], visit: &mut impl FnMut(&Bytes)) -> usize {
    let mut bytes = size_of_val(items);
    for item in items {
        match item {
            Reply::Bulk(string) => visit(string),
            _ => bytes += visit_strings(item.items().unwrap_or_default(), visit),
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_strings_count_once_unless_they_are_charged() {
        const MIB: usize = 1 << 20;
        let strings: Vec<_> = (0..30).map(|_| Bytes::from(vec![0; MIB])).collect();
        let items = [Reply::bulks(strings.clone()), Reply::bulks(strings.clone())];
        let (bytes, longest) = measure(&items, |it| it.as_ptr() == strings[0].as_ptr());
        assert_eq!((bytes / MIB, longest), (29, MIB));
    }
}
