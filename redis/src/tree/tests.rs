use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// Stored pages, of which a run may read only those that an earlier run has asked for.
#[derive(Clone)]
struct Store {
    sizes: PageSizes,
    root: Bytes,
    pages: BTreeMap<u64, Bytes>,
    last_number: u64,
    fetched: BTreeSet<u64>,
    missing: BTreeSet<u64>,
    writes: usize,
}

impl Pages for Store {
    fn sizes(&self) -> PageSizes {
        self.sizes
    }

    fn read(&mut self, page: PageRef) -> Option<Bytes> {
        if !self.fetched.contains(&page.number) {
            self.missing.insert(page.number);
            return None;
        }
        assert_eq!(self.pages[&page.number].len(), page.bytes);
        Some(self.pages[&page.number].clone())
    }

    fn on_malformed(&mut self) {
        panic!("a page is malformed");
    }

    fn write(&mut self, mut number: u64, page: Bytes) -> PageRef {
        if number == 0 {
            self.last_number += 1;
            number = self.last_number;
        }
        let (hash, bytes) = (0, page.len());
        self.pages.insert(number, page);
        self.writes += 1;
        PageRef {
            number,
            hash,
            bytes,
        }
    }

    fn delete(&mut self, number: u64) {
        assert!(self.pages.remove(&number).is_some());
    }
}

impl Store {
    fn new(page_bytes: usize) -> Self {
        Self {
            sizes: PageSizes::new(page_bytes),
            root: Bytes::from_static(&[0]),
            pages: BTreeMap::new(),
            last_number: 0,
            fetched: BTreeSet::new(),
            missing: BTreeSet::new(),
            writes: 0,
        }
    }

    /// Repeats `function` until it lacks no page, and commits that run.
    fn run<T>(&mut self, function: impl Fn(&mut Tree, &mut Self) -> T) -> T {
        self.fetched.clear();
        loop {
            let mut tree = Tree::new(Node::decode(&self.root).unwrap());
            let result = function(&mut tree, self);
            if self.missing.is_empty() {
                let mut root = Vec::new();
                tree.write(self).encode(&mut root);
                self.root = root.into();
                return result;
            }
            self.fetched.append(&mut self.missing);
        }
    }

    fn set(&mut self, changes: &[(Bytes, Option<Bytes>)]) {
        self.run(|tree, store| {
            for (key, value) in changes {
                let old_len = tree.get(store, key).map(|it| it.len());
                tree.change(store, key.clone(), old_len, value.clone());
            }
        });
    }

    fn reachable(&self, node: &Bytes) -> usize {
        let children = Node::decode(node).unwrap().children;
        let below = |child: &Child| 1 + self.reachable(&self.pages[&child.page.number]);
        children.iter().map(below).sum()
    }
}

fn key(number: u64) -> Bytes {
    format!("{number:x}").into()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn tree_equals_a_sorted_map(
        page_bytes in prop_oneof![Just(64_usize), 64..2_000_usize],
        steps in prop::collection::vec((0..400_u64, 1..40_u64, prop::option::weighted(0.6, 0..90_usize)), 1..60),
    ) {
        let (mut store, mut model) = (Store::new(page_bytes), BTreeMap::new());
        for (first, count, len) in steps {
            let value = len.map(|len| Bytes::from(vec![first as u8; len]));
            let changes: Vec<_> = (first..first + count).map(|it| (key(it), value.clone())).collect();
            store.set(&changes);
            for (key, value) in changes {
                match value {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
            }
            let start = first % (model.len() as u64 + 1);
            let found = store.run(|tree, store| {
                (tree.len(), tree.rank(store, &key(first)), tree.range(store, start..start + count))
            });
            let range = model.clone().into_iter().skip(start as usize).take(count as usize).collect();
            prop_assert_eq!(found, (model.len() as u64, model.range(..key(first)).count() as u64, range));
            for key in [key(first), key(first * 7 % 440)] {
                prop_assert_eq!(store.run(|tree, store| tree.get(store, &key)), model.get(&key).cloned());
            }
            prop_assert_eq!(store.reachable(&store.root), store.pages.len());
        }
        let all = store.run(|tree, store| tree.range(store, 0..u64::MAX));
        prop_assert_eq!(all, Vec::from_iter(model.clone()));
        store.set(&model.into_keys().map(|key| (key, None)).collect::<Vec<_>>());
        prop_assert_eq!(store.pages.len(), 0);
    }
}

proptest! {
    #[test]
    fn search_takes_any_bytes_and_every_node(bytes in prop::collection::vec(prop_oneof![9 => 0..3_u8, 1 => any::<u8>()], 0..24)) {
        let bytes = Bytes::from(bytes);
        prop_assert!(Node::search(&bytes, &[1]).is_some() || Node::decode(&bytes).is_none());
    }
}

#[test]
fn most_writes_change_only_the_root() {
    let mut store = Store::new(16 << 10);
    let entry = |number: u64| {
        let key = key(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        (key, Some(Bytes::from_static(b"value")))
    };
    store.set(&(0..40_000).map(entry).collect::<Vec<_>>());
    let before = store.writes;
    for number in 40_000..41_000 {
        store.set(&[entry(number)]);
    }
    assert!(store.writes - before < 150, "{}", store.writes - before);
    assert!(store.root.len() < 5_000);
}

#[test]
fn scattered_lookups_decode_no_leaf() {
    fn decoded_leaves(node: &Node) -> usize {
        let loaded = node.children.iter().filter_map(|it| it.node.as_deref());
        usize::from(node.is_leaf()) + loaded.map(decoded_leaves).sum::<usize>()
    }
    let mut store = Store::new(4 << 10);
    let entry = |number| (key(number), Some(key(number)));
    store.set(&(0..10_000).map(entry).collect::<Vec<_>>());
    for (step, decodes) in [(97, false), (1, true)] {
        let keys: Vec<_> = (0..10_000).step_by(step).map(key).collect();
        let (values, decoded) = store.run(|tree, store| {
            let values: Vec<_> = keys.iter().filter_map(|it| tree.get(store, it)).collect();
            (values, decoded_leaves(&tree.root))
        });
        assert_eq!((values, decoded > 0), (keys, decodes));
    }
}
