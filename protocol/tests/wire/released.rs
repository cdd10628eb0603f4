//! The frames of each release. Unlike `golden`, these files never change.

use torc_protocol::wire;

use super::{encoded, hex, samples};

#[test]
fn released_frames_are_unchanged() {
    assert_unchanged(include_str!("released-wire-3"), 90);
    assert_unchanged(include_str!("released-0.2.0"), 111);
}

fn assert_unchanged(frames: &str, count: usize) {
    let samples = samples();
    let lines: Vec<&str> = frames.lines().collect();
    assert_eq!(lines.len(), count);
    for line in lines {
        let (name, digits) = line.rsplit_once(": ").expect("a name");
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex");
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
