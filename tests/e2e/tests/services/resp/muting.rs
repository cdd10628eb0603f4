//! `CLIENT REPLY`.

use torc_e2e::redis::Client;

use super::Nodes;

/// Sends a pipeline, and returns all of its replies.
fn replies(client: &mut Client, pipeline: &str) -> String {
    let lines = format!("{pipeline};CLIENT REPLY ON;ECHO end\n").replace(';', "\n");
    client.send(lines.as_bytes()).expect("send");
    let texts = std::iter::repeat_with(|| client.receive().expect("a reply").text());
    let texts: Vec<_> = texts.take_while(|it| it != "end").collect();
    texts.join(" ")
}

#[test]
fn replies_can_be_turned_off_and_skipped() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    for (pipeline, expected) in [
        (
            "CLIENT REPLY OFF;INCR n;INCR n;GET n;GET n;LPOP n;NOPE;KEYS *",
            "+OK",
        ),
        ("CLIENT REPLY SKIP;INCR n;INCR n", ":4 +OK"),
        ("client reply skip;GET n;GET n", "4 +OK"),
        ("CLIENT REPLY SKIP;CLIENT REPLY SKIP;ECHO a;ECHO b", "b +OK"),
        ("CLIENT REPLY SKIP", "+OK"),
        ("CLIENT REPLY OFF;CLIENT REPLY SKIP;ECHO a;ECHO b", "+OK"),
        ("CLIENT REPLY OFF;RESET;ECHO a", "+RESET a +OK"),
        ("CLIENT REPLY maybe;ECHO a", "-ERR syntax error a +OK"),
        // Redisson's two kinds of atomic batch. Each expects one reply after `CLIENT REPLY OFF`.
        ("CLIENT REPLY OFF;MULTI;INCR n;EXEC", "+OK"),
        ("MULTI;INCR n;CLIENT REPLY OFF;EXEC", "+OK +QUEUED +OK"),
        ("GET n", "6 +OK"),
        (
            "CLIENT REPLY OFF;SUBSCRIBE a;UNSUBSCRIBE",
            "[subscribe a :1] [unsubscribe a :0] +OK",
        ),
    ] {
        assert_eq!(replies(&mut client, pipeline), expected, "{pipeline}");
    }
}

#[test]
fn turning_replies_on_reports_a_write_that_torc_has_refused() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    let reply = replies(&mut client, "CLIENT REPLY OFF;SET \"\" 1;INCR n");
    assert!(
        reply.starts_with("-LIMIT") && !reply.contains("+OK"),
        "{reply}"
    );
    nodes.cluster.nodes[0].assert_command("bucket update atomic --read-only true", 0, "");
    let reply = replies(&mut client, "CLIENT REPLY OFF;INCR n");
    assert!(reply.starts_with("-REFUSED"), "{reply}");
    assert_eq!(replies(&mut client, "CLIENT REPLY OFF;GET n"), "+OK");
}
