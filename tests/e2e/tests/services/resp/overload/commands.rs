//! A load for every command in the node's table, from `commands.txt`.

use std::collections::BTreeSet;
use std::time::Duration;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::redis::{Client, Reply, encode};
use torc_e2e::wait;

use super::requests::{DEADLINE_MAX, Load, MAY_FAIL, Protocol};
use crate::resp::Nodes;

/// The sizes of the keys and arguments.
#[derive(Clone, Copy)]
pub(super) struct Scale {
    pub(super) members: usize,
    pub(super) member_bytes: usize,
    pub(super) value_bytes: usize,
    /// The timeout of blocking commands.
    pub(super) wait: Duration,
}

/// A line of `commands.txt`.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pipeline: &'static str,
    error: Option<&'static str>,
}

/// Returns the entries in their order. Fails unless they are those of the node's commands.
pub(super) fn entries(client: &mut Client) -> Vec<Entry> {
    let lines = include_str!("commands.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let parse = |line: &'static str| {
        let parts = line.split_once(" => ");
        Entry {
            pipeline: parts.map_or(line, |it| it.0),
            error: parts.map(|it| it.1),
        }
    };
    let entries: Vec<_> = lines.map(parse).collect();
    let covered: BTreeSet<_> = entries.iter().map(|it| it.name().to_owned()).collect();
    let all = client
        .inline("COMMAND LIST")
        .items()
        .iter()
        .map(Reply::text)
        .collect();
    let unmatched: Vec<_> = covered.symmetric_difference(&all).collect();
    assert!(
        unmatched.is_empty(),
        "commands.txt needs one line for each command: {unmatched:?}"
    );
    entries
}

impl Entry {
    fn name(self) -> &'static str {
        let last = self.pipeline.rsplit(" ; ").next().expect("a command");
        last.split(' ').next().expect("a name")
    }

    pub(super) fn load(self, scale: Scale) -> Load {
        let (request, replies) = scale.encode(self.pipeline);
        Load {
            name: self.pipeline.to_owned(),
            protocol: Protocol::Redis { replies },
            requests: vec![request],
            outcomes: MAY_FAIL,
            // The last attempt begins within `deadline_max`, and may take that long on a large key.
            deadline: 2 * DEADLINE_MAX,
        }
    }
}

impl Scale {
    /// Creates the keys that the entries use.
    pub(super) fn prepare(self, nodes: &Nodes) {
        let add = |at| format!("xadd stream {at}-1 field MEMBER");
        let adds: Vec<_> = (0..self.members).map(add).collect();
        let stream = format!(
            "del stream ; {} ; xgroup create stream group 0 ; xreadgroup group group consumer streams stream >",
            adds.join(" ; ")
        );
        for pipeline in [
            "set string VALUE",
            "hset hash {M,v}",
            "sadd set {M}",
            "zadd zset {0,M}",
            "del list ; rpush list {M}",
            &stream,
        ] {
            wait::until("a large key", 2 * READY_MAX, || {
                self.first_error(nodes, pipeline).map_or(Ok(()), Err)
            });
        }
    }

    fn first_error(self, nodes: &Nodes, pipeline: &str) -> Option<String> {
        let (mut client, (request, replies)) = (nodes.client(), self.encode(pipeline));
        client.send(&request).expect("send");
        let replies: Vec<_> = (0..replies)
            .map(|_| client.skim().expect(pipeline).text())
            .collect();
        replies.into_iter().find(|it| it.starts_with('-'))
    }

    /// Returns a pipeline's bytes, and the number of its replies.
    fn encode(self, pipeline: &str) -> (Vec<u8>, usize) {
        let (mut request, mut replies) = (Vec::new(), 0);
        for command in pipeline.split(" ; ") {
            let args: Vec<_> = command.split(' ').flat_map(|it| self.expand(it)).collect();
            replies += if args[0].ends_with("subscribe") {
                args.len() - 1
            } else {
                1
            };
            request.extend(encode(&args));
        }
        (request, replies)
    }

    fn expand(self, word: &str) -> Vec<String> {
        let member = |round: usize| format!("{round:08}") + &"a".repeat(self.member_bytes - 8);
        if let Some(words) = word.strip_prefix('{').and_then(|it| it.strip_suffix('}')) {
            let round = |round: usize| {
                words.split(',').map(move |word| match word {
                    "M" => member(round),
                    word => word.replace('#', &round.to_string()),
                })
            };
            return (0..self.members).flat_map(round).collect();
        }
        vec![match word {
            "N" => self.members.to_string(),
            "MEMBER" => member(self.members - 1),
            "VALUE" => "v".repeat(self.value_bytes),
            "PATTERN" => format!("*{}b*", "a?".repeat(250)),
            "WAIT" => self.wait.as_secs_f64().to_string(),
            "WAIT_MS" => self.wait.as_millis().to_string(),
            word => word.replace('~', " "),
        }]
    }
}

/// A crowd accepts errors, so it would not notice an entry that is refused before it does any work.
#[test]
fn every_command_has_a_valid_entry() {
    let nodes = Nodes::with_buckets(1, "", "atomic,default");
    let scale = Scale {
        members: 8,
        member_bytes: 16,
        value_bytes: 256,
        wait: Duration::from_millis(10),
    };
    scale.prepare(&nodes);
    let mut invalid = Vec::new();
    for entry in entries(&mut nodes.client()) {
        let error = scale.first_error(&nodes, entry.pipeline);
        if error.as_ref().and_then(|it| it.split(' ').next()) != entry.error {
            invalid.push((entry.pipeline, error));
        }
    }
    assert!(invalid.is_empty(), "{invalid:#?}");
}
