//! Validates the items that describe a stream's consumer groups, as a node does.

use std::collections::HashSet;

use super::{DUPLICATE, WRONG_STRINGS, hash_strings, id_bytes, stream_id};

/// Maximum length of the name of a group or a consumer, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
pub(crate) const LONG_NAME: &str = "the name of a group or a consumer is longer than 1024 bytes";

/// Returns whether an item with this first string is one of them.
pub(super) fn is_label(text: &[u8]) -> bool {
    matches!(text, b"counters" | b"group" | b"consumer" | b"pending")
}

/// The hashes of what the items so far describe.
#[derive(Default)]
pub(super) struct Groups(HashSet<u128>);

#[derive(Clone, Copy)]
enum Field {
    Name,
    Id,
    Number,
    /// A number or -1.
    Optional,
}

impl Field {
    fn normalize(self, text: &mut Vec<u8>) -> Result<(), &'static str> {
        match self {
            Self::Name if text.len() > NAME_BYTES_MAX => return Err(LONG_NAME),
            Self::Name => {}
            Self::Optional if text == b"-1" => {}
            Self::Id => {
                *text = id_bytes(stream_id(text).ok_or("a consumer group has an invalid ID")?);
            }
            Self::Number | Self::Optional => {
                let number = String::from_utf8_lossy(text).parse::<u64>();
                *text = number
                    .or(Err("a consumer group has an invalid number"))?
                    .to_be_bytes()
                    .to_vec();
            }
        }
        Ok(())
    }
}

impl Groups {
    /// Checks an item, and gives its numbers and IDs one notation.
    pub(super) fn add(
        &mut self,
        label: &[u8],
        strings: &mut [Vec<u8>],
    ) -> Result<(), &'static str> {
        use Field::{Id, Name, Number, Optional};
        let fields: &[Field] = match label {
            b"counters" => &[Number, Id],
            b"group" => &[Name, Id, Optional],
            b"consumer" => &[Name, Name, Number, Optional],
            _ => &[Name, Id, Name, Number, Number],
        };
        if fields.len() != strings.len() {
            return Err(WRONG_STRINGS);
        }
        for (field, text) in fields.iter().zip(&mut *strings) {
            field.normalize(text)?;
        }
        // An item is identified by its label and the strings at some positions.
        let identity = |label: &[u8], positions: &[usize]| {
            hash_strings(
                positions.iter().map(|&at| &strings[at][..]).chain([label]),
                0,
            )
        };
        let (own, owner) = match label {
            b"counters" => (identity(label, &[]), None),
            b"group" => (identity(label, &[0]), Some(identity(b"counters", &[]))),
            b"consumer" => (identity(label, &[0, 1]), Some(identity(b"group", &[0]))),
            _ => (
                identity(label, &[0, 1]),
                Some(identity(b"consumer", &[0, 2])),
            ),
        };
        if owner.is_some_and(|it| !self.0.contains(&it)) {
            return Err(
                "a `group` must follow `counters`, a `consumer` its group, and a `pending` item its consumer",
            );
        }
        self.0.insert(own).then_some(()).ok_or(DUPLICATE)
    }

    pub(super) fn item_count(&self) -> u64 {
        self.0.len() as u64
    }
}
