//! After a power cut, a torn write is dropped, but damage is refused even if the mark is older than the lost writes.

use super::rng::{Rng, seed};
use super::*;

const SECTOR: usize = 512;

#[test]
fn lost_flush_edit_is_refused_with_an_old_mark() {
    let before = Image::after(&[Put]).manifest().len();
    for durability in [Durability::Fsync, Durability::Os] {
        let mut sound = Image::under(durability, &[Put, Flush, Put]).rebooted_with_mark(0);
        // The next flush would recycle it.
        sound.files.remove(&sound.oldest_wal());
        assert!(sound.opens("undamaged"));
        let damages: [fn(&mut Vec<u8>, usize); 3] = [
            |manifest, edit| manifest[edit + HEADER + 1] ^= 1,
            |manifest, edit| manifest[edit..].fill(0),
            Vec::truncate,
        ];
        for (index, damage) in damages.into_iter().enumerate() {
            let mut image = sound.clone();
            damage(image.manifest(), before);
            assert!(!image.opens(&format!("{durability:?}, damage {index}")));
        }
    }
}

#[test]
fn lost_column_family_is_no_gap() {
    let mut image = Image::under(Durability::Os, &[PutWithState(10)]).rebooted_with_mark(0);
    for at in image.record_offsets().into_iter().rev() {
        image.manifest()[at..].fill(0);
        image.opens(&format!("zeros from {at}"));
        // If the edit's last byte has one bit set, this flip cannot be told from a tear.
        image.manifest()[at.saturating_sub(1)] = 0;
        image.opens(&format!("zeros from {at} - 1"));
    }
    assert!(!image.opens("all edits lost"));
}

#[test]
fn manifest_repair_leaves_no_gap_between_wals() {
    let before = Image::after(&[Put]).manifest().len();
    let mut image = Image::under(Durability::Os, &[Put, Flush, Put]).rebooted_with_mark(0);
    image.manifest()[before..].fill(0);
    assert!(image.opens("both WALs are complete"));
    image.files.insert(image.oldest_wal(), Vec::new());
    assert!(!image.opens("the flushed WAL is empty"));
}

#[test]
fn damaged_edit_is_no_torn_tail() {
    let mut image = Image::after(&[Put, Flush, Put]).rebooted();
    let edit = Image::after(&[Put]).manifest().len();
    image.manifest()[edit + HEADER..][..4].fill(0xaa);
    // The checksum differs from run to run. If it began with a zero, a tear could explain the damage.
    image.manifest()[edit] |= 1;
    assert!(!image.opens("overwritten"));
}

#[test]
fn later_writes_do_not_count_for_missing_ones() {
    let mut first = Image::after(&[Put]);
    let mut image = Image::after(&[Put, Put, Flush, Put]).rebooted_with_mark(2);
    image.manifest().truncate(first.manifest().len());
    image
        .files
        .insert(image.oldest_wal(), first.newest_wal().clone());
    assert!(!image.opens("the second write is missing"));
}

#[test]
fn wal_hole_before_synced_writes_is_refused() {
    let batch = Image::after(&[Put]).newest_wal().len();
    let sound = Image::after(&[Put; 5]).rebooted_with_mark(0);
    for fill in [0, 0xaa] {
        for hole in [0..batch, batch + 20..batch + 30, batch..3 * batch] {
            let mut image = sound.clone();
            image.newest_wal()[hole.clone()].fill(fill);
            assert!(!image.opens(&format!("{fill} in {hole:?}")));
        }
    }
}

#[test]
fn wal_hole_among_unsynced_writes_needs_recovery() {
    let batch = Image::after(&[Put]).newest_wal().len();
    // Under fsync, the second write stands for a lazy one, and the third was being synced.
    for (durability, puts) in [(Durability::Os, 5), (Durability::Fsync, 3)] {
        let mut image = Image::under(durability, &vec![Put; puts]).rebooted_with_mark(1);
        image.newest_wal()[batch..2 * batch].fill(0);
        image.puts = 1;
        assert!(image.opened("hole").unwrap().dirty_boot, "{durability:?}");
    }
}

#[test]
fn torn_wal_write_opens() {
    let mut rng = Rng::new(seed());
    let recycling = [PutWithState(60_000), Flush, Put, Flush, Put];
    for earlier in [&[Put][..], &recycling] {
        let mut before = Image::after(earlier);
        let history = [earlier, &[PutWithState(35_000)]].concat();
        let mut sound = Image::after(&history).rebooted_with_mark(earlier.len());
        (sound.puts, sound.states) = (before.puts, before.states.clone());
        let mut old = before.newest_wal().clone();
        old.resize(old.len().max(sound.newest_wal().len()), 0);
        for round in 0..8 {
            let mut image = sound.clone();
            let sectors = image.newest_wal().chunks_mut(SECTOR);
            for (new, old) in sectors.zip(old.chunks(SECTOR)) {
                if rng.below(2 << round) == 0 {
                    new.copy_from_slice(&old[..new.len()]);
                }
            }
            assert!(!image.opened("torn").unwrap().dirty_boot);
        }
    }
}

#[test]
fn flipped_last_write_opens_once_it_is_cut_off() {
    let batch = Image::after(&[Put]).newest_wal().len();
    let mut image = Image::after(&[Put, Put]).rebooted_with_mark(1);
    image.newest_wal()[batch + 30] ^= 1;
    let root = image.directory();
    for _ in 0..2 {
        let error = image.open_in(root.path(), "flipped").unwrap_err();
        let place = format!(".log has a corrupt record at byte {batch},");
        assert!(error.to_string().contains(&place), "{error}");
    }
    image.newest_wal().truncate(batch);
    image.puts = 1;
    assert!(image.opens("cut off"));
}

#[test]
fn torn_flush_after_a_clean_close_opens() {
    let before = Image::after(&[Put]).manifest().len();
    let mut image = Image::after(&[Put, Close]).rebooted();
    image.manifest()[before + 20..].fill(0);
    assert!(image.opens("torn"));
}

#[test]
fn interrupted_repair_is_resumed() {
    let before = Image::after(&[Put]).manifest().len();
    let mut image = Image::after(&[Put, Flush, Put]).rebooted_with_mark(0);
    image.manifest()[before + 20..].fill(0);
    let root = image.directory();
    let (scratch, lock) = (root.path().join("scratch"), root.path().join("db/LOCK"));
    fs::create_dir(&scratch).unwrap();
    fs::write(scratch.join("MANIFEST-000001"), [1; 9_000]).unwrap();
    // Only opening for writing needs this file, so the start fails after the repair.
    fs::remove_file(&lock).unwrap();
    fs::create_dir(&lock).unwrap();
    assert!(open(root.path()).is_err());
    fs::remove_dir(&lock).unwrap();
    assert!(!scratch.exists());

    let mut damaged = image.clone();
    damaged.files = read_files(root.path());
    assert_eq!(damaged.manifest().len(), before);
    damaged.newest_wal().clear();
    assert!(!damaged.opens("lost what the first start found"));
    image.open_in(root.path(), "second start").unwrap();
}

#[test]
fn missing_or_damaged_current_is_refused() {
    let sound = Image::after(&[Put]).rebooted_with_mark(0);
    let current = Path::new("db/CURRENT");
    let mut image = sound.clone();
    image.files.remove(current);
    assert!(!image.opens("missing"));
    for bit in 0..sound.files[current].len() * 8 {
        let mut image = sound.clone();
        image.files.get_mut(current).unwrap()[bit / 8] ^= 1 << (bit % 8);
        let result = image.open_in(image.directory().path(), "flipped");
        assert!(
            matches!(result, Err(StorageError::Damaged { .. })),
            "bit {bit}"
        );
    }
}
