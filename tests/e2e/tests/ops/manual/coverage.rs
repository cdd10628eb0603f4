//! Every code block of every page is run by a test or listed in `untested.txt`. Every `torc` command, including those
//! in prose, uses subcommands and flags that exist.

use std::collections::BTreeMap;
use std::fs;

use torc_e2e::manual::{Page, Step, root, tested_part};

use super::links::files;
use super::reference::{GENERATED, lists_subcommands};

/// Languages of blocks that hold no commands.
const DATA: &[&str] = &["text", "json", "toml", "yaml"];
const PROGRAMS: &[&str] = &["torc", "curl", "make", "cargo", "docker", "helm", "$"];

/// Returns the hand-written pages by their path in the checkout.
pub(super) fn pages() -> BTreeMap<String, Page> {
    let mut pages = BTreeMap::new();
    for path in files(&root(), "md") {
        let name = path.strip_prefix(root()).expect("a path in the checkout");
        let page = Page::read(&path);
        if !page.text.contains(&format!("\n\n{GENERATED}\n")) {
            pages.insert(name.display().to_string(), page);
        }
    }
    assert!(pages.len() > 50, "only {} pages were found", pages.len());
    pages
}

/// Returns the blocks with commands that no test runs. `guides.rs` runs the `sh` blocks that name no other test.
fn untested(page: &Page) -> Vec<&str> {
    let file_name = page.path.file_name().expect("a file").to_string_lossy();
    let mut found = Vec::new();
    for step in page.steps() {
        let Step::Block {
            language,
            code,
            test,
        } = step
        else {
            continue;
        };
        let is_tested = if tested_part(code) != code {
            false
        } else if let Some(test) = test {
            fs::read_to_string(root().join(test)).is_ok_and(|source| source.contains(&*file_name))
        } else if DATA.contains(&language) {
            let mut first_words = code.lines().filter_map(|it| it.split_whitespace().next());
            !first_words.any(|word| PROGRAMS.contains(&word))
        } else {
            language == "sh"
        };
        if !is_tested {
            found.push(code);
        }
    }
    found
}

/// Returns the help text of each command, by its words after `torc`.
fn help_texts() -> BTreeMap<String, String> {
    let reference = Page::read("docs/reference/cli.md");
    let sections = reference.text.split("\n## torc").skip(1);
    sections
        .filter_map(|section| section.split_once('\n'))
        .map(|(command, help)| (command.trim().to_owned(), help.to_owned()))
        .collect()
}

/// Returns the subcommands and long flags of the `torc` commands in `code` that the CLI does not have.
fn unknown_words(code: &str, help: &BTreeMap<String, String>) -> Vec<String> {
    let is_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let code = code.replace("\\\n", " ").replace(" -- ", ";");
    let lines = code.lines().filter_map(|line| line.split('#').next());
    let mut unknown = Vec::new();
    for part in lines.flat_map(|line| line.split(['|', ';', '&', '(', ')'])) {
        let words: Vec<_> = part.split_whitespace().collect();
        let arguments = match words.iter().rposition(|word| *word == "torc") {
            // These programs use `torc` as a name, not as a command.
            Some(at) if !["cargo", "helm", "kubectl"].contains(&words[0]) => &words[at + 1..],
            _ => continue,
        };
        let mut command = String::new();
        for word in arguments {
            let has_subcommands = lists_subcommands(&help[&command]);
            if !has_subcommands || word.starts_with('-') || !word.chars().all(is_name) {
                break;
            }
            let subcommand = format!("{command} {word}").trim().to_owned();
            if !help.contains_key(&subcommand) {
                unknown.push(format!("torc {subcommand}"));
                break;
            }
            command = subcommand;
        }
        let texts = [&help[&command], &help[""]];
        for flag in arguments.iter().filter(|word| word.starts_with("--")) {
            let flag = flag.split(|c| !is_name(c)).next();
            let mut known = texts.iter().flat_map(|text| text.split(|c| !is_name(c)));
            if let Some(flag) = flag.filter(|flag| *flag != "--" && !known.any(|it| it == *flag)) {
                unknown.push(format!("torc {command} {flag}"));
            }
        }
    }
    unknown
}

#[test]
fn every_block_is_run_or_listed() {
    let list = Page::read("tests/e2e/tests/ops/manual/untested.txt").text;
    let rows = list.lines().filter(|line| !line.starts_with('#'));
    let mut exceptions: Vec<_> = rows
        .map(|row| match row.split(" | ").collect::<Vec<_>>()[..] {
            [page, command, reason] if !reason.is_empty() => (page, command),
            _ => panic!("expected PAGE | COMMAND | REASON: {row}"),
        })
        .collect();
    let mut unlisted = Vec::new();
    for (name, page) in pages() {
        for block in untested(&page) {
            let mut listed = exceptions.iter();
            match listed.position(|(page, command)| *page == name && block.contains(command)) {
                Some(index) => {
                    exceptions.remove(index);
                }
                None => unlisted.push(format!("{name}: {block}")),
            }
        }
    }
    assert!(
        unlisted.is_empty() && exceptions.is_empty(),
        "no test runs these blocks (docs/internals/testing.md#the-manual): {unlisted:#?}\n\
         these rows of untested.txt match no untested block: {exceptions:#?}"
    );
}

#[test]
fn every_output_directive_stands_between_commands_and_their_output() {
    for (name, page) in pages() {
        let steps = page.steps();
        let directives = steps.iter().filter(|step| **step == Step::Output);
        let well_placed = steps.windows(3).filter(|steps| {
            matches!(
                steps,
                [
                    Step::Block {
                        language: "sh",
                        test: None,
                        ..
                    },
                    Step::Output,
                    Step::Block {
                        language: "text" | "json",
                        ..
                    }
                ]
            )
        });
        assert_eq!(well_placed.count(), directives.count(), "{name}");
    }
}

#[test]
fn untested_commands_are_found() {
    for (text, expected) in [
        ("```sh\ntorc status\n```", 0),
        ("```\ntorc status\n```", 1),
        ("```text\ntorc status\n```", 1),
        ("```bash\ntorc status\n```", 1),
        ("```sh\ntorc status\n# Untested: why\nmake\n```", 1),
        (
            "<!-- test: in tests/e2e/tests/ops/manual/coverage.rs -->\n```go\nx\n```",
            0,
        ),
        ("<!-- test: in LICENSE -->\n```sh\nx\n```", 1),
        (
            "<!-- test: all go in absent.rs -->\n```go\nx\n```\n```go\ny\n```",
            2,
        ),
    ] {
        let page = Page {
            path: "new.md".into(),
            text: text.to_owned(),
        };
        assert_eq!(untested(&page).len(), expected, "{text}");
    }
}

#[test]
fn every_named_subcommand_and_flag_exists() {
    let help = help_texts();
    assert_eq!(
        unknown_words("torc ring drop; echo | torc get k --rr --ca x", &help),
        ["torc ring drop", "torc get --rr"]
    );
    let mut unknown = Vec::new();
    for (name, page) in pages() {
        let prose = page.prose().replace('\n', " ");
        let spans = prose.split('`').skip(1).step_by(2);
        for code in spans.chain(page.blocks("sh")) {
            let words = unknown_words(code, &help);
            unknown.extend(words.iter().map(|word| format!("{name}: {word}")));
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}
