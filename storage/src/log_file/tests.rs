use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::log_file;

// `pub` is for the fuzz targets, which share these files.
#[allow(unreachable_pub)]
#[path = "../../../tests/fuzz/src/edits.rs"]
mod edits;
#[allow(unreachable_pub)]
#[path = "../../../tests/fuzz/src/storage.rs"]
mod targets;

const WAL: Format = Format::Wal(12);

/// Frames records of these lengths as RocksDB's `Writer::AddRecord` does. Each consists of its number, from 1.
fn framed(format: Format, lengths: &[usize]) -> Vec<u8> {
    let mut file = Vec::new();
    for (number, length) in (1..).zip(lengths) {
        let (mut left, mut is_first) = (*length, true);
        while is_first || left > 0 {
            if BLOCK - file.len() % BLOCK < format.header_len() {
                file.resize(file.len().next_multiple_of(BLOCK), 0);
            }
            let len = left.min(BLOCK - file.len() % BLOCK - format.header_len());
            let kind = [[3, 4], [2, 1]][usize::from(is_first)][usize::from(len == left)];
            let mut covered = match format {
                Format::Manifest => vec![kind],
                Format::Wal(own) => [&[kind + 4][..], &own.to_le_bytes()].concat(),
            };
            covered.resize(covered.len() + len, number);
            let checksum = crc32c(&covered).rotate_right(15).wrapping_add(MASK_DELTA);
            file.extend(checksum.to_le_bytes());
            file.extend((len as u16).to_le_bytes());
            file.extend(covered);
            (left, is_first) = (left - len, false);
        }
    }
    file
}

fn scanned(file: &[u8], format: Format) -> (Vec<Vec<u8>>, Option<Fault>) {
    let mut prefixes = Vec::new();
    let fault = scan(file, format, |record| prefixes.push(record.prefix.to_vec()));
    (prefixes, fault.unwrap())
}

fn formats() -> impl Strategy<Value = Format> {
    prop_oneof![Just(Format::Manifest), Just(WAL)]
}

/// Lengths of records that often end close to a block boundary.
fn lengths() -> impl Strategy<Value = Vec<usize>> {
    vec(prop_oneof![4 => 1..40usize, 1 => BLOCK - 50..BLOCK], 1..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if crate::testing::is_long() { 2_000 } else { 100 }))]

    #[test]
    fn valid_file_reports_each_record(format in formats(), lengths in lengths()) {
        let prefixes = (1..).zip(&lengths).map(|(number, len)| vec![number; PREFIX_BYTES.min(*len)]);
        prop_assert_eq!(scanned(&framed(format, &lengths), format), (prefixes.collect(), None));
    }

    #[test]
    fn any_flipped_bit_is_recognized(format in formats(), lengths in lengths(), bit: Index) {
        let mut file = framed(format, &lengths);
        let bit = bit.index(file.len() * 8);
        file[bit / 8] ^= 1 << (bit % 8);
        let fault = scanned(&file, format).1.unwrap();
        prop_assert!(fault.is_bit_flip && fault.offset <= bit as u64 / 8);
        prop_assert!(fault.tear.is_none() || file[bit / 8] == 0);
    }

    #[test]
    fn interrupted_append_is_a_tear(format in formats(), lengths in lengths(), at: Index) {
        let mut file = framed(format, &lengths);
        let at = at.index(file.len());
        let fault = scanned(&file[..at], format).1;
        prop_assert!(fault.is_none_or(|it| it.tear == Some(Tear::Short) && !it.is_bit_flip));
        file[at..].fill(0);
        prop_assert_eq!(scanned(&file, format).1.unwrap().tear, Some(Tear::Zeros));
    }

    #[test]
    fn garbage_hides_no_earlier_record(
        format in formats(),
        lengths in lengths(),
        garbage in vec(prop_oneof![0..13u8, any::<u8>()], 0..200),
    ) {
        let valid = framed(format, &lengths);
        let (prefixes, fault) = scanned(&[&valid[..], &garbage].concat(), format);
        prop_assert_eq!(prefixes.len(), lengths.len());
        prop_assert!(fault.is_none_or(|it| it.offset >= valid.len() as u64));
    }
}

#[test]
fn any_bytes_are_records_up_to_a_fault() {
    let seeds = [Format::Manifest, WAL].map(|format| framed(format, &[0, 5, 20, 600]));
    edits::feed(&seeds, targets::log_framing);
}

#[test]
fn flipped_padding_counts_only_before_a_fragment() {
    let mut file = framed(WAL, &[BLOCK - 11 - 9, 20]);
    file[BLOCK - 4] ^= 1;
    assert!(scanned(&file, WAL).1.unwrap().is_bit_flip);
    assert_eq!(scanned(&file[..BLOCK], WAL).1, None);
}

#[test]
fn stale_records_of_a_recycled_wal_are_ignored() {
    // The two file numbers differ in one bit.
    let mut file = framed(Format::Wal(4), &[20, 20, BLOCK]);
    file[..31].copy_from_slice(&framed(WAL, &[20]));
    let (prefixes, fault) = scanned(&file, WAL);
    assert_eq!((prefixes.len(), fault.unwrap().is_bit_flip), (1, false));
}

#[test]
fn records_after_a_hole_are_found() {
    let mut file = framed(WAL, &[20, 20, 20]);
    file[31..62].fill(0);
    let mut found = Vec::new();
    let visit = |it: Record<'_>| found.push((it.prefix[0], it.follows_fault, it.is_searched));
    assert_eq!(scan(&file[..], WAL, visit).unwrap().unwrap().offset, 31);
    assert_eq!(found, [(1, false, false), (3, true, true)]);
}
