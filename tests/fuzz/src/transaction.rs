//! The body of a transaction, and the syntax of its operations, which batch lines share.
//!
//! The including module has `syntax` in scope.

use serde_json::Value;

use super::syntax::{parse_line, split_transaction};

const OPS_MAX: usize = 3;
const MESSAGE_BYTES_MAX: usize = 2_048;

/// Checks that any body is split or rejected with a short message, and that its operations are exactly those that a
/// JSON parser finds.
pub fn body(data: &[u8]) {
    check_line(data);
    let ops = match split_transaction(data, OPS_MAX) {
        Ok(ops) => ops,
        Err(message) => return assert!(message.len() <= MESSAGE_BYTES_MAX),
    };
    ops.iter().flatten().for_each(|op| check_line(op));
    // `Value` cannot represent every valid JSON text, such as 1e999 or deep nesting.
    let Ok(tree) = serde_json::from_slice::<Value>(data) else {
        return;
    };
    assert_eq!(tree.as_object().map(serde_json::Map::len), Some(1));
    let expected = tree["ops"].as_array().expect("an array");
    let Some(ops) = ops else {
        return assert!(expected.len() > OPS_MAX);
    };
    let parse = |op: &&[u8]| serde_json::from_slice::<Value>(op).expect("part of a valid text");
    assert_eq!(&ops.iter().map(parse).collect::<Vec<_>>(), expected);
    assert!(expected.len() <= OPS_MAX && expected.iter().all(Value::is_object));
}

fn check_line(text: &[u8]) {
    if let Err(message) = parse_line(text) {
        assert!(message.len() <= MESSAGE_BYTES_MAX);
    }
}
