//! Consumer groups in the random comparison. torc follows Redis 7.2, and the installed server may be 7.0.

use super::{Command, Grammar, Reply, Run, Servers, TTL_SLACK_SECONDS, steps};

/// They describe how Redis stores a stream.
const REDIS_ONLY: [&str; 2] = ["radix-tree-keys", "radix-tree-nodes"];
const SINCE_7_2: [&str; 2] = ["inactive", "active-time"];
/// Releases after 7.2.6 estimate these differently once unread entries were removed, so they are compared only with 7.0.
const ESTIMATES: [&str; 2] = ["entries-read", "lag"];
/// Larger numbers in a reply of `XINFO` may be times.
const TIME_MIN: u64 = 1_000_000_000_000;

fn is_near(ours: &Reply, theirs: &Reply, min: u64) -> bool {
    let time = |reply: &Reply| reply.text().strip_prefix(':')?.parse::<u64>().ok();
    let times = time(ours).zip(time(theirs));
    times.is_some_and(|(a, b)| {
        (min..10 * TIME_MIN).contains(&b) && a.abs_diff(b) <= TTL_SLACK_SECONDS * 1_000
    })
}

fn without(items: &[Reply], names: &[&str]) -> Vec<Reply> {
    let is_named = |it: &Reply| matches!(it, Reply::Blob(_, name) if names.contains(&&name[..]));
    items
        .chunks(2)
        .filter(|pair| !is_named(&pair[0]))
        .flatten()
        .cloned()
        .collect()
}

/// Compares replies of `XINFO` or `XPENDING`, in which only times may differ.
pub(super) fn agree(name: &str, is_7_0: bool, ours: &Reply, theirs: &Reply) -> bool {
    let (Reply::List(a, ours), Reply::List(b, theirs)) = (ours, theirs) else {
        return ours == theirs || name == "xinfo" && is_near(ours, theirs, TIME_MIN);
    };
    let ignored = if is_7_0 { &SINCE_7_2 } else { &ESTIMATES };
    let (ours, theirs) = (
        without(ours, ignored),
        without(&without(theirs, &REDIS_ONLY), ignored),
    );
    let is_age = |at: usize| match name {
        "xpending" => at == 2,
        _ => at > 0 && ["idle", "inactive"].contains(&&ours[at - 1].text()[..]),
    };
    let is_equal = |at: usize| {
        agree(name, is_7_0, &ours[at], &theirs[at])
            || is_age(at) && is_near(&ours[at], &theirs[at], 0)
    };
    a == b && ours.len() == theirs.len() && (0..ours.len()).all(is_equal)
}

/// Returns commands that create the consumer of a read or a claim. Redis 7.0 does not create one that gets nothing.
fn create_consumer(command: &Command) -> Vec<Command> {
    let is_before_group = |word: &String| word.eq_ignore_ascii_case("group");
    let claim = command.iter().position(|word| word.ends_with("claim"));
    let Some(at) = claim
        .map(|at| at + 1)
        .or(command.iter().position(is_before_group))
    else {
        return Vec::new();
    };
    let create = |key: &String| {
        [
            "xgroup",
            "createconsumer",
            key,
            &command[at + 1],
            &command[at + 2],
        ]
        .map(str::to_owned)
        .into()
    };
    command
        .iter()
        .filter(|word| word.starts_with('q'))
        .map(create)
        .collect()
}

fn compare(config: &str, protocol: &'static str) {
    let Some(servers) = Servers::start(config) else {
        return;
    };
    let (mut run, mut grammar) = (
        Run::new(&servers, protocol, protocol.parse().expect("a number")),
        Grammar::new(),
    );
    run.send_lines(
        0,
        &[
            "xgroup no q0",
            "xgroup create q0 g0",
            "xgroup destroy q0 g0 x",
            "xinfo consumers q0",
        ],
    );
    for _ in 0..steps(1_000) {
        let (random, mut commands) = (&mut run.generator.random, Vec::new());
        for _ in 0..=random.below(6) {
            let command = grammar.generate("GROUPS", random);
            if servers.is_7_0 {
                commands.extend(create_consumer(&command));
            }
            commands.push(command);
        }
        if random.below(4) == 0 {
            commands.insert(0, vec!["multi".to_owned()]);
            commands.push(vec!["exec".to_owned()]);
        }
        run.send(0, &commands);
    }
}

#[test]
fn consumer_groups_get_the_replies_of_redis() {
    compare("", "3");
}

#[test]
fn consumer_groups_with_tiny_pages_get_the_replies_of_redis() {
    compare("collection_page_bytes = \"256B\"", "2");
}
