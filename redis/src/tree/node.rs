//! The nodes of a tree, and their encoding. `docs/internals/format.md` has the layout.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::{Buf as _, BufMut as _, Bytes};

/// The bytes that an encoded item takes besides its key and value, roughly.
const ITEM_BYTES: usize = 4;
/// Likewise for a child.
const CHILD_BYTES: usize = 20;

/// A leaf holds entries, as insertions. A node with children holds the changes that have yet to reach them.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(super) children: Vec<Child>,
    /// In order of their keys, which are distinct.
    pub(super) items: Vec<Item>,
}

#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) key: Bytes,
    pub(super) change: Change,
}

/// A change, relative to the nodes below.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Insert(Bytes),
    Replace(Bytes),
    /// It counts as this many bytes more, so that removing large values frees their space soon.
    Remove(u32),
}

#[derive(Debug)]
pub(super) struct Child {
    /// The lowest key that belongs to it. That of a first child is ignored.
    pub(super) low: Bytes,
    /// The number of its entries, without the changes that wait above it.
    pub(super) count: u64,
    pub(super) page: PageRef,
    pub(super) node: Option<Box<Node>>,
    /// The page, once it has been read, and the number of lookups in it. Each read counts against the run's limit.
    pub(super) encoded: Option<(Bytes, u8)>,
    /// Whether `node` differs from the page.
    pub(super) is_dirty: bool,
}

/// One version of a page.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PageRef {
    /// From 1; 0 until the page is first written.
    pub(crate) number: u64,
    pub(crate) hash: u64,
    pub(crate) bytes: usize,
}

/// The result of searching one encoded node for a key.
pub(super) enum Search {
    /// The key's value, or `None` if it has none.
    Done(Option<Bytes>),
    Below(PageRef),
}

impl Change {
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Insert(value) | Self::Replace(value) => Some(value),
            Self::Remove(_) => None,
        }
    }

    /// Returns the effect of this change followed by `later`, unless they cancel out.
    pub(super) fn then(&self, later: Self) -> Option<Self> {
        match (self, later) {
            (Self::Insert(_), Self::Remove(_)) => None,
            (_, Self::Remove(weight)) => Some(Self::Remove(weight)),
            (Self::Insert(_), Self::Insert(value) | Self::Replace(value)) => {
                Some(Self::Insert(value))
            }
            (_, Self::Insert(value) | Self::Replace(value)) => Some(Self::Replace(value)),
        }
    }
}

impl Item {
    pub(super) fn weight(&self) -> usize {
        let rest = match &self.change {
            Change::Insert(value) | Change::Replace(value) => value.len(),
            Change::Remove(weight) => *weight as usize,
        };
        ITEM_BYTES + self.key.len() + rest
    }
}

pub(super) fn weight(items: &[Item]) -> usize {
    items.iter().map(Item::weight).sum()
}

/// Returns the number of entries that these changes add.
pub(super) fn delta(items: &[Item]) -> i64 {
    let delta = |item: &Item| match item.change {
        Change::Insert(_) => 1,
        Change::Replace(_) => 0,
        Change::Remove(_) => -1,
    };
    items.iter().map(delta).sum()
}

/// Returns the number of items whose keys are lower.
pub(super) fn below(items: &[Item], key: &[u8]) -> usize {
    items.partition_point(|item| *item.key < *key)
}

/// Applies `later` changes to `earlier` ones.
pub(super) fn merge(earlier: Vec<Item>, later: impl IntoIterator<Item = Item>) -> Vec<Item> {
    let mut merged = Vec::with_capacity(earlier.len() + 8);
    let mut earlier = earlier.into_iter().peekable();
    for Item { key, change } in later {
        merged.extend(std::iter::from_fn(|| earlier.next_if(|it| it.key < key)));
        let change = match earlier.next_if(|it| it.key == key) {
            Some(same) => same.change.then(change),
            None => Some(change),
        };
        merged.extend(change.map(|change| Item { key, change }));
    }
    merged.extend(earlier);
    merged
}

impl Node {
    pub(super) fn is_leaf(&self) -> bool {
        self.children.is_empty()
    }

    pub(super) fn count(&self) -> u64 {
        let counts = self.children.iter().map(|child| child.count);
        counts
            .fold(0, u64::saturating_add)
            .saturating_add_signed(delta(&self.items))
    }

    pub(super) fn children_bytes(&self) -> usize {
        let sizes = self.children.iter().map(|it| CHILD_BYTES + it.low.len());
        sizes.sum()
    }

    /// Returns the position of the child to which a key belongs.
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        self.children[1..].partition_point(|child| *child.low <= *key)
    }

    /// Returns the part of `items` that belongs to a child.
    pub(super) fn part(&self, items: &[Item], child: usize) -> Range<usize> {
        let start = |child: usize| match self.children.get(child) {
            _ if child == 0 => 0,
            Some(child) => below(items, &child.low),
            None => items.len(),
        };
        start(child)..start(child + 1)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_number(out, self.children.len() as u64);
        for child in &self.children {
            put_bytes(out, &child.low);
            for number in [child.count, child.page.number, child.page.bytes as u64] {
                put_number(out, number);
            }
            out.put_u64(child.page.hash);
        }
        for item in &self.items {
            put_bytes(out, &item.key);
            let tag = match item.change {
                Change::Insert(_) => 0,
                Change::Replace(_) => 1,
                Change::Remove(weight) => 2 + u64::from(weight),
            };
            put_number(out, tag);
            if let Some(value) = item.change.value() {
                put_bytes(out, value);
            }
        }
    }

    /// Returns `None` unless all of `input` is a node.
    pub(crate) fn decode(input: &Bytes) -> Option<Self> {
        let (mut reader, mut node) = (Reader(input), Self::default());
        for _ in 0..reader.number()? {
            let (low, count, page) = reader.child()?;
            node.children.push(Child {
                low: input.slice_ref(low),
                count,
                page,
                node: None,
                encoded: None,
                is_dirty: false,
            });
        }
        while !reader.0.is_empty() {
            let key = input.slice_ref(reader.bytes()?);
            let change = match reader.number()? {
                0 => Change::Insert(input.slice_ref(reader.bytes()?)),
                1 => Change::Replace(input.slice_ref(reader.bytes()?)),
                tag => Change::Remove((tag - 2).try_into().ok()?),
            };
            node.items.push(Item { key, change });
        }
        node.is_sorted().then_some(node)
    }

    pub(super) fn is_encoded_leaf(input: &[u8]) -> bool {
        Reader(input).number() == Some(0)
    }

    /// Looks for a key without decoding the node. Returns `None` if the part that it reads is malformed.
    pub(super) fn search(input: &Bytes, key: &[u8]) -> Option<Search> {
        let (mut reader, mut below) = (Reader(input), None);
        for _ in 0..reader.number()? {
            let (low, _, page) = reader.child()?;
            if below.is_none() || low <= key {
                below = Some(page);
            }
        }
        while !reader.0.is_empty() {
            let order = reader.bytes()?.cmp(key);
            let value = match reader.number()? {
                0 | 1 => Some(reader.bytes()?),
                _ => None,
            };
            match order {
                Ordering::Less => {}
                Ordering::Equal => return Some(Search::Done(value.map(|it| input.slice_ref(it)))),
                Ordering::Greater => break,
            }
        }
        Some(below.map_or(Search::Done(None), Search::Below))
    }

    pub(super) fn is_sorted(&self) -> bool {
        let bounded = self.children.get(1..).unwrap_or_default();
        self.items.is_sorted_by(|a, b| a.key < b.key) && bounded.is_sorted_by(|a, b| a.low < b.low)
    }
}

/// The unread part of an encoded node.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn number(&mut self) -> Option<u64> {
        if let [byte @ ..0x80, rest @ ..] = self.0 {
            self.0 = rest;
            return Some((*byte).into());
        }
        let len = 1 + self.0.iter().take(10).position(|byte| *byte < 0x80)?;
        let digits = self.0.split_off(..len)?.iter().rev();
        Some(digits.fold(0, |sum, byte| sum << 7 | u64::from(byte & 0x7f)))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        self.0.split_off(..len)
    }

    /// Returns a child's lowest key, its count and its page.
    fn child(&mut self) -> Option<(&'a [u8], u64, PageRef)> {
        let (low, count) = (self.bytes()?, self.number()?);
        let page = PageRef {
            number: self.number()?,
            bytes: u32::try_from(self.number()?).ok()? as usize,
            hash: self.0.try_get_u64().ok()?,
        };
        Some((low, count, page))
    }
}

/// Appends a number in LEB128.
pub(crate) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(crate) fn take_number(input: &mut Bytes) -> Option<u64> {
    let mut reader = Reader(input);
    let number = reader.number()?;
    let len = input.len() - reader.0.len();
    input.advance(len);
    Some(number)
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.put_slice(bytes);
}

pub(crate) fn take_bytes(input: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(take_number(input)?).ok()?;
    (len <= input.len()).then(|| input.split_to(len))
}
