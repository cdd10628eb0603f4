//! Compares the output that a page shows with the output of a real run.

/// Returns whether some line of `printed` matches the line `shown`.
///
/// Numbers, sizes, hexadecimal ids, spacing and the length of drawn lines may differ, and `...` matches any text.
pub(super) fn contains_line(printed: &str, shown: &str) -> bool {
    let parts: Vec<_> = shown.split("...").map(normalize).collect();
    parts.iter().all(String::is_empty)
        || printed
            .lines()
            .any(|line| matches(&normalize(line), &parts))
}

/// Returns whether `line` consists of these parts, with any text between them.
fn matches(line: &str, parts: &[String]) -> bool {
    let [first, middle @ .., last] = parts else {
        return parts == [line];
    };
    let inner = line
        .strip_prefix(first)
        .and_then(|rest| rest.strip_suffix(last));
    let skip_past = |rest: &'_ str, part: &String| rest.find(part).map(|at| at + part.len());
    inner.is_some_and(|inner| {
        let found = middle
            .iter()
            .try_fold(0, |at, part| Some(at + skip_past(&inner[at..], part)?));
        found.is_some()
    })
}

/// Replaces each number or hexadecimal id with `#`, and each unit of size with `B`. Also removes spaces, and keeps one
/// of each run of equal symbols.
fn normalize(text: &str) -> String {
    let is_numeric = |c: &char| matches!(c, '0'..='9' | 'a'..='f' | '.' | ',');
    let characters: Vec<_> = text.chars().collect();
    let mut result = Vec::new();
    for run in characters.chunk_by(|a, b| is_numeric(a) && is_numeric(b)) {
        if run.iter().any(char::is_ascii_digit) {
            result.push('#');
        } else {
            result.extend(run.iter().filter(|c| !c.is_whitespace()));
        }
    }
    result.dedup_by(|a, b| a == b && !a.is_alphabetic());
    let text: String = result.into_iter().collect();
    let units = ["#KiB", "#MiB", "#GiB"];
    units
        .iter()
        .fold(text, |text, unit| text.replace(unit, "#B"))
}

#[cfg(test)]
mod tests {
    use super::contains_line;

    #[test]
    fn words_must_match_but_numbers_and_spacing_may_differ() {
        let printed = "title\n  0.18  ====  write  node-2  stored 66402b7f\n1,024 keys\n9 KiB\n";
        for (shown, expected) in [
            ("12.5 == write node-1 stored a09", true),
            ("12.5 == read node-1 stored a09", false),
            ("... write ... stored ...", true),
            ("... stored ... write ...", false),
            ("write", false),
            ("7 keys", true),
            ("1.5 MiB", true),
            ("no keys", false),
            ("tit...itle", false),
            ("...", true),
            ("", true),
        ] {
            assert_eq!(contains_line(printed, shown), expected, "{shown}");
        }
    }
}
