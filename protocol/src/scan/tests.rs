use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, PartitionId, Token};

use super::tokens::cursor_before;
use super::watch::{RECHECK, REST_MIN, SETTLE, until_expiry};
use super::*;
use crate::fixture::{self, START};
use crate::io::client::{ClientError, ClientOp, ClientReply, ListedKey, ScanItem, ScanOp};
use crate::io::shard::View;
use crate::io::store::{Found, Query};
use crate::types::key_range::KeyRange;
use crate::types::record::{Parts, Record};
use crate::types::time::{Mono, SECOND};
use crate::wire::Blob;
use crate::wire::message::Cursor;

const BUCKET: BucketId = BucketId(1);
const NOW: Mono = START.mono;
const DEADLINE: Mono = Mono(NOW.0 + SECOND);
const OVERLOADED: ClientReply = ClientReply::Failed(ClientError::Overloaded);

fn record(hlc: u64, value: &[u8], expiry: Option<u64>) -> Record {
    Record::value(Parts {
        version: fixture::tombstone(hlc).version(),
        expiry,
        content_type: b"",
        value,
    })
}

fn item_of(key: &'static str, record: Record) -> ScanItem {
    ScanItem::Key(key.into(), record.summary(0).unwrap(), Some(record))
}

/// Returns an item of weight 2.
fn item(key: &'static str) -> ScanItem {
    item_of(key, record(1, b"v", None))
}

fn scanned(keys: &[&'static str], next: Option<&'static str>) -> ClientReply {
    ClientReply::Scanned {
        items: keys.iter().copied().map(item).collect(),
        next: next.map(Bytes::from),
    }
}

fn scan_op(limit: usize) -> ScanOp {
    ScanOp {
        range: KeyRange::prefixed(Bytes::new()),
        limit,
        bytes: None,
        values: true,
        r: None,
    }
}

fn page_scan(op: ScanOp) -> PageScan {
    PageScan::new(op, EtagKind::Version, START, DEADLINE)
}

/// Returns the page of a single step.
fn page(keys: &[&'static str], next: Option<&'static str>) -> Page {
    let result = page_scan(scan_op(keys.len())).on_reply(scanned(keys, next), NOW);
    result.unwrap().unwrap()
}

#[test]
fn short_steps_add_up_to_the_same_page() {
    let mut scan = page_scan(scan_op(3));
    assert_eq!(scan.on_reply(scanned(&["a"], Some("b")), NOW), None);
    assert_eq!(scan.on_reply(scanned(&[], Some("c")), NOW), None);
    let (op, deadline) = scan.request(NOW);
    assert_eq!(
        (op.limit, op.range.start, deadline),
        (2, "c".into(), DEADLINE)
    );
    let result = scan.on_reply(scanned(&["c", "d"], Some("e")), NOW);
    assert_eq!(result, Some(Ok(page(&["a", "c", "d"], Some("e")))));
}

#[test]
fn reverse_page_ends_at_its_byte_limit() {
    let mut op = scan_op(10);
    (op.bytes, op.range.reverse) = (Some(3), true);
    let mut scan = page_scan(op);
    assert_eq!(scan.on_reply(scanned(&["z"], Some("y")), NOW), None);
    let (op, _) = scan.request(NOW);
    assert_eq!((op.bytes, op.range.end), (Some(1), "y".into()));
    let result = scan.on_reply(scanned(&["x"], Some("x")), NOW);
    assert_eq!(result, Some(Ok(page(&["z", "x"], Some("x")))));
}

#[test]
fn later_failure_or_deadline_cuts_page_short() {
    let mut scan = page_scan(scan_op(3));
    let failed = scan.clone().on_reply(OVERLOADED, NOW);
    assert_eq!(failed, Some(Err(ClientError::Overloaded)));
    let late = scan.clone().on_reply(scanned(&["a"], Some("b")), DEADLINE);
    assert_eq!(scan.on_reply(scanned(&["a"], Some("b")), NOW), None);
    let short = scan.on_reply(OVERLOADED, NOW).unwrap().unwrap();
    let full = page(&["a"], Some("b"));
    assert_eq!((&short.items, &short.next), (&full.items, &full.next));
    assert_ne!(short.etag, full.etag);
    assert_eq!(late, Some(Ok(short)));
}

#[test]
fn step_timeout_makes_any_failure_fail_the_page() {
    let mut scan = page_scan(scan_op(3)).with_step_timeout(Duration::from_micros(7));
    assert_eq!(scan.on_reply(scanned(&["a"], Some("b")), NOW), None);
    assert_eq!(scan.request(NOW.plus(1)).1, NOW.plus(8));
    let result = scan.on_reply(OVERLOADED, NOW);
    assert_eq!(result, Some(Err(ClientError::Overloaded)));
}

#[test]
fn content_etag_ignores_versions() {
    let [first, rewritten, changed] = [(1, b"v"), (2, b"v"), (3, b"w")].map(|(hlc, value)| {
        let (items, next) = (vec![item_of("a", record(hlc, value, None))], None);
        let mut scan = PageScan::new(scan_op(1), EtagKind::Content, START, DEADLINE);
        let result = scan.on_reply(ClientReply::Scanned { items, next }, NOW);
        result.unwrap().unwrap()
    });
    assert_eq!(first.etag, rewritten.etag);
    assert_ne!(first.version_etag, rewritten.version_etag);
    assert_ne!(first.etag, changed.etag);
}

/// Returns a view with four partitions.
fn view(is_ordered: bool) -> Arc<View> {
    let mut config = fixture::config(3);
    config.set_initial_layout(BUCKET, Some(is_ordered), 0);
    View::new(config)
}

fn listing(prefix: &'static str, after: Option<Cursor>, limit: usize) -> TokenListing {
    let query = ListQuery {
        prefix: prefix.into(),
        r: None,
        after,
        limit,
        is_scoped: !prefix.is_empty(),
    };
    TokenListing::new(view(false), BUCKET, query)
}

fn listed(keys: &[&'static str]) -> Vec<ListedKey> {
    let summary = record(1, b"v", None).summary(0).unwrap();
    let entry = |key: &&'static str| ListedKey::new(Bytes::from(*key), summary);
    keys.iter().map(entry).collect()
}

fn cursor(token: u64, key: &'static str) -> Cursor {
    Cursor {
        token: Token(token),
        key: Blob(key.into()),
    }
}

/// Returns the partitions that the next step requests.
fn requested(listing: &mut TokenListing) -> Vec<u16> {
    let Some(ListStep::Partitions(ops)) = listing.step() else {
        panic!("the step reads no new partitions");
    };
    let partition = |op: &ClientOp| match op {
        ClientOp::List { partition, .. } => partition.0,
        other => panic!("{other:?}"),
    };
    ops.iter().map(partition).collect()
}

#[test]
fn listing_reads_ahead_and_finishes_each_partition_first() {
    let mut listing = listing("", None, 3);
    assert_eq!(requested(&mut listing), [0]);
    listing.on_listed(&listed(&["a"]), None);
    assert_eq!(listing.reached(), Some(&cursor(1 << 62, "")));
    assert_eq!(requested(&mut listing), [1, 2]);
    let at = cursor(1 << 62, "b");
    listing.on_listed(&[], Some(at.clone()));
    let remainder = ClientOp::List {
        partition: PartitionId(1),
        after: Some(at),
        prefix: Bytes::new(),
        limit: 3,
        r: None,
    };
    assert_eq!(listing.step(), Some(ListStep::Remainder(remainder)));
    listing.on_listed(&[], None);
    assert!(requested(&mut listing).is_empty());
    listing.on_listed(&[], None);
    assert_eq!(requested(&mut listing), [3]);
    listing.on_listed(&[], None);
    assert_eq!(listing.step(), None);
}

#[test]
fn scoped_cursor_hides_skipped_keys() {
    for (key, shown) in [("mine/a", "mine/a"), ("other", "")] {
        let mut listing = listing("mine/", Some(cursor(2 << 62, "")), 3);
        assert_eq!(requested(&mut listing), [2]);
        listing.on_listed(&[], Some(cursor((2 << 62) + 9, key)));
        assert_eq!(listing.reached(), Some(&cursor((2 << 62) + 9, shown)));
    }
}

#[test]
fn token_page_ends_at_its_limit_or_at_a_later_failure() {
    let (mut listing, mut page) = (listing("", None, 2), TokenPage::default());
    assert_eq!(page.on_step(&listing, Err(())), Some(Err(())));
    requested(&mut listing);
    listing.on_listed(&[], None);
    let empty = (Vec::new(), Some(cursor(1 << 62, "")));
    assert_eq!(page.on_step(&listing, Err(())), Some(Ok(empty)));

    assert_eq!(page.on_step::<()>(&listing, Ok(Some(listed(&["a"])))), None);
    let result = page.on_step::<()>(&listing, Ok(Some(listed(&["b", "c"]))));
    let next = listing.cursor_after(&listed(&["b"])[0]);
    assert_eq!(result, Some(Ok((listed(&["a", "b"]), Some(next)))));
}

fn walk(is_ordered: bool) -> Walk {
    let timeouts = WalkTimeouts {
        token_page: Duration::from_secs(1),
        max: Duration::from_secs(2),
    };
    Walk::new(view(is_ordered), BUCKET, Bytes::new(), timeouts, NOW)
}

fn scan_start(walk: &Walk) -> Bytes {
    match walk.step() {
        Some(WalkStep::Scan(op)) => op.range.start,
        other => panic!("{other:?}"),
    }
}

#[test]
fn walk_falls_back_to_token_order_only_at_its_start() {
    let indexing = ClientError::Indexing { permille: 0 };
    let mut fresh = walk(true);
    assert!(!fresh.recovers_from(ClientError::Overloaded));
    assert!(fresh.recovers_from(indexing));
    assert!(matches!(fresh.step(), Some(WalkStep::StartListing { .. })));
    assert_eq!(fresh.step(), walk(false).step());

    let (mut begun, late) = (walk(true), NOW.plus(3 * SECOND));
    begun.on_page(&page(&["a"], Some("b")));
    assert!(!begun.recovers_from(indexing));
    assert!(begun.has_timed_out(late) && !begun.has_timed_out(DEADLINE));
    begun.on_page(&page(&["b"], None));
    assert!(!begun.has_timed_out(late) && begun.step().is_none());
}

#[test]
fn byte_order_cursor_is_remembered_or_resolved_or_restarts() {
    let (mut first, mut recent) = (walk(true), RecentCursors::default());
    let mut paging = first.start_page(0, 1, &recent);
    let keys = first.on_page(&page(&["a", "b"], Some("c")));
    let result = paging.on_step(&first, Some(keys), record_in(&mut recent), NOW);
    let (keys, next) = result.unwrap();
    assert_eq!(keys, ["a"]);
    let token = view(true).ring.token(BUCKET, b"b");
    assert_eq!(next, (1 << 51) | (token.0 >> 13));

    let mut same_node = walk(true);
    same_node.start_page(next, 1, &recent);
    assert_eq!(scan_start(&same_node), "b");

    for (live, start) in [(["b", "a"], "b"), (["c", "a"], "")] {
        let mut other_node = walk(true);
        other_node.start_page(next, 1, &RecentCursors::default());
        let Some(WalkStep::StartListing { after, limit }) = other_node.step() else {
            panic!("the key is not looked up");
        };
        assert_eq!(after, cursor_before(Token((token.0 >> 13) << 13)));
        let keys = other_node.on_listed(&listing("", Some(after), limit), Some(listed(&live)));
        assert_eq!(keys, Some(Vec::new()));
        assert_eq!(scan_start(&other_node), start);
    }
}

#[test]
fn overdue_page_ends_at_the_position_reached() {
    let (mut first, mut recent) = (walk(false), RecentCursors::default());
    let mut paging = first.start_page(0, 5, &recent);
    let keys = first.on_listed(&listing("", Some(cursor(1 << 62, "")), 6), Some(Vec::new()));
    assert_eq!(
        paging.on_step(&first, keys.clone(), record_in(&mut recent), NOW),
        None
    );
    let (_, next) = paging
        .on_step(&first, keys, record_in(&mut recent), DEADLINE)
        .unwrap();

    let mut second = walk(true);
    let mut paging = second.start_page(next, 5, &recent);
    let (after, limit) = (cursor(1 << 62, ""), 6);
    assert_eq!(second.step(), Some(WalkStep::StartListing { after, limit }));
    // A page must advance, however late it is.
    let result = paging.on_step(&second, Some(Vec::new()), record_in(&mut recent), DEADLINE);
    assert_eq!(result, None);
    assert!(!paging.has_advanced(&second));
}

#[test]
fn page_in_byte_order_may_drop_a_step_once_it_has_advanced() {
    let (mut first, mut recent) = (walk(true), RecentCursors::default());
    let mut paging = first.start_page(0, 5, &recent);
    assert!(!paging.has_advanced(&first));
    let keys = first.on_page(&page(&["a"], Some("b")));
    assert_eq!(
        paging.on_step(&first, Some(keys), record_in(&mut recent), NOW),
        None
    );
    assert!(paging.has_advanced(&first));
    let late = NOW.plus(2 * SECOND);
    let result = paging.on_step(&first, Some(Vec::new()), record_in(&mut recent), late);
    let (keys, next) = result.unwrap();
    assert_eq!(keys, ["a"]);

    let mut second = walk(true);
    assert!(!second.start_page(next, 5, &recent).has_advanced(&second));
    assert_eq!(scan_start(&second), "b");
}

#[test]
fn watch_rescans_at_once_when_its_range_grows() {
    let mut watch = PageWatch::new(scan_op(1), false);
    assert_eq!(watch.probe(), None);
    let pause = watch.on_scan(Some(&page(&["a"], Some("b"))), Duration::ZERO, START.wall);
    assert_eq!((pause.rest, pause.recheck), (None, SETTLE));
    assert_eq!(watch.range().end, "b");
    assert!(watch.probe().is_some_and(|op| !op.values));
    let pause = watch.on_scan(Some(&page(&["c"], Some("d"))), Duration::ZERO, START.wall);
    assert_eq!(pause.recheck, Duration::ZERO);
}

#[test]
fn watch_backs_off_while_nothing_changes() {
    let (mut watch, same) = (PageWatch::new(scan_op(1), false), page(&["a"], None));
    watch.on_scan(Some(&same), Duration::ZERO, START.wall);
    assert_eq!(watch.on_wake(Wake::Timeout), None);
    let pause = watch.on_scan(Some(&same), Duration::ZERO, START.wall);
    assert_eq!((pause.rest, pause.recheck), (Some(REST_MIN), RECHECK));
    assert_eq!(watch.on_wake(Wake::Reply(&ClientReply::Changed)), None);
    let pause = watch.on_scan(Some(&same), RECHECK, START.wall);
    assert_eq!((pause.rest, pause.recheck), (Some(RECHECK), SETTLE));
    assert_eq!(watch.on_wake(Wake::Reply(&OVERLOADED)), Some(SETTLE));
    watch.on_scan(None, Duration::ZERO, START.wall);
    assert_eq!(watch.probe(), None);
}

#[test]
fn rescan_follows_expiry_within_two_seconds() {
    let key = |expiry| item_of("k", record(1, b"v", expiry));
    let promised = Duration::from_secs(2);
    assert_eq!(until_expiry(&[key(None)], false, 0), RECHECK);
    assert_eq!(until_expiry(&[key(None), key(Some(7))], false, 7), REST_MIN);
    assert!(until_expiry(&[key(None)], true, 0) < promised);
    assert!(until_expiry(&[ScanItem::Folder("a/".into())], false, 0) < promised);
}

#[test]
fn watcher_ignores_older_scans_and_transient_failures() {
    let is_known = |page: &&str| *page == "known";
    let (transient, permanent) = (Err(ClientError::Overloaded), Err(ClientError::NoBucket));
    let mut watcher = Watcher::new(1);
    assert_eq!(watcher.on_scan(1, Ok("older"), is_known), None);
    assert!(!watcher.may_time_out());
    assert_eq!(watcher.on_scan(2, transient, is_known), Some(transient));
    assert_eq!(watcher.on_scan(3, Ok("known"), is_known), None);
    assert!(watcher.may_time_out());
    assert_eq!(watcher.on_scan(4, transient, is_known), None);
    assert_eq!(watcher.on_scan(5, permanent, is_known), Some(permanent));
    assert_eq!(watcher.on_scan(6, Ok("new"), is_known), Some(Ok("new")));
    assert_eq!(watcher.finish(), Ok("known"));
}

#[test]
fn fetch_returns_only_live_values_with_the_given_digest() {
    let (live, expired) = (record(1, b"v", None), record(1, b"v", Some(5)));
    let versions = vec![
        ("stale".into(), Some(record(2, b"w", None).digest())),
        ("unnamed".into(), None),
        ("expired".into(), Some(expired.digest())),
        ("live".into(), Some(live.digest())),
        ("absent".into(), Some(live.digest())),
        ("live".into(), Some(live.digest())),
    ];
    let view = view(false);
    assert!(Fetch::new(&view, NodeId(9), BUCKET, versions.clone()).is_none());
    let fetch = Fetch::new(&view, NodeId(1), BUCKET, versions).unwrap();
    let records = fetch.run(9, |query| {
        let Query::Keys { keys, .. } = query else {
            return None;
        };
        let stored = keys.iter().filter_map(|key| match &key.key[..] {
            b"absent" => None,
            b"expired" => Some((key.clone(), expired.clone())),
            _ => Some((key.clone(), live.clone())),
        });
        let (entries, reached) = (stored.collect(), None);
        Some(Found::Records { entries, reached })
    });
    assert_eq!(records, [(3, live.clone()), (5, live)]);
}

fn record_in(recent: &mut RecentCursors) -> impl FnOnce(BucketId, u64, &[u8]) {
    |bucket, cursor, key| recent.insert(bucket, cursor, key)
}
