//! Every code block of every page is run by a test or marked as untested. Every `torc` command, including those in
//! prose, uses subcommands and flags that exist.

use std::collections::BTreeMap;
use std::fs;

use torc_e2e::manual::{Page, root, tested_part};

use super::guides::{CLIENT_GUIDES, OPERATOR_GUIDES};
use super::links::files;

/// Languages of blocks that hold no commands.
const DATA: &[&str] = &["text", "json", "toml", "yaml"];
const PROGRAMS: &[&str] = &["torc", "curl", "make", "cargo", "docker", "helm", "$"];

/// Blocks outside the guides: the page, the beginning of the block, and the file that runs it.
#[rustfmt::skip]
const RUN_BY: &[(&str, &str, &str)] = &[
    ("README.md", "make demo", "scripts/clean-machine.sh"),
    ("README.md", "export PATH", "tests/e2e/tests/ops/manual/guides.rs"),
    ("SECURITY.md", "sha256sum", "tests/e2e/tests/ops/packaging.rs"),
    ("client/python/README.md", "import torc", "tests/e2e/tests/api/python_client.py"),
    ("docs/SETUP.md", "torc pki init", "tests/e2e/tests/ops/manual/setup.rs"),
    ("docs/SETUP.md", "export TORC_CA", "tests/e2e/tests/ops/manual/setup.rs"),
    ("docs/SETUP.md", "sudo sed", "tests/e2e/tests/services/nginx/mod.rs"),
    ("docs/changes.md", "import torc", "tests/e2e/tests/api/python_client.py"),
    ("docs/other-languages.md", "// ", "tests/e2e/tests/api/other_languages.rs"),
    ("docs/regions.md", "", "tests/e2e/tests/ops/manual/guides.rs"),
    ("docs/security.md", "torc pki init", "tests/e2e/tests/ops/manual/setup.rs"),
    ("docs/security.md", "kill ", "tests/e2e/tests/ops/manual/setup.rs"),
    ("docs/transactions.md", "def move", "tests/e2e/tests/api/python_client.py"),
];

/// Returns the hand-written pages by their path in the checkout.
fn pages() -> BTreeMap<String, Page> {
    let mut pages = BTreeMap::new();
    for path in files(&root(), "md") {
        let name = path.strip_prefix(root()).expect("a path in the checkout");
        if !name.starts_with("docs/reference") {
            pages.insert(name.display().to_string(), Page::read(&path));
        }
    }
    assert!(pages.len() > 50, "only {} pages were found", pages.len());
    pages
}

/// Returns the blocks with commands that are neither run nor marked.
fn unaccounted<'a>(name: &str, page: &'a Page) -> Vec<&'a str> {
    let is_guide = CLIENT_GUIDES.contains(&name) || OPERATOR_GUIDES.contains(&name);
    let is_accounted = |language: &str, block: &str| {
        if DATA.contains(&language) {
            let mut first_words = block.lines().filter_map(|it| it.split_whitespace().next());
            return !first_words.any(|word| PROGRAMS.contains(&word));
        }
        let mut listed = RUN_BY.iter();
        tested_part(block).trim().is_empty()
            || (is_guide && language == "sh")
            || listed.any(|(page, start, _)| *page == name && block.starts_with(start))
    };
    page.code()
        .filter(|(language, block)| !is_accounted(language, block))
        .map(|(_, block)| block)
        .collect()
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
            let has_subcommands = help[&command].contains("\nCommands:");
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
fn every_block_is_run_or_marked() {
    let pages = pages();
    let found = pages
        .iter()
        .map(|(name, page)| (name, unaccounted(name, page)));
    let found: Vec<_> = found.filter(|(_, blocks)| !blocks.is_empty()).collect();
    assert!(
        found.is_empty(),
        "add the page to guides.rs, or begin the block with `# Untested`: {found:#?}"
    );
    for (name, start, file) in RUN_BY {
        let mut blocks = pages[*name].code();
        assert!(
            blocks.any(|(_, block)| block.starts_with(start)),
            "{name} has no block that begins with {start:?}"
        );
        let source = fs::read_to_string(root().join(file)).expect(file);
        let file_name = name.rsplit('/').next().expect("a file name");
        assert!(
            source.contains(file_name) || source.contains(start),
            "{file} does not run {name}"
        );
    }
}

#[test]
fn unmarked_commands_are_found() {
    for (name, text, expected) in [
        ("new.md", "```sh\ntorc status\n```", 1),
        ("new.md", "```\ntorc status\n```", 1),
        ("new.md", "```text\ntorc status\n```", 1),
        ("new.md", "```sh\ntorc status\n# Untested\nmake\n```", 1),
        ("new.md", "```sh\n# Untested: why\ntorc status\n```", 0),
        ("docs/scans.md", "```sh\ntorc status\n```", 0),
        ("docs/scans.md", "```bash\ntorc status\n```", 1),
    ] {
        let page = Page {
            path: name.into(),
            text: text.to_owned(),
        };
        assert_eq!(unaccounted(name, &page).len(), expected, "{name}: {text}");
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
