//! The replies of each release, which the files `released-*` freeze as lines of the form `COMMAND => REPLY`.

use torc_e2e::redis::Reply;

use super::Nodes;

const RECORDINGS: [&str; 3] = [
    include_str!("released-0.3.0"),
    include_str!("released-0.4.0"),
    include_str!("released-0.5.0"),
];

/// Returns the recorded and the present lines of each entry in `released.differences`.
fn differences() -> Vec<(String, String)> {
    let parse = |entry: &str| {
        assert!(entry.starts_with("Reason: "), "no reason: {entry}");
        let lines = |sign: &str| {
            let lines = entry.lines().filter_map(|line| line.strip_prefix(sign));
            format!("\n{}\n", lines.collect::<Vec<_>>().join("\n"))
        };
        (lines("- "), lines("+ "))
    };
    let entries = include_str!("released.differences").split("\n\n");
    entries.skip(1).map(parse).collect()
}

/// Formats a reply with the type bytes of all its parts.
fn typed(reply: &Reply) -> String {
    match reply {
        Reply::Line(line) => line.clone(),
        Reply::Blob(kind, text) => format!("{kind}\"{text}\""),
        Reply::List(kind, items) => {
            let items: Vec<_> = items.iter().map(typed).collect();
            format!("{kind}[{}]", items.join(" "))
        }
    }
}

/// Returns whether `reply` matches `pattern`, in which `...` stands for any text.
fn is_match(pattern: &str, reply: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once("...") else {
        return pattern == reply;
    };
    reply
        .strip_prefix(start)
        .is_some_and(|rest| (0..=rest.len()).any(|at| is_match(pattern, &rest[at..])))
}

#[test]
fn the_replies_of_0_3_are_unchanged() {
    assert_unchanged(RECORDINGS[0]);
}

#[test]
fn the_replies_of_0_4_are_unchanged() {
    assert_unchanged(RECORDINGS[1]);
}

#[test]
fn the_replies_of_0_5_are_unchanged() {
    assert_unchanged(RECORDINGS[2]);
}

#[test]
fn each_difference_is_from_a_recording() {
    for (recorded, _) in differences() {
        let is_recorded = RECORDINGS.iter().any(|it| it.contains(&recorded));
        assert!(is_recorded, "{recorded}");
    }
}

fn assert_unchanged(recording: &str) {
    let nodes = Nodes::start(1, "");
    let node = &nodes.cluster.nodes[0];
    nodes.cluster.create_bucket_in_mode("second", "siblings");
    node.assert_command("bucket create third --read-only true", 0, "third");
    let mut client = nodes.client();
    let apply = |text: String, (old, new): (String, String)| text.replace(&old, &new);
    let expected = differences().into_iter().fold(recording.to_owned(), apply);
    let (lines, mut failures) = (expected.lines(), Vec::new());
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (command, expected) = line.split_once(" => ").expect("an arrow");
        let reply = typed(&match command {
            "(next)" => client.receive().expect("a further reply"),
            _ => client.inline(command),
        });
        if !is_match(expected, &reply) {
            failures.push(format!("- {line}\n+ {command} => {reply}"));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
