//! The replies of each release, which the files `released-*` freeze as lines of the form `COMMAND => REPLY`.

use torc_e2e::redis::Reply;

use super::Nodes;

/// The replies that have been corrected since, as the changelog lists them.
const CORRECTIONS: [(&str, &str); 4] = [
    ("-ERR torc does not store", "-LIMIT torc does not store"),
    ("-ERR this command must be", "-LIMIT this command must be"),
    ("-ERR bucket `second`", "-LIMIT bucket `second`"),
    ("SELECT 4 =>", "SELECT 16 =>"),
];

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
    // `LPUSH` has been added since, so another command stands for the unknown ones.
    assert_unchanged(&include_str!("released-0.3.0").replace("LPUSH", "PFADD"));
}

#[test]
fn the_replies_of_0_4_are_unchanged() {
    assert_unchanged(include_str!("released-0.4.0"));
}

#[test]
fn the_replies_of_0_5_are_unchanged() {
    assert_unchanged(include_str!("released-0.5.0"));
}

fn assert_unchanged(transcript: &str) {
    let nodes = Nodes::start(1, "");
    let node = &nodes.cluster.nodes[0];
    nodes.cluster.create_bucket_in_mode("second", "siblings");
    node.assert_command("bucket create third --read-only true", 0, "third");
    let mut client = nodes.client();
    let correct = |text: String, (old, new)| text.replace(old, new);
    let transcript = CORRECTIONS.into_iter().fold(transcript.to_owned(), correct);
    let lines = transcript.lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (command, expected) = line.split_once(" => ").expect("an arrow");
        let reply = typed(&client.inline(command));
        assert!(is_match(expected, &reply), "{line}\ngot {reply}");
    }
}
