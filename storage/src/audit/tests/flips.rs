//! Flips bits in the MANIFEST and the WALs at seeded positions, with and without a power cut. The store must refuse
//! the directory with a remedy and leave it unchanged, or serve every acknowledged write.

use std::time::Duration;

use super::rng::{Rng, seed};
use super::*;

const DURABILITIES: [Durability; 3] = [
    Durability::Fsync,
    Durability::Interval(Duration::from_millis(1)),
    Durability::Os,
];

/// Returns a history with too few flushes for a background compaction, which would race with copying the files.
fn history(rng: &mut Rng) -> Vec<Step> {
    let mut steps = Vec::new();
    for round in 0..=rng.below(4) {
        if round > 0 {
            steps.push([Flush, Flush, Flush, Compact, Restart][rng.below(5) as usize]);
        }
        for _ in 0..=rng.below(5) {
            // The largest batches span blocks of the WAL.
            let len_max = [100, 100, 2_000, 50_000][rng.below(4) as usize];
            steps.push(PutWithState(rng.below(len_max)));
        }
    }
    steps.extend([None, None, None, Some(Flush), Some(Close)][rng.below(5) as usize]);
    steps
}

/// Flips a bit, and returns its description.
fn flip(image: &mut Image, in_manifest: bool, rng: &mut Rng) -> String {
    let mut wals = image.wals();
    wals.retain(|path| !image.files[path].is_empty());
    let (name, bytes) = if in_manifest || wals.is_empty() {
        ("MANIFEST".into(), image.manifest())
    } else {
        // Older WALs mostly wait to be recycled.
        let index = (rng.below(2 * wals.len() as u64) as usize).min(wals.len() - 1);
        (
            wals[index].clone(),
            image.files.get_mut(&wals[index]).unwrap(),
        )
    };
    // The first header and the last records are the hardest cases.
    let len = bytes.len() as u64;
    let at = match rng.below(8) {
        0 => rng.below(len.min(11)),
        1 | 2 => len - 1 - rng.below(len.min(200)),
        _ => rng.below(len),
    };
    let bit = rng.below(8);
    bytes[at as usize] ^= 1 << bit;
    format!("bit {bit} of byte {at} of {}", name.display())
}

#[test]
#[allow(clippy::print_stdout, reason = "reports the counts")]
fn flipped_bit_is_refused_or_loses_nothing() {
    let mut rng = Rng::new(seed());
    let (images, flips) = if crate::testing::is_long() {
        (60, 60)
    } else {
        (9, 18)
    };
    let mut counts = BTreeMap::new();
    for durability in DURABILITIES.into_iter().cycle().take(images) {
        let history = history(&mut rng);
        let sound = Image::under(durability, &history);
        let is_closed = matches!(history.last(), Some(Close));
        for round in 0..flips {
            // The mark on disk can be from any time since the start.
            let step = rng.below(sound.marks.len() as u64) as usize;
            let (end, mut image) = match round % 3 {
                0 => ("no power cut", sound.clone()),
                1 if !is_closed => (
                    "power cut, old mark",
                    sound.clone().rebooted_with_mark(step),
                ),
                _ => ("power cut", sound.clone().rebooted()),
            };
            let case = format!("{durability:?}, {history:?}, {end} (step {step})");
            assert!(
                round >= 3 || image.opens(&case),
                "{case}: refused undamaged"
            );
            let flipped = flip(&mut image, round % 2 == 0, &mut rng);
            let case = format!("{case}, {flipped}");
            let outcome = match image.open_in(image.directory().path(), &case) {
                Ok(_) => "served",
                Err(error) if error.to_string().contains("join as a replacement") => "refused",
                Err(error) => panic!("{case}: no remedy in: {error}"),
            };
            let file = if flipped.ends_with("log") {
                "WAL"
            } else {
                "MANIFEST"
            };
            *counts.entry((file, end, outcome)).or_insert(0) += 1;
        }
    }
    println!("{} positions: {counts:?}", images * flips);
}
