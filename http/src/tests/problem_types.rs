//! `docs/reference/errors.md` lists exactly the problem types that the code has.
//!
//! `Problem::new` is private to the `problem` module, so every type is a string literal in its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Literals in that module that look like problem types but are not. Member names given to `with` need no entry.
const OTHER_WORDS: &str = "type title status detail outcome unknown not-written close admin lww siblings linearizable prefix snapshot wait r w torc";

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

/// Returns the statuses of each documented type.
fn documented() -> BTreeMap<String, String> {
    let page = fs::read_to_string(path("../docs/reference/errors.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.map(|row| {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        assert!(cells.len() == 5 && !cells[..4].contains(&""), "{row}");
        (
            cells[0].trim_end_matches('`').to_owned(),
            cells[1].to_owned(),
        )
    })
    .collect()
}

#[track_caller]
pub(super) fn assert_documented(kind: &str, status: u16) {
    assert!(
        documented()
            .get(kind)
            .is_some_and(|all| all.contains(&status.to_string())),
        "docs/reference/errors.md lacks `{kind}` with status {status}"
    );
}

#[test]
fn the_manual_lists_every_problem_type() {
    let files = fs::read_dir(path("src/render/problem")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let is_word = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_lowercase())
            && text
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    let mut in_code = BTreeSet::new();
    for file in files.chain([path("src/render/problem.rs")]) {
        let source = fs::read_to_string(file).unwrap().replace("\\\"", "'");
        let source = source.split("#[cfg(test)]").next().unwrap();
        let parts: Vec<_> = source.split('"').collect();
        for pair in parts.windows(2).filter(|pair| is_word(pair[1])) {
            if !pair[0].trim_end().ends_with(".with(") {
                in_code.insert(pair[1].to_owned());
            }
        }
    }
    in_code.retain(|word| !OTHER_WORDS.split(' ').any(|other| other == word));
    let in_manual: BTreeSet<_> = documented().into_keys().collect();
    let missing: Vec<_> = in_code.difference(&in_manual).collect();
    let obsolete: Vec<_> = in_manual.difference(&in_code).collect();
    assert!(
        missing.is_empty() && obsolete.is_empty(),
        "docs/reference/errors.md lacks {missing:?} (or add them to OTHER_WORDS), and the code lacks {obsolete:?}"
    );
}
