use proptest::prelude::*;

use super::*;

fn dot(node: u64, hlc: u64) -> Dot {
    Dot {
        node: NodeId(node),
        epoch: 1,
        hlc: Hlc(hlc),
    }
}

fn value(write: u128, text: &'static str) -> Sibling {
    let content = Content {
        content_type: Bytes::from_static(b"t"),
        value: text.into(),
    };
    Sibling {
        write,
        expiry: None,
        content: Some(content),
    }
}

fn texts(set: &Siblings) -> Vec<&[u8]> {
    set.visible(0)
        .filter_map(|(_, s)| s.content.as_ref())
        .map(|c| &c.value[..])
        .collect()
}

fn merged(a: &Siblings, b: &Siblings) -> Siblings {
    let mut both = a.clone();
    both.merge(b.clone());
    both
}

#[test]
fn concurrent_writes_stay_until_replaced() {
    let (mut a, mut b) = (Siblings::default(), Siblings::default());
    a.write(&Causal::new(), dot(1, 10), value(1, "milk"));
    b.write(&Causal::new(), dot(2, 11), value(2, "eggs"));
    let mut both = merged(&a, &b);
    assert_eq!(texts(&both), [b"milk", b"eggs"]);
    let seen = both.context().clone();
    both.write(&seen, dot(1, 12), value(3, "both"));
    assert_eq!(texts(&both), [b"both"]);
    assert_eq!(
        texts(&merged(&both, &a)),
        [b"both"],
        "what was replaced stays replaced"
    );
    assert_eq!(texts(&merged(&b, &both)), [b"both"]);
}

#[test]
fn a_write_replaces_exactly_what_its_author_saw() {
    let mut set = Siblings::default();
    set.write(&Causal::new(), dot(1, 10), value(1, "seen"));
    let seen = set.context().clone();
    set.write(&Causal::new(), dot(1, 11), value(2, "unseen"));
    set.write(&seen, dot(1, 12), value(3, "new"));
    assert_eq!(texts(&set), [b"unseen".as_slice(), b"new"]);
}

#[test]
fn a_retry_makes_no_second_sibling() {
    let (mut a, mut b) = (Siblings::default(), Siblings::default());
    a.write(&Causal::new(), dot(1, 10), value(7, "once"));
    a.write(&Causal::new(), dot(1, 11), value(7, "once"));
    assert_eq!(
        a.context().version(),
        Some(Version {
            hlc: Hlc(10),
            node: NodeId(1)
        })
    );
    b.write(&Causal::new(), dot(2, 12), value(7, "once"));
    let mut both = merged(&a, &b);
    assert_eq!(texts(&both), [b"once"]);
    assert_eq!(
        both.siblings().map(|(dot, _)| dot).collect::<Vec<_>>(),
        [dot(2, 12)]
    );
    let seen = both.context().clone();
    both.write(&seen, dot(1, 13), value(8, "next"));
    assert_eq!(texts(&both), [b"next"], "both dots are replaced");
}

#[test]
fn a_deletion_and_an_expired_value_are_not_visible() {
    let mut set = Siblings::default();
    set.write(
        &Causal::new(),
        dot(1, 10),
        Sibling {
            write: 1,
            expiry: None,
            content: None,
        },
    );
    let expiring = Sibling {
        expiry: Some(77),
        ..value(2, "brief")
    };
    set.write(&Causal::new(), dot(1, 11), expiring);
    let record = set.to_record().expect("encodes");
    assert!(record.is_visible(76) && !record.is_visible(77));
    assert_eq!(
        record.version(),
        Version {
            hlc: Hlc(11),
            node: NodeId(1)
        }
    );
    assert_eq!(Siblings::read(&record), Ok(set));
}

#[test]
fn write_with_two_dots_has_one_visibility() {
    let mut first = Siblings::default();
    first.write(&Causal::new(), dot(1, 10), value(5, "kept for ever"));
    let mut again = Siblings::default();
    let expired = Sibling {
        expiry: Some(77),
        ..value(5, "kept for a while")
    };
    again.write(&Causal::new(), dot(2, 11), expired);
    let both = merged(&first, &again);
    let record = both.to_record().expect("encodes");
    assert!(both.visible(100).next().is_none());
    assert!(!record.is_visible(100));
}

#[test]
fn encoding_is_byte_for_byte_stable() {
    let mut set = Siblings::default();
    set.write(&Causal::new(), dot(3, 5), value(9, "v"));
    let record = set.to_record().expect("encodes");
    let bytes = record.as_bytes();
    let mut expected = vec![1, 3];
    expected.extend(5_u64.to_be_bytes());
    expected.extend(3_u64.to_be_bytes());
    expected.extend(&bytes[18..26]);
    expected.extend([0, 1, 0, 1]);
    for _ in 0..2 {
        for word in [3_u64, 1, 5] {
            expected.extend(word.to_be_bytes());
        }
    }
    expected.extend(9_u128.to_be_bytes());
    expected.extend([0; 8]);
    expected.extend([0, 0, 1, 0, 0, 0, 1, b't', b'v']);
    assert_eq!(bytes[..], expected);
}

#[test]
fn other_encodings_of_a_set_are_refused() {
    let mut set = Siblings::default();
    set.write(&Causal::new(), dot(1, 5), value(1, "a"));
    set.write(&Causal::new(), dot(2, 6), value(2, "b"));
    let good = set.to_record().expect("encodes").as_bytes().to_vec();
    check(&good).expect("sound");
    let swapped = {
        let mut bytes = good.clone();
        let (one, two) = (30..30 + DOT_LEN, 30 + DOT_LEN..30 + 2 * DOT_LEN);
        bytes[one.clone()].copy_from_slice(&good[two.clone()]);
        bytes[two].copy_from_slice(&good[one]);
        bytes
    };
    assert_eq!(
        check(&swapped),
        Err(RecordError::Malformed),
        "entries out of order"
    );
    let mut uncovered = good.clone();
    uncovered[30 + 2 * DOT_LEN + 23] = 9;
    assert_eq!(
        check(&uncovered),
        Err(RecordError::Malformed),
        "a dot beyond the context"
    );
    let mut longer = good.clone();
    longer.push(0);
    assert_eq!(
        check(&longer),
        Err(RecordError::Malformed),
        "bytes at the end"
    );
    for len in 0..good.len() {
        assert!(check(&good[..len]).is_err(), "cut at {len}");
    }
}

/// An operation on a key with three replicas, which are identified by index.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// A client writes at replica `at`, with the context of replica `read_at` unless `blind`.
    Write {
        at: usize,
        read_at: usize,
        blind: bool,
        delete: bool,
        retry: bool,
    },
    /// The first replica merges the second one's state.
    Sync(usize, usize),
    /// A replica loses its data and gets a new epoch.
    Wipe(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let write = (0..3_usize, 0..3_usize, any::<[bool; 3]>());
    prop_oneof![
        6 => write.prop_map(|(at, read_at, [blind, delete, retry])| Step::Write { at, read_at, blind, delete, retry }),
        4 => (0..3_usize, 0..3_usize).prop_map(|(to, from)| Step::Sync(to, from)),
        1 => (0..3_usize).prop_map(Step::Wipe),
    ]
}

/// Runs the steps and returns every state that any replica had.
fn history(steps: &[Step]) -> Vec<Siblings> {
    let mut owners = vec![Siblings::default(); 3];
    let mut epochs = [1_u64; 3];
    let mut write = 0_u128;
    let mut states = Vec::new();
    for (now, step) in steps.iter().enumerate() {
        let changed = match *step {
            Step::Write {
                at,
                read_at,
                blind,
                delete,
                retry,
            } => {
                let seen = if blind {
                    Causal::new()
                } else {
                    owners[read_at].context().clone()
                };
                write += u128::from(!retry || write == 0);
                let dot = Dot {
                    node: NodeId(at as u64),
                    epoch: epochs[at],
                    hlc: Hlc(now as u64 + 1),
                };
                let mut sibling = value(write, "v");
                if delete {
                    sibling.content = None;
                }
                owners[at].write(&seen, dot, sibling);
                at
            }
            Step::Sync(to, from) => {
                let theirs = owners[from].clone();
                owners[to].merge(theirs);
                to
            }
            Step::Wipe(at) => {
                owners[at] = Siblings::default();
                epochs[at] += 1;
                at
            }
        };
        if !owners[changed].context().is_empty() {
            states.push(owners[changed].clone());
        }
    }
    states
}

proptest! {
    #[test]
    fn merge_is_a_semilattice(steps in prop::collection::vec(step(), 1..40), picks in any::<[prop::sample::Index; 3]>()) {
        let states = history(&steps);
        prop_assume!(!states.is_empty());
        let [a, b, c] = picks.map(|pick| states[pick.index(states.len())].to_record().expect("encodes"));
        let m = |x: &Record, y: &Record| x.clone().merge(y.clone()).expect("compatible");
        prop_assert_eq!(m(&a, &b), m(&b, &a));
        prop_assert_eq!(m(&m(&a, &b), &c), m(&a, &m(&b, &c)));
        prop_assert_eq!(m(&a, &a), a.clone());
        prop_assert_eq!(m(&m(&a, &b), &a), m(&a, &b));
    }

    #[test]
    fn sibling_set_survives_a_round_trip(steps in prop::collection::vec(step(), 1..40)) {
        for state in history(&steps) {
            let record = state.to_record().expect("encodes");
            let parsed = Record::parse(record.as_bytes().clone()).expect("parses");
            prop_assert_eq!(Siblings::read(&parsed), Ok(state));
        }
    }

    /// A write without a context keeps all existing siblings.
    #[test]
    fn a_blind_write_loses_nothing(steps in prop::collection::vec(step(), 1..40), at in 0..3_u64) {
        let mut states = history(&steps);
        prop_assume!(!states.is_empty());
        let mut last = states.pop().unwrap_or_default();
        let before: Vec<Dot> = last.dots.keys().copied().collect();
        last.write(&Causal::new(), Dot { node: NodeId(at), epoch: 9, hlc: Hlc(1_000) }, value(u128::MAX, "new"));
        prop_assert!(before.iter().all(|dot| last.dots.contains_key(dot)));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(0..4_u8, 0..200), seen in 0..3_u16, siblings in 0..3_u16) {
        let mut bytes = bytes;
        if bytes.len() > 30 {
            bytes[26..28].copy_from_slice(&seen.to_be_bytes());
            bytes[28..30].copy_from_slice(&siblings.to_be_bytes());
        }
        let bytes = Bytes::from(bytes);
        let _ = (check(&bytes), is_visible(&bytes, 1));
        if let Ok(set) = decode(&bytes) {
            let _ = set.to_record();
            let _ = (has_content(&bytes), last_expiry(&bytes));
        }
    }
}

#[test]
fn greater_content_wins_for_the_same_dot() {
    let set = |text| {
        let mut set = Siblings::default();
        set.write(&Causal::new(), dot(1, 1), value(1, text));
        set
    };
    for (mine, theirs) in [("a", "b"), ("b", "a")] {
        let mut merged = set(mine);
        merged.merge(set(theirs));
        assert_eq!(texts(&merged), [b"b"]);
    }
}

/// Returns a set with `nodes` context entries and `siblings` siblings.
fn set_of(nodes: u64, siblings: u64) -> Siblings {
    let mut set = Siblings::default();
    for node in 1..=nodes {
        set.context.insert(dot(node, 1_000_000));
    }
    for hlc in 0..siblings {
        let deletion = Sibling {
            write: u128::from(hlc),
            expiry: None,
            content: None,
        };
        set.dots.insert(dot(1, hlc), deletion);
    }
    set
}

#[test]
fn encoding_limits_the_entry_count() {
    let most = ENTRIES_MAX as u64;
    for (nodes, siblings) in [(most, 1), (1, most)] {
        let record = set_of(nodes, siblings).to_record().expect("fits");
        assert_eq!(Siblings::read(&record), Ok(set_of(nodes, siblings)));
    }
    for (nodes, siblings) in [(most + 1, 1), (1, most + 1)] {
        let record = set_of(nodes, siblings).to_record();
        assert_eq!(record.err(), Some(RecordError::Malformed));
    }
}

#[test]
fn oversized_content_is_rejected() {
    let of = |type_len: usize, value_len: usize| {
        let content = Content {
            content_type: vec![b't'; type_len].into(),
            value: vec![0; value_len].into(),
        };
        let sibling = Sibling {
            write: 1,
            expiry: None,
            content: Some(content),
        };
        let mut set = Siblings::default();
        set.write(&Causal::new(), dot(1, 1), sibling);
        set.to_record()
    };
    assert!(of(CONTENT_TYPE_MAX, 0).is_ok() && of(0, VALUE_LEN_MAX).is_ok());
    assert!(of(CONTENT_TYPE_MAX + 1, 0).is_err() && of(0, VALUE_LEN_MAX + 1).is_err());
}

#[test]
fn decode_checks_tombstones_and_lengths() {
    let mut set = Siblings::default();
    set.write(&Causal::new(), dot(1, 1), value(1, "v"));
    let version = set.context.version().expect("a dot");
    let encoded = set.to_record().expect("fits");
    let flags = SHARED_LEN + COUNTS_LEN + 2 * DOT_LEN + 24;
    // Flags, lengths of type and value, and what follows them.
    let read = |flag: u8, type_len: usize, value_len: usize| {
        let mut bytes = BytesMut::from(&encoded.as_bytes()[..flags]);
        bytes.put_u8(flag);
        bytes.put_u16(type_len as u16);
        bytes.put_u32(value_len as u32);
        bytes.put_bytes(0, type_len + value_len);
        Siblings::read(&Record::from_siblings(bytes, version))
    };
    assert!(read(0, 1, 1).is_ok() && read(FLAG_TOMBSTONE, 0, 0).is_ok());
    assert!(read(FLAG_TOMBSTONE, 1, 0).is_err() && read(FLAG_TOMBSTONE, 0, 1).is_err());
    assert!(read(0, CONTENT_TYPE_MAX, 0).is_ok() && read(0, CONTENT_TYPE_MAX + 1, 0).is_err());
    assert!(read(0, 0, VALUE_LEN_MAX).is_ok() && read(0, 0, VALUE_LEN_MAX + 1).is_err());
}
