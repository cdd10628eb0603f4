//! Converts OpenMetrics to the older Prometheus text format (0.0.4), for clients that do not request OpenMetrics:
//! `curl`, browsers, `promtool check metrics` and many agents.
//!
//! Only two differences matter here: a counter's metadata uses its full name, with `_total`, and there is no EOF
//! marker.

use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Converts OpenMetrics text to the older format.
#[doc(hidden)]
pub fn prometheus(openmetrics: &str) -> String {
    let is_counter = |line: &&str| line.starts_with("# TYPE ") && line.ends_with(" counter");
    let name = |line: &'_ str| line.split(' ').nth(2).map(str::to_owned);
    let counters: BTreeSet<String> = openmetrics
        .lines()
        .filter(is_counter)
        .filter_map(name)
        .collect();
    let mut text = String::with_capacity(openmetrics.len() + (4 << 10));
    for line in openmetrics.lines().filter(|line| *line != "# EOF") {
        let described = line
            .strip_prefix("# ")
            .and_then(|rest| rest.split_once(' '))
            .and_then(|(what, rest)| Some((what, rest.split_once(' ')?)));
        match described {
            Some((what, (name, rest))) if counters.contains(name) => {
                // Writing into a String cannot fail.
                let _ = write!(text, "# {what} {name}_total {rest}");
            }
            _ => text.push_str(line),
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_described_under_their_full_name() {
        let open = "# HELP a Things counted\n# TYPE a counter\na_total{x=\"# HELP a\"} 1\n# HELP b A level\n# TYPE b \
                    gauge\nb 2\n# EOF\n";
        let expected = "# HELP a_total Things counted\n# TYPE a_total counter\na_total{x=\"# HELP a\"} 1\n# HELP b A \
                        level\n# TYPE b gauge\nb 2\n";
        assert_eq!(prometheus(open), expected);
    }
}
