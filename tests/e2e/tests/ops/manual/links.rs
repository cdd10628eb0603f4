//! References from the manual to pages, alerts, tests and mutants.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use torc_e2e::manual::{Page, root};

/// Returns the source files below `directory` that have this extension.
pub(super) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let entry = entry.expect("an entry");
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy();
        if name.starts_with('.') || ["target", "dist", "secrets"].contains(&&*name) {
            continue;
        }
        if entry.file_type().expect("a file type").is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|end| end == extension) {
            found.push(path);
        }
    }
    found
}

fn contents(directory: &Path, extension: &str) -> String {
    let read = |path| fs::read_to_string(path).expect("a text file");
    files(directory, extension).into_iter().map(read).collect()
}

/// Returns the fragment that links to a heading.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    let text: String = heading.chars().filter(kept).collect();
    text.to_lowercase().replace(' ', "-")
}

fn resolves(page: &Path, target: &str) -> bool {
    let (file, fragment) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    if fragment.is_empty() || !path.is_file() {
        return fragment.is_empty() && path.exists();
    }
    let headings = Page::read(path).headings();
    headings.iter().any(|heading| anchor(heading) == fragment)
}

#[test]
fn every_relative_link_resolves() {
    let mut broken = Vec::new();
    let mut checked = 0;
    for path in files(&root(), "md") {
        for rest in Page::read(&path).prose().split("](").skip(1) {
            let target = rest.split(')').next().unwrap_or_default();
            if target.contains("://") {
                continue;
            }
            checked += 1;
            if !resolves(&path, target) {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(checked > 50, "only {checked} links were found");
}

#[test]
fn the_runbook_has_an_entry_for_each_alert_and_no_other() {
    let rules = contents(&root().join("docker/prometheus/rules"), "yml");
    let alerts: BTreeSet<_> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    let runbook = Page::read("docs/runbook.md");
    let entries: BTreeSet<_> = runbook
        .text
        .lines()
        .filter_map(|line| line.strip_prefix("## "))
        .filter(|heading| *heading != "Findings")
        .collect();
    let unmatched: Vec<_> = alerts.symmetric_difference(&entries).collect();
    assert!(unmatched.is_empty(), "{unmatched:?}");
    assert!(!alerts.is_empty());
}

#[test]
fn every_guarantee_names_tests_or_mutants_that_exist() {
    let sources = contents(&root(), "rs");
    let mutants = fs::read_to_string(root().join("protocol/src/mutant.rs")).expect("read");
    let promises = Page::read("docs/reference/promises.md");
    let (promises, _) = promises
        .text
        .split_once("\n## Not guaranteed\n")
        .expect("the last section");
    let items: Vec<_> = promises.split("\n- **").skip(1).collect();
    assert!(!items.is_empty());
    for item in items {
        let evidence = item.split("\n  Tested by: ").nth(1).unwrap_or_default();
        let evidence = evidence.split("\n\n").next().unwrap_or_default();
        let names = evidence.split('`').skip(1).step_by(2);
        let names: Vec<_> = names.filter(|name| !name.starts_with("make ")).collect();
        assert!(!names.is_empty(), "no evidence: {item}");
        for name in names {
            assert!(
                mutants.contains(&format!(" {name} = "))
                    || sources.contains(&format!("fn {name}(")),
                "docs/reference/promises.md names `{name}`, which is neither a test nor a mutant"
            );
        }
    }
}
