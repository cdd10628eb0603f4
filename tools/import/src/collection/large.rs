//! A collection that is validated, sorted and uploaded without being in memory.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, BufReader};

use serde::Deserializer;
use serde::de::{DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor};
use torc_client::collection::{Header, Item};

use super::sorter::{Sorted, Sorter};
use super::{DUPLICATE, Digest, Document, Spilled, invalid, temporary_file_error};

/// The memory for sorting, in bytes.
const RUN_BYTES: usize = 32 << 20;

pub(crate) struct Large {
    pub(crate) header: Header,
    pub(crate) digest: u128,
    pub(crate) largest_element: usize,
    sorter: Sorter,
}

struct DocumentVisitor<'a> {
    sorter: &'a mut Sorter,
    keeps_items: bool,
}

struct ItemsVisitor<'a, 'b>(&'a mut DocumentVisitor<'b>, &'a mut Digest);

impl<'de> Visitor<'de> for DocumentVisitor<'_> {
    type Value = (Document<'static>, Digest);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a collection")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self::Value, A::Error> {
        let first = map
            .next_entry::<String, _>()?
            .filter(|(name, _)| name == "type");
        let kind = first.ok_or_else(|| A::Error::missing_field("type"))?.1;
        let mut document = Document {
            kind,
            length: None,
            last_id: None,
            items: Vec::new(),
            cursor: None,
        };
        let (mut digest, mut seen) = (Digest::new(kind), BTreeSet::new());
        while let Some(name) = map.next_key::<String>()? {
            match if seen.insert(name.clone()) {
                &*name
            } else {
                ""
            } {
                "length" => document.length = map.next_value()?,
                "last_id" => document.last_id = map.next_value()?,
                "cursor" => document.cursor = map.next_value()?,
                "items" => {
                    map.next_value_seed(ItemsVisitor(&mut self, &mut digest))?;
                }
                _ => {
                    return Err(A::Error::custom(format!(
                        "unknown or repeated field `{name:.60}`"
                    )));
                }
            }
        }
        if !seen.contains("items") {
            return Err(A::Error::missing_field("items"));
        }
        Ok((document, digest))
    }
}

impl<'de> DeserializeSeed<'de> for ItemsVisitor<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for ItemsVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Self(
            DocumentVisitor {
                sorter,
                keeps_items,
            },
            digest,
        ) = self;
        while let Some(item) = items.next_element::<Item>()? {
            let key = digest.add(&item).map_err(A::Error::custom)?;
            let text = if *keeps_items { item.get() } else { "" };
            sorter
                .push(key, text.to_owned())
                .map_err(|error| A::Error::custom(temporary_file_error(error)))?;
        }
        Ok(())
    }
}

impl Large {
    /// Validates a document that begins with its `type`.
    pub(crate) fn parse(text: Spilled, keeps_items: bool) -> Result<Self, String> {
        let mut sorter = Sorter::new(RUN_BYTES).map_err(temporary_file_error)?;
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(text));
        let (document, digest) = json
            .deserialize_map(DocumentVisitor {
                sorter: &mut sorter,
                keeps_items,
            })
            .map_err(invalid)?;
        json.end().map_err(invalid)?;
        sorter.flush().map_err(temporary_file_error)?;
        if !digest.kind.is_ordered() && has_duplicate(&sorter).map_err(temporary_file_error)? {
            return Err(invalid(DUPLICATE));
        }
        let mut header = Header::default();
        header.kind.extend(serde_json::json!(digest.kind).as_str());
        (header.length, header.last_id) = (digest.length, document.last_id.clone());
        Ok(Self {
            header,
            digest: digest.finish(&document).map_err(invalid)?,
            largest_element: digest.largest,
            sorter,
        })
    }

    /// Returns the kept items in the order in which a node stores them, so that each part of an upload changes few pages.
    pub(crate) fn items(&self) -> io::Result<Sorted<'_>> {
        self.sorter.sorted()
    }
}

fn has_duplicate(sorter: &Sorter) -> io::Result<bool> {
    let (mut items, mut last) = (sorter.sorted()?, None);
    while let Some((key, _)) = items.next()? {
        if last.replace(key) == Some(key) {
            return Ok(true);
        }
    }
    Ok(false)
}
