use std::convert::Infallible;
use std::pin::pin;
use std::sync::Mutex;
use std::task::{Poll, Waker};

use proptest::prelude::*;
use serde_json::{Value, json};
use torc_protocol::io::program::PageRead;

use super::*;
use crate::collection::page_key;
use crate::document::{Cursor, Document};
use crate::{Command, Context, PageSizes, Reply};

const KEYS: [&str; 2] = ["a", "b"];
/// The number of generations and of pages in each that a listing covers.
const LISTED: (u128, u64) = (40, 4_000);

/// A bucket whose keys are the writes of one draft.
struct Memory {
    draft: Mutex<Draft>,
    generations: Mutex<u128>,
}

fn finish<T>(future: impl Future<Output = Result<T, Infallible>>) -> T {
    match pin!(future).poll(&mut std::task::Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(result)) => result,
        Poll::Pending => panic!("the bucket never waits"),
    }
}

fn parse(line: &str) -> crate::Op {
    let words: Vec<Bytes> = line
        .split_whitespace()
        .map(|it| it.to_owned().into())
        .collect();
    Command::find(&words[0])
        .unwrap()
        .parse(&words[1..])
        .unwrap()
}

impl Memory {
    fn new() -> Self {
        let mut draft = Draft::empty(1, 1 << 20);
        for key in KEYS {
            draft.put_page(&key.into(), None);
        }
        Self {
            draft: draft.into(),
            generations: 0.into(),
        }
    }

    fn run<T>(&self, function: impl FnOnce(&mut Db<'_>) -> T) -> Result<T, Stop> {
        let (mut draft, mut generations) =
            (self.draft.lock().unwrap(), self.generations.lock().unwrap());
        let context = Context {
            sizes: PageSizes::new(200),
            random: *generations,
            ..Context::DETACHED
        };
        let result = Db::run(&mut draft, context, function);
        assert!(!draft.is_incomplete());
        while draft.get(&anchor_key(*generations + 1)).is_some() {
            *generations += 1;
        }
        assert!(*generations < LISTED.0);
        result.map(|(output, _)| output)
    }

    fn command(&self, line: &str) -> Reply {
        self.run(|db| parse(line).apply(db)).unwrap()
    }

    fn with_list() -> (Self, Head) {
        let bucket = Self::new();
        bucket.command(&format!("RPUSH a {}", "element ".repeat(100)));
        let head = bucket.head("a").unwrap();
        (bucket, head)
    }

    fn head(&self, key: &str) -> Option<Head> {
        Head::of(
            key.as_bytes(),
            self.draft.lock().unwrap().get(key.as_bytes())?,
        )
    }

    fn set(&self, key: &Bytes, value: Option<&'static str>) {
        self.draft
            .lock()
            .unwrap()
            .put_page(key, value.map(Bytes::from));
    }

    fn hidden(&self) -> Vec<(Bytes, Bytes)> {
        let (mut draft, mut found) = (self.draft.lock().unwrap(), Vec::new());
        for generation in 1..=*self.generations.lock().unwrap() {
            let pages = (1..LISTED.1).map(|number| page_key(generation, number));
            for key in [anchor_key(generation)].into_iter().chain(pages) {
                match draft.page(&key) {
                    PageRead::Done(value) => found.extend(value.map(|value| (key, value))),
                    PageRead::Pending => break,
                }
            }
        }
        draft.take_missing();
        found
    }

    fn document(&self, key: &'static str, cursor: &Value, limit: usize, has_chunks: bool) -> Value {
        let cursor = cursor.as_str().and_then(Cursor::parse);
        let read = if has_chunks {
            Document::read_chunks
        } else {
            Document::read
        };
        json!(
            self.run(|db| read(db, &key.into(), cursor.as_ref(), limit))
                .unwrap()
        )
    }

    fn items(&self, key: &'static str) -> Vec<Value> {
        let document = self.document(key, &Value::Null, usize::MAX, false);
        document["items"].as_array().cloned().unwrap_or_default()
    }

    /// Adds or removes items of the type `kind`; 4 is a stream with groups. Each name and value ends with `;`.
    fn change(&self, kind: usize, step: usize, (first, count, adds): (u32, u32, bool)) {
        for n in first..first + count {
            let (name, value, id) = (
                format!("n{n:03};"),
                format!("v{step}.{n};"),
                format!("{}-{n}", step + 1),
            );
            self.command(&match (kind, adds) {
                (0, true) if n % 7 == 0 => format!("LPUSH a {value}"),
                (0, true) => format!("RPUSH a {value}"),
                (0, false) if n % 3 == 0 => format!("LSET a {n} {value}"),
                (0, false) => "LPOP a".to_owned(),
                (1, true) => format!("HSET a {name} {value}"),
                (1, false) => format!("HDEL a {name}"),
                (2, true) => format!("ZADD a 0 {name}x 0 {name}y"),
                (2, false) => format!("ZREM a {name}x {name}y"),
                (_, true) => format!("XADD a {id} f {value}"),
                (_, false) => format!("XDEL a {}-{n}", step / 2),
            });
            if kind == 4 {
                let group = format!("g{};", step % 3);
                self.command(&format!("XGROUP CREATE a {group} 0"));
                self.command(&match (adds, n % 40) {
                    (true, _) => format!("XREADGROUP GROUP {group} {name} COUNT 1 STREAMS a >"),
                    (false, 0) => format!("XGROUP DESTROY a {group}"),
                    (false, _) => format!("XGROUP DELCONSUMER a {group} {name}"),
                });
            }
        }
    }
}

impl Listing<Infallible> for Option<Vec<Bytes>> {
    async fn next_keys(&mut self) -> Result<Self, Infallible> {
        Ok(self.take())
    }
}

impl Bucket for Memory {
    type Error = Infallible;

    fn list(&self, prefix: Bytes) -> Result<impl Listing<Infallible>, Infallible> {
        let all = self
            .hidden()
            .into_iter()
            .map(|it| it.0)
            .chain(KEYS.map(Bytes::from));
        Ok(Some(
            all.filter(|key| key.starts_with(&prefix) && is_hidden(key) == is_hidden(&prefix))
                .collect(),
        ))
    }

    async fn heads(&self, keys: Vec<Bytes>) -> Result<Vec<Head>, Infallible> {
        Ok(keys
            .iter()
            .filter_map(|key| self.head(str::from_utf8(key).unwrap()))
            .collect())
    }

    async fn execute<T: Send + 'static>(
        &self,
        _: KeySet,
        function: impl Fn(&mut Db<'_>) -> T + Send + Sync + 'static,
    ) -> Run<T, Infallible> {
        Ok(self.run(function))
    }

    async fn delete(&self, keys: Vec<Bytes>) -> Result<(), Infallible> {
        for key in keys {
            self.set(&key, None);
        }
        Ok(())
    }

    async fn on_live(&self, _: Head) -> Result<(), Infallible> {
        Ok(())
    }
}

#[test]
fn lost_or_outdated_anchor_is_repaired_and_its_pages_stay() {
    for anchor in [None, Some("b")] {
        let (bucket, head) = Memory::with_list();
        let before = bucket.hidden();
        bucket.set(&anchor_key(head.generation), anchor);
        finish(collect(&bucket, vec![(head.key.clone(), head.generation)]));
        let mut surveyed = Audit::default();
        finish(survey(&bucket, &mut surveyed));
        assert_eq!(surveyed.orphans.len(), 1);
        finish(audit(&bucket, &mut Audit::default()));
        assert_eq!(bucket.hidden(), before);

        bucket.set(&anchor_key(head.generation), anchor);
        bucket.command("DEL a");
        finish(audit(&bucket, &mut Audit::default()));
        assert_eq!(bucket.hidden(), []);
    }
}

/// A bucket that lists one key at a time, and fails after a few keys or operations.
struct Flaky {
    memory: Memory,
    operations_left: Mutex<usize>,
    saved: Mutex<Audit>,
}

impl Flaky {
    fn spend(&self) -> Result<(), ()> {
        let mut left = self.operations_left.lock().unwrap();
        *left = left.checked_sub(1).ok_or(())?;
        Ok(())
    }
}

struct OneByOne<'a> {
    bucket: &'a Flaky,
    keys: BTreeSet<Bytes>,
    last: Option<Bytes>,
}

impl Listing<()> for OneByOne<'_> {
    async fn next_keys(&mut self) -> Result<Option<Vec<Bytes>>, ()> {
        self.bucket.spend()?;
        self.last = self.keys.pop_first();
        Ok(self.last.clone().map(|key| vec![key]))
    }

    fn position(&self) -> Option<Bytes> {
        self.last.clone()
    }

    fn resume(&mut self, position: &[u8]) {
        self.keys.retain(|key| **key > *position);
    }
}

impl Bucket for Flaky {
    type Error = ();

    fn list(&self, prefix: Bytes) -> Result<impl Listing<()>, ()> {
        let keys = finish(self.memory.list(prefix).unwrap().next_keys());
        Ok(OneByOne {
            bucket: self,
            keys: keys.into_iter().flatten().collect(),
            last: None,
        })
    }

    async fn heads(&self, keys: Vec<Bytes>) -> Result<Vec<Head>, ()> {
        self.spend().map(|()| finish(self.memory.heads(keys)))
    }

    async fn execute<T: Send + 'static>(
        &self,
        _: KeySet,
        function: impl Fn(&mut Db<'_>) -> T + Send + Sync + 'static,
    ) -> Run<T, ()> {
        self.spend().map(|()| self.memory.run(function))
    }

    async fn delete(&self, keys: Vec<Bytes>) -> Result<(), ()> {
        self.spend().map(|()| finish(self.memory.delete(keys)))
    }

    async fn on_live(&self, _: Head) -> Result<(), ()> {
        Ok(())
    }

    fn on_progress(&self, audit: &Audit) {
        self.saved.lock().unwrap().clone_from(audit);
    }
}

#[test]
fn audit_finishes_although_every_attempt_is_cut_short() {
    let stages = [Stage::Survey, Stage::RepairKeys];
    // After a restart, only the last reported state is left.
    for (stage, restarts) in stages.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        for operations in 8..12 {
            let (memory, head) = Memory::with_list();
            let live = memory.hidden();
            assert!(live.len() > operations / 2);
            memory.command(&format!("RPUSH b {}", "element ".repeat(300)));
            memory.command("DEL b");
            memory.set(&anchor_key(head.generation), None);
            let mut state = Audit {
                stage,
                ..Audit::default()
            };
            let bucket = Flaky {
                memory,
                operations_left: 0.into(),
                saved: state.clone().into(),
            };
            let attempts = (1..100).find(|_| {
                *bucket.operations_left.lock().unwrap() = operations;
                if restarts {
                    state.clone_from(&bucket.saved.lock().unwrap());
                }
                finish(async { Ok(audit(&bucket, &mut state).await.is_ok()) })
            });
            assert!(attempts > Some(3), "{attempts:?} attempts of {operations}");
            assert_eq!(bucket.memory.hidden(), live);
        }
    }
}

#[test]
fn report_of_a_renamed_collection_deletes_nothing() {
    let (bucket, head) = Memory::with_list();
    for (command, length) in [("RENAME a b", 100), ("SET b text", 0)] {
        bucket.command(command);
        finish(collect(&bucket, vec![(head.key.clone(), head.generation)]));
        assert_eq!(bucket.items("b").len(), length);
    }
    assert_eq!(bucket.hidden(), []);
}

#[test]
fn drained_queue_deletes_its_own_pages_and_anchor() {
    for count in [1, 100] {
        let (bucket, _) = Memory::with_list();
        for _ in 0..100 / count {
            bucket.command(&format!("LPOP a {count}"));
        }
        assert_eq!(bucket.hidden(), []);
    }
}

#[test]
fn any_lost_page_is_found() {
    let (intact, head) = Memory::with_list();
    assert!(!finish(is_damaged(&intact, &head)));
    for (key, _) in &intact.hidden()[1..] {
        for value in [None, Some("older")] {
            let (bucket, head) = Memory::with_list();
            bucket.set(key, value);
            assert!(finish(is_damaged(&bucket, &head)));
        }
    }
}

#[test]
fn checked_read_misses_no_page_of_an_index() {
    assert_checked_read_needs_all_pages(2);
    assert_checked_read_needs_all_pages(4);
}

fn assert_checked_read_needs_all_pages(kind: usize) {
    let bucket = Memory::new();
    bucket.change(kind, 0, (0, 50, true));
    for (key, page) in &bucket.hidden()[1..] {
        bucket.set(key, None);
        let read = bucket.run(|db| Document::read_checked(db, &"a".into(), None, usize::MAX));
        assert!(matches!(read, Err(Stop::Stale(_))));
        bucket
            .draft
            .lock()
            .unwrap()
            .put_page(key, Some(page.clone()));
    }
}

#[test]
fn cost_of_a_command_does_not_follow_the_pending_list() {
    let costs = [30, 3_000].map(|count| {
        let bucket = Memory::new();
        bucket.command("XGROUP CREATE a g 0 MKSTREAM");
        for _ in 0..=count {
            bucket.command("XADD a 0-* f v");
        }
        bucket.command(&format!(
            "XREADGROUP GROUP g busy COUNT {count} STREAMS a >"
        ));
        [
            "XREADGROUP GROUP g c STREAMS a >",
            "XREADGROUP GROUP g c STREAMS a 0",
            "XPENDING a g",
            "XPENDING a g - + 9 c",
            "XCLAIM a g c 0 0-20",
            "XAUTOCLAIM a g c 0 0 COUNT 1",
            "XACK a g 0-10",
            "XINFO STREAM a FULL",
            "XGROUP DELCONSUMER a g c",
        ]
        .map(|line| {
            let cost = bucket.run(|db| {
                assert!(!matches!(parse(line).apply(db), Reply::Error(_)), "{line}");
                db.effects.data_bytes
            });
            (line, cost.unwrap())
        })
    });
    for ((line, short), (_, long)) in costs[0].into_iter().zip(costs[1]) {
        assert!(long < 8 * short, "{line}: {short} and {long} bytes");
    }
}

fn changes() -> impl Strategy<Value = Vec<(u32, u32, bool)>> {
    prop::collection::vec((0..150_u32, 1..50_u32, prop::bool::weighted(0.6)), 1..16)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn erasure_leaves_no_removed_item_in_any_page(kind in 0..5_usize, changes in changes()) {
        let (bucket, mut removed) = (Memory::new(), BTreeSet::new());
        let texts = |items: &[Value]| -> BTreeSet<String> {
            let strings = items.iter().flat_map(|item| item.as_array().unwrap());
            strings.filter_map(|it| Some(format!("{};", it.as_str()?.split_once(';')?.0))).collect()
        };
        for (step, change) in changes.into_iter().enumerate() {
            bucket.change(kind, step, change);
            removed.extend(texts(&bucket.items("a")));
        }
        let items = bucket.items("a");
        if let Some(head) = bucket.head("a") {
            finish(erase(&bucket, &head)).unwrap();
        }
        prop_assert_eq!(&bucket.items("a"), &items);
        let head = bucket.run(|db| db.get(b"a").map(|it| it.value.clone())).unwrap();
        let stored: Vec<u8> = bucket.hidden().into_iter().map(|it| it.1).chain(head).flatten().collect();
        for text in removed.difference(&texts(&items)) {
            prop_assert!(memchr::memmem::find(&stored, text.as_bytes()).is_none(), "{text}");
        }
    }

    #[test]
    fn chunks_cover_all_items_and_their_digests_identify_them(kind in 0..5_usize, changes in changes()) {
        let (bucket, mut known) = (Memory::new(), BTreeMap::new());
        for (step, change) in changes.into_iter().enumerate() {
            bucket.change(kind, step, change);
            let (mut cursor, mut all) = (Value::Null, Vec::new());
            while bucket.head("a").is_some() {
                let page = bucket.document("a", &cursor, 5, true);
                for chunk in page["chunks"].as_array().unwrap() {
                    let length = chunk["length"].as_u64().unwrap() as usize;
                    let items = bucket.document("a", &chunk["cursor"], length, false)["items"].take();
                    all.extend_from_slice(items.as_array().unwrap());
                    prop_assert_eq!(&*known.entry(chunk["digest"].to_string()).or_insert(items.clone()), &items);
                }
                cursor = page["cursor"].clone();
                if cursor.is_null() {
                    prop_assert_eq!(all, bucket.items("a"));
                    break;
                }
            }
        }
    }
}
