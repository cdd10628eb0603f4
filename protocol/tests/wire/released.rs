//! The frames of the first release. Unlike `golden`, `released-wire-3` never changes.

use torc_protocol::wire;

use super::{encoded, hex, samples};

#[test]
fn released_frames_keep_their_meaning_and_their_bytes() {
    let samples = samples();
    let lines: Vec<&str> = include_str!("released-wire-3").lines().collect();
    assert_eq!(lines.len(), 90);
    for line in lines {
        let (name, digits) = line.rsplit_once(": ").unwrap();
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        let frame = (0..digits.len()).step_by(2).map(byte).collect();
        let message = wire::decode(&frame).expect(name);
        assert!(
            samples
                .iter()
                .any(|sample| sample.0 == name && sample.1 == message),
            "{name}"
        );
        assert_eq!(hex(&encoded(&message)), digits, "{name}");
    }
}
