//! Tests with a real full disk: a small tmpfs, mounted for each test.
//!
//! Mounting needs a private mount namespace, and so root or user namespaces. Without either, these tests fail
//! in CI and are skipped with a message elsewhere.

// Test helpers may panic and print, as tests do.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod common;

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use torc_protocol::store::{Batch, Leftover, StateKey, StoreError, Sync, Write};
use torc_ring::{BucketId, ClusterVersion, Token};
use torc_storage::{Options, StorageError, Store};

use common::*;

const INSIDE: &str = "TORC_TEST_INSIDE";
/// The rerun creates this file. A rerun that matches no test also succeeds.
const BEGUN: &str = "begun";

/// Reruns the current test in a mount namespace with a file system of `mebibytes`. Inside, returns the mount point;
/// outside, returns `None` once the rerun has finished.
fn small_disk(mebibytes: u32) -> Option<PathBuf> {
    if let Some(place) = std::env::var_os(INSIDE) {
        let place = PathBuf::from(place);
        fs::write(place.join(BEGUN), "").unwrap();
        let size = format!("size={mebibytes}m");
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(&place)
            .status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "cannot mount a file system for the test"
        );
        return Some(place);
    }
    let place = tempfile::tempdir().unwrap();
    let mut inside = Command::new("unshare");
    inside.arg("--mount");
    // Root needs no user namespace, and often is not given one.
    if fs::metadata("/proc/self").unwrap().uid() != 0 {
        inside.args(["--user", "--map-root-user"]);
    }
    let probe = Command::new("unshare")
        .args(inside.get_args())
        .args(["mount", "-t", "tmpfs", "tmpfs"])
        .arg(place.path())
        .output();
    if !probe.is_ok_and(|output| output.status.success()) && std::env::var_os("CI").is_none() {
        eprintln!("SKIPPED: a full disk needs root or user namespaces to mount a tmpfs");
        return None;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("a thread with the test's name");
    let output = inside
        .arg(std::env::current_exe().unwrap())
        .args([test, "--exact", "--nocapture"])
        .env(INSIDE, place.path())
        .output()
        .expect("unshare (of util-linux) runs");
    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(
        output.status.success(),
        "the test inside a mount namespace failed; it needs root, or user namespaces:\n{out}\n{err}"
    );
    assert!(
        place.path().join(BEGUN).exists(),
        "{test} did not run:\n{out}"
    );
    print!("{out}");
    None
}

fn put(number: u64) -> Batch {
    batch(vec![merge(
        &key(1, number, b"k"),
        &value(1, &noise(number)),
    )])
}

/// 16 KiB that do not compress.
fn noise(number: u64) -> Vec<u8> {
    rng::Rng::new(number).bytes(16 << 10)
}

fn options(place: &Path, reserve: u64) -> Options {
    let mut options = Options::new(place.join("data"));
    options.write_buffer = 1 << 20;
    options.reserve = reserve;
    options
}

fn fill(place: &Path, leave: u64, name: &str) -> PathBuf {
    let ballast = place.join(name);
    fs::write(
        &ballast,
        vec![1; free(place).saturating_sub(leave) as usize],
    )
    .unwrap();
    ballast
}

/// Writes until the store is full, and returns the number of the first write that failed.
fn write_until_full(commits: &mut Commits, first: u64) -> u64 {
    for number in first..first + 100_000 {
        match commits.commit(put(number)) {
            Ok(()) => {}
            // Refused up front, or the disk filled up during the write.
            Err(StoreError::Full | StoreError::Failed) => return number,
            Err(error) => panic!("write {number}: {error}"),
        }
    }
    panic!("the disk does not fill up");
}

fn write_when_there_is_room(commits: &mut Commits, number: u64) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match commits.commit(put(number)) {
            Ok(()) => return,
            Err(error) => assert_ne!(error, StoreError::Corrupt),
        }
        assert!(Instant::now() < deadline, "the store does not recover");
        std::thread::yield_now();
    }
}

fn check(store: &Store, numbers: impl Iterator<Item = u64>) {
    for number in numbers {
        assert_eq!(
            read(store, &key(1, number, b"k")),
            Ok(Some(value(1, &noise(number)))),
            "write {number}"
        );
    }
}

fn state(value: &'static [u8]) -> Batch {
    let writes = vec![Write::StatePut {
        key: StateKey::Applied,
        value: Bytes::from_static(value),
    }];
    Batch {
        writes,
        sync: Sync::Fsync,
    }
}

#[test]
fn at_the_reserve_writes_are_refused_and_reads_deletes_and_state_go_on() {
    let Some(place) = small_disk(96) else {
        return;
    };
    let (store, _) = Store::open(options(&place, 32 << 20)).unwrap();
    let mut commits = Commits::of(&store);
    write_when_there_is_room(&mut commits, 0);
    let ballast = fill(&place, 40 << 20, "ballast");
    let acked = write_until_full(&mut commits, 1);
    println!("{acked} writes acknowledged");
    let properties = store.properties();
    assert!(
        properties.disk_full && properties.free_bytes >= 8 << 20,
        "{properties:?}"
    );
    check(&store, 0..acked);
    // Go well below the reserve, since flushes and compactions occasionally free some space.
    let more = fill(&place, 24 << 20, "more");
    let at = key(1, 1, b"k");
    let hint_put = Write::HintPut {
        at: hint_at(9, 1, 1),
        hint: hint(&at, &value(1, b"v")),
    };
    assert_eq!(commits.write(vec![hint_put]), Err(StoreError::Full));
    assert_eq!(commits.write(vec![merge(&at, &tombstone(9))]), Ok(()));
    assert_eq!(read(&store, &at), Ok(Some(tombstone(9))));
    assert_eq!(commits.commit(state(b"voted")), Ok(()));
    // A batch is refused as a whole.
    let both = vec![
        merge(&key(1, 2, b"k"), &tombstone(9)),
        merge(&key(1, 3, b"k"), &value(9, b"")),
    ];
    assert_eq!(commits.write(both), Err(StoreError::Full));
    check(&store, 2..4);

    fs::remove_file(&ballast).unwrap();
    fs::remove_file(&more).unwrap();
    write_when_there_is_room(&mut commits, acked);
    assert!(!store.properties().disk_full);
    drop(commits);
    store.close().unwrap();
    let (store, _) = Store::open(options(&place, 32 << 20)).unwrap();
    check(&store, (0..=acked).filter(|number| *number != 1));
    assert_eq!(
        store.state(StateKey::Applied).unwrap(),
        Some(Bytes::from_static(b"voted"))
    );
}

/// Without a reserve, RocksDB itself runs out of space, in the WAL and in its flushes.
#[test]
fn a_disk_without_a_free_byte_refuses_writes_serves_reads_and_recovers() {
    let Some(place) = small_disk(64) else {
        return;
    };
    let (store, _) = Store::open(options(&place, 0)).unwrap();
    let mut commits = Commits::of(&store);
    write_when_there_is_room(&mut commits, 0);
    let mut next = 1;
    for round in 0..2 {
        let ballast = fill(&place, 3 << 20, "ballast");
        next = write_until_full(&mut commits, next);
        println!("round {round}: full after {next} writes");
        check(&store, 0..next);
        // More tries do no harm.
        for _ in 0..20 {
            let _ = commits.commit(put(1_000_000));
        }
        fs::remove_file(&ballast).unwrap();
        write_when_there_is_room(&mut commits, next);
        next += 1;
        check(&store, 0..next);
    }
    // Fill the disk again and simulate a crash. Acknowledged writes must be there once space is freed.
    let ballast = fill(&place, 1 << 20, "ballast");
    next = write_until_full(&mut commits, next);
    drop(commits);
    let image = place.join("image");
    fs::remove_file(&ballast).unwrap();
    copy(&place.join("data"), &image);
    drop(store);
    let mut again = options(&place, 0);
    again.path = image;
    let (store, _) = Store::open(again).unwrap();
    check(&store, 0..next);
}

#[test]
fn a_flush_that_fails_while_a_write_waits_for_it_does_not_hang() {
    let Some(place) = small_disk(128) else {
        return;
    };
    let (store, _) = Store::open(options(&place, 0)).unwrap();
    let mut commits = Commits::of(&store);
    // Each write fills a memtable. Reused WAL files need no space, so a flush is the first to fail.
    let large = value(1, &rng::Rng::new(1).bytes(2 << 20));
    let write = || vec![merge(&key(2, 0, b"k"), &large)];
    for _ in 0..8 {
        commits.write(write()).unwrap();
    }
    let ballast = fill(&place, 12 << 20, "ballast");
    let fresh = |token| vec![merge(&key(2, token, b"k"), &large)];
    assert!((1..100).any(|token| commits.write(fresh(token)).is_err()));
    fs::remove_file(ballast).unwrap();
    write_when_there_is_room(&mut commits, 0);
    check(&store, 0..1);
}

#[test]
fn deletes_resume_with_less_space_than_a_write_buffer() {
    let Some(place) = small_disk(640) else {
        return;
    };
    let mut options = options(&place, 64 << 20);
    (options.write_buffer, options.write_buffer_grows) = (32 << 20, true);
    let (store, _) = Store::open(options).unwrap();
    let mut commits = Commits::of(&store);
    commits.commit(put(0)).unwrap();
    let mut ballast = fs::File::create(place.join("ballast")).unwrap();
    let (vote, filler): (&[u8], _) = (noise(0).leak(), vec![1; 1 << 20]);
    // Only the first failure is uncertain.
    assert!((0..10_000).any(|_| {
        while ballast.write_all(&filler).is_ok() {}
        commits.commit(state(vote)) == Err(StoreError::Full)
    }));
    let size = ballast.metadata().unwrap().len();
    ballast.set_len(size + free(&place) - (20 << 20)).unwrap();
    let delete = || vec![merge(&key(1, 1, b"k"), &tombstone(9))];
    let deadline = Instant::now() + PATIENCE;
    while commits.write(delete()).is_err() {
        assert!(Instant::now() < deadline, "deletes do not resume");
        while free(&place) > 21 << 20 {
            ballast.write_all(&filler).unwrap();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    check(&store, 0..1);
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

fn free(place: &Path) -> u64 {
    let stat = nix::sys::statvfs::statvfs(place).unwrap();
    stat.blocks_available() * stat.fragment_size()
}

/// Options with a memtable that holds 32 MiB without a flush.
fn large_memtable(place: &Path, reserve: u64) -> Options {
    let mut options = options(place, reserve);
    options.write_buffer = 64 << 20;
    options
}

#[test]
fn a_drop_frees_a_full_disk_though_nothing_was_flushed() {
    let Some(place) = small_disk(192) else {
        return;
    };
    let (store, _) = Store::open(large_memtable(&place, 64 << 20)).unwrap();
    let mut commits = Commits::of(&store);
    (0..2_000).for_each(|number| commits.commit(put(number)).unwrap());
    fill(&place, 60 << 20, "ballast");
    let next = write_until_full(&mut commits, 2_000);
    let all = Leftover {
        bucket: BucketId(1),
        first: Token(0),
        last: Token(u64::MAX),
    };
    assert_eq!(commits.write(vec![Write::Drop(all)]), Ok(()));
    write_when_there_is_room(&mut commits, next);
    assert_eq!(read(&store, &key(1, 0, b"k")), Ok(None));
}

#[test]
fn a_start_without_room_uses_up_no_space_and_loses_nothing() {
    let Some(place) = small_disk(192) else {
        return;
    };
    // The first round leaves live SST and blob files. The second is not closed, and so stays in the WAL.
    for numbers in [0..100, 100..2_000] {
        let (store, _) = Store::open(large_memtable(&place, 0)).unwrap();
        store.raise_format(ClusterVersion::LATEST).unwrap();
        let mut commits = Commits::of(&store);
        for number in numbers.clone() {
            let mut batch = put(number);
            if let Write::Merge { newest, .. } = &mut batch.writes[0] {
                *newest = true;
            }
            commits.commit(batch).unwrap();
        }
        if numbers.start == 0 {
            store.close().unwrap();
        }
    }
    let ballast = fill(&place, 16 << 20, "ballast");
    for _ in 0..2 {
        let error = Store::open(large_memtable(&place, 0)).err().unwrap();
        assert!(
            matches!(
                error,
                StorageError::NoSpace {
                    needed_mib: 30..40,
                    ..
                }
            ),
            "{error}"
        );
        assert!(free(&place) > 15 << 20);
    }
    fs::remove_file(ballast).unwrap();
    let (store, _) = Store::open(large_memtable(&place, 0)).unwrap();
    check(&store, 0..2_000);
}
