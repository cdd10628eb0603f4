//! The parsers of the Redis protocol. The file that includes this one has `request` in scope.

use bytes::Bytes;
use torc_redis::float::{self, FloatError};
use torc_redis::glob::Glob;

use super::request::{ARG_BYTES, Limits, ParseError, Parser};

const LIMITS: Limits = Limits {
    kept: 512,
    skipped: 2_048,
};

/// Checks that parsed commands do not depend on how the input is split, stay within the limit, and survive re-encoding.
pub fn request(data: &[u8]) {
    let whole = commands(data, data.len().max(1));
    assert_eq!(whole, commands(data, 1));
    assert_eq!(whole, commands(data, 7));
    for args in whole.into_iter().flatten() {
        assert!(!args.is_empty());
        let mut encoded = format!("*{}\r\n", args.len()).into_bytes();
        for arg in &args {
            encoded.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
        }
        let kept = encoded.len() * ARG_BYTES;
        let limits = Limits {
            kept,
            skipped: kept,
        };
        let again = Parser::default().parse(&mut &encoded[..], limits);
        assert_eq!(again, Ok(Some(args)));
    }
}

/// Parses input that arrives in pieces of `step` bytes.
fn commands(data: &[u8], step: usize) -> Vec<Result<Vec<Bytes>, ParseError>> {
    let (mut parser, mut commands, mut consumed, mut arrived) =
        (Parser::default(), Vec::new(), 0, 0);
    loop {
        let mut input = &data[consumed..arrived];
        let parsed = parser.parse(&mut input, LIMITS);
        consumed = arrived - input.len();
        assert!(parser.held_bytes() <= LIMITS.kept);
        match parsed.transpose() {
            Some(command @ (Ok(_) | Err(ParseError::Skipped(_)))) => {
                assert!(!parser.is_in_command());
                commands.push(command);
            }
            None if arrived < data.len() => {
                assert!(input.len() < LIMITS.kept);
                arrived = data.len().min(arrived + step);
            }
            last => {
                commands.extend(last);
                return commands;
            }
        }
    }
}

/// Checks patterns and floats. The input is two arguments separated by a space.
pub fn arguments(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == b' ');
    let (a, b) = (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    );
    if let Some(glob) = Glob::new(a) {
        // Otherwise a scan of the prefix would miss a key.
        assert!(!glob.matches(b) || b.starts_with(&glob.prefix()));
        assert!(glob.table_bytes() <= 32 * (a.len() + 64));
    }
    let escaped: Vec<u8> = b.iter().flat_map(|byte| [b'\\', *byte]).collect();
    if let Some(glob) = Glob::new(&escaped) {
        assert!(glob.matches(b) && glob.prefix() == b && glob.matches(a) == (a == b));
    }
    let sum = float::add(a, b);
    assert_eq!(sum, float::add(b, a));
    if let Ok(sum) = sum {
        assert!(
            sum.bytes().all(|byte| b"-.0123456789".contains(&byte)),
            "{sum}"
        );
        assert_ne!(float::add(sum.as_bytes(), b"0"), Err(FloatError::Invalid));
    }
}
