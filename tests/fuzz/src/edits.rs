//! Inputs for the short form of the fuzz targets: valid inputs with a few edits, and random bytes.
//!
//! proptest chooses and shrinks the edits, so a failing input is reported with as few edits as possible.

use std::fmt;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

/// Returns the number of inputs per target. Without coverage guidance, more inputs find little more.
#[allow(clippy::disallowed_methods)] // a setting of the test, not of the pure core
fn input_count() -> u32 {
    let long = std::env::var("TORC_LONG").is_ok_and(|value| value == "1");
    if long { 100_000 } else { 3_000 }
}

/// The maximum number of edits to one input.
const EDITS_MAX: usize = 8;
/// The maximum length of a fully random input, in bytes.
const NOISE_BYTES_MAX: usize = 48;
/// The maximum length of an input, in bytes. Longer inputs are truncated.
const INPUT_BYTES_MAX: usize = 4_096;

/// Runs a target on inputs derived from the valid `seeds`. A panic fails the test and prints the minimal input that
/// causes it.
#[track_caller]
pub fn feed(seeds: &[Vec<u8>], target: fn(&[u8])) {
    for seed in seeds {
        target(seed);
    }
    // Half of the inputs have a single edit, because a text with several edits is rarely accepted.
    let edits = prop_oneof![
        vec(any::<(u64, u64)>(), 1),
        vec(any::<(u64, u64)>(), 2..=EDITS_MAX)
    ];
    let edited = (any::<u16>(), edits).prop_map(|(seed, edits)| {
        let mut input = pick(seeds, u64::from(seed)).to_vec();
        for (selector, operand) in edits {
            edit(&mut input, selector, operand, seeds);
            input.truncate(INPUT_BYTES_MAX);
        }
        input
    });
    let inputs = prop_oneof![7 => edited, 1 => vec(any::<u8>(), 0..NOISE_BYTES_MAX)];
    let config = Config {
        cases: input_count(),
        failure_persistence: None,
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&inputs.prop_map(Input), |input| {
        target(&input.0);
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("{failure}");
    }
}

/// An input that prints as a byte string literal, which can be pasted into a test.
struct Input(Vec<u8>);

impl fmt::Debug for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.0.escape_ascii())
    }
}

fn pick(seeds: &[Vec<u8>], choice: u64) -> &[u8] {
    let index = choice.checked_rem(seeds.len() as u64).unwrap_or(0);
    seeds.get(index as usize).map_or(&[], Vec::as_slice)
}

/// Applies one edit. The low bits of `selector` choose its kind, and the high half its position. `operand` supplies the
/// data.
fn edit(input: &mut Vec<u8>, selector: u64, operand: u64, seeds: &[Vec<u8>]) {
    let at = (selector >> 32) as usize % (input.len() + 1);
    let operand_bytes = operand.to_le_bytes();
    let length = (selector >> 8) as usize % operand_bytes.len() + 1;
    let end = (at + length).min(input.len());
    match selector % 8 {
        // Flip a bit; change a byte, usually slightly so that a digit stays a digit; or write a boundary value.
        0 => (input[at..end].iter_mut().take(1)).for_each(|byte| *byte ^= 1 << (operand % 8)),
        1 => (input[at..end].iter_mut().take(1)).for_each(|byte| {
            *byte = match operand_bytes[1] {
                0..64 => operand_bytes[0],
                _ => byte.wrapping_add(operand_bytes[0] % 8).wrapping_sub(4),
            }
        }),
        2 => input[at..end].fill([0, 0xff, 0x7f, 0x80, 1, b'0', b'9', b'%'][length - 1]),
        // Insert, delete or duplicate bytes.
        3 => drop(input.splice(at..at, operand_bytes[..length].iter().copied())),
        4 => drop(input.drain(at..end)),
        5 => {
            let upto = at + operand as usize % 64;
            let duplicate = input[at..upto.min(input.len())].to_vec();
            input.splice(at..at, duplicate);
        }
        // Truncate the input, or replace its end with the end of another seed.
        6 => input.truncate(at),
        _ => {
            let other = pick(seeds, operand);
            let from = (operand >> 32) as usize % (other.len() + 1);
            input.truncate(at);
            input.extend_from_slice(&other[from..]);
        }
    }
}
