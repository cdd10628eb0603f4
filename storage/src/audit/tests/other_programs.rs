//! A database that another program has opened for writing counts as one that may have lost records.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rocksdb::DB;
use torc_ring::{ClusterVersion, Feature};

use super::{Files, Image, numbered, open, read_files, temporary};
use crate::manifest;
use crate::mark::Mark;
use crate::place::DataDir;
use crate::schema::FAMILIES;
use crate::testing::{Writer, record};
use torc_protocol::store::Write;

/// Returns the files that a killed process and a closed store leave in this format.
fn images(format: ClusterVersion) -> [Image; 2] {
    let root = temporary();
    open(root.path()).unwrap().0.raise_format(format).unwrap();
    let (store, _) = open(root.path()).unwrap();
    let write = Write::merge(numbered(1), record(1));
    Writer::new(&store).commit(vec![write]).unwrap();
    store.inner().db.flush_all().unwrap();
    let killed = read_files(root.path());
    store.close().unwrap();
    [killed, read_files(root.path())].map(image_of)
}

fn image_of(files: Files) -> Image {
    Image {
        files,
        puts: 0,
        states: Vec::new(),
        marks: Vec::new(),
    }
}

fn open_for_writing(db: &Path) {
    DB::open_cf(&rocksdb::Options::default(), db, FAMILIES).unwrap();
}

fn open_for_reading(db: &Path) {
    DB::open_cf_for_read_only(&rocksdb::Options::default(), db, FAMILIES, false).unwrap();
}

fn repair(db: &Path) {
    DB::repair(&rocksdb::Options::default(), db).unwrap();
}

#[test]
fn change_is_noticed_until_the_node_has_recovered() {
    for image in images(ClusterVersion::LATEST) {
        for program in [open_for_writing, repair] {
            let root = image.directory();
            program(&root.path().join("db"));
            assert!(open(root.path()).unwrap().1.dirty_boot);
            let (store, opened) = open(root.path()).unwrap();
            assert!(opened.dirty_boot);
            store.settle_dirty_boot().unwrap();
            drop(store);
            assert!(!open(root.path()).unwrap().1.dirty_boot);
        }
    }
}

#[test]
fn reading_copying_and_restarting_are_no_change() {
    for image in images(ClusterVersion::LATEST) {
        let root = image.directory();
        open_for_reading(&root.path().join("db"));
        for _ in 0..2 {
            assert!(!open(root.path()).unwrap().1.dirty_boot);
        }
        assert!(!image.rebooted().opened("rebooted").unwrap().dirty_boot);
    }
}

#[test]
fn failed_start_neither_counts_as_a_change_nor_hides_one() {
    let [_, image] = images(ClusterVersion::LATEST);
    for is_changed in [false, true] {
        let root = image.directory();
        // Only opening for writing needs RocksDB's lock.
        let lock = root.path().join("db/LOCK");
        fs::remove_file(&lock).unwrap();
        fs::create_dir(&lock).unwrap();
        assert!(open(root.path()).is_err());
        fs::remove_dir(&lock).unwrap();
        if is_changed {
            open_for_writing(&root.path().join("db"));
        }
        assert_eq!(open(root.path()).unwrap().1.dirty_boot, is_changed);
    }
}

#[test]
fn start_that_is_killed_while_opening_neither_counts_as_a_change_nor_hides_one() {
    let [_, image] = images(ClusterVersion::LATEST);
    let root = image.directory();
    let place = DataDir::enter(root.path()).unwrap();
    let state = || Mark::read(root.path()).unwrap().unwrap();
    let mark = Mark::begin(root.path(), state()).unwrap();
    let killed = manifest::name_during(&place, &mark, || {
        let before = read_files(root.path());
        open_for_writing(&place.db());
        let deadline = Instant::now() + Duration::from_secs(60);
        while Some(state().manifest) != manifest::number(&place) {
            assert!(Instant::now() < deadline, "the new MANIFEST is not named");
            std::thread::yield_now();
        }
        [before, read_files(root.path())]
    });
    for image in killed.map(image_of) {
        for is_changed in [false, true] {
            let root = image.directory();
            if is_changed {
                open_for_writing(&root.path().join("db"));
            }
            assert_eq!(open(root.path()).unwrap().1.dirty_boot, is_changed);
        }
    }
}

#[test]
fn running_store_names_its_manifest_only_from_the_format_with_journals() {
    let root = temporary();
    let named = || Mark::read(root.path()).unwrap().unwrap().manifest;
    let (store, _) = open(root.path()).unwrap();
    for format in [Feature::LargeClusters, Feature::LargeNodes] {
        store.raise_format(format.version()).unwrap();
        store.inner().name_manifest().unwrap();
        assert_eq!(named() > 0, format == Feature::LargeNodes);
    }
}
