//! Sends the same commands to torc and to `redis-server`, and compares the replies.
//!
//! `TORC_TEST_REDIS_SERVER` names another server than the installed one. `IFEQ`, `DELEX` and `DIGEST` need version 8.4.

mod groups;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;

use torc_e2e::redis::{Client, Reply, encode};
use torc_e2e::services::{SERVICE_MAX, Service, program};
use torc_e2e::workload::seed;
use torc_e2e::{lacks, ports, wait};

use super::Nodes;
use super::generate::{Command, Generator};
use super::grammar::Grammar;

/// torc adds an explanation to these errors.
const EXTENDED_ERRORS: [&str; 2] = ["-ERR unknown command '", "-ERR unknown subcommand '"];
/// The order of their replies' items is not defined.
const UNORDERED: &str =
    "keys hkeys hvals hrandfield smembers srandmember spop sinter sunion sdiff zrandmember";
const NOT_IN_MULTI: [&str; 4] = ["keys", "dbsize", "pubsub", "script"];
const SUBSCRIPTIONS: [&str; 9] = [
    "reset",
    "unsubscribe",
    "subscribe a",
    "psubscribe a*",
    "ping",
    "get a",
    "punsubscribe",
    "unsubscribe a",
    "ping",
];
/// The allowed difference between two TTLs, which covers the time between the two servers' commands.
const TTL_SLACK_SECONDS: u64 = 100;

pub(super) struct Servers {
    pub(super) nodes: Nodes,
    pub(super) redis: SocketAddr,
    has_comparisons: bool,
    is_7_0: bool,
    _service: Service,
}

impl Servers {
    pub(super) fn start(config: &str) -> Option<Self> {
        let given = std::env::var_os("TORC_TEST_REDIS_SERVER").map(PathBuf::from);
        if given.is_none() && lacks(&["redis-server"]) {
            return None;
        }
        let nodes = Nodes::with_buckets(1, config, "atomic,second");
        let redis = ports::free();
        let mut command =
            std::process::Command::new(given.unwrap_or_else(|| program("redis-server")));
        command.args(["--port", &redis.port().to_string(), "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--hz", "500"]);
        let service = Service::start("redis", nodes.cluster.folder(), &command);
        let mut client = wait::until("Redis", SERVICE_MAX, || Client::try_connect(redis));
        let has_comparisons = client.inline("DELEX k").text() == ":0";
        Some(Self {
            nodes,
            redis,
            has_comparisons,
            is_7_0: client
                .inline("INFO server")
                .text()
                .contains("redis_version:7.0."),
            _service: service,
        })
    }

    fn pair(&self) -> Pair {
        Pair {
            torc: self.nodes.client(),
            redis: Client::connect(self.redis),
            queued: None,
            is_7_0: self.is_7_0,
        }
    }
}

fn sorted(items: &[Reply], width: usize) -> Vec<&[Reply]> {
    let mut groups: Vec<_> = items.chunks(width).collect();
    groups.sort();
    groups
}

/// One connection to each server.
struct Pair {
    torc: Client,
    redis: Client,
    /// The names of the commands since `MULTI`.
    queued: Option<Vec<String>>,
    is_7_0: bool,
}

impl Pair {
    /// Sends a pipeline to both servers, and returns the first difference as an error.
    fn compare(&mut self, commands: &[Command]) -> Result<(), String> {
        let bytes: Vec<u8> = commands.iter().flat_map(|it| encode(it)).collect();
        self.torc.send(&bytes).expect("send");
        self.redis.send(&bytes).expect("send");
        for command in commands {
            let name = command[0].to_lowercase();
            let ours = self.torc.receive().expect("torc's reply");
            let theirs = self.redis.receive().expect("Redis's reply");
            if !self.agree(&name, &ours, &theirs) {
                return Err(format!("{command:?}:\n torc: {ours:?}\nRedis: {theirs:?}"));
            }
            match (&name[..], &theirs.text()[..], &mut self.queued) {
                ("multi", "+OK", queued) => *queued = Some(Vec::new()),
                (_, "+QUEUED", Some(queued)) => queued.push(name),
                ("exec", ..) | ("discard", "+OK", _) | (_, "+RESET", _) => self.queued = None,
                _ => {}
            }
        }
        Ok(())
    }

    fn agree(&self, name: &str, ours: &Reply, theirs: &Reply) -> bool {
        match (name, ours, theirs) {
            _ if ours == theirs => true,
            ("exec", Reply::List('*', ours), Reply::List('*', theirs)) => {
                let mut replies = self.queued.iter().flatten().zip(ours.iter().zip(theirs));
                ours.len() == theirs.len() && replies.all(|(name, (a, b))| self.agree(name, a, b))
            }
            (_, Reply::List(a, ours), Reply::List(b, theirs))
                if UNORDERED.split(' ').any(|it| it == name) =>
            {
                a == b && sorted(ours, 1) == sorted(theirs, 1)
            }
            ("xinfo" | "xpending", Reply::List(..), _) => {
                groups::agree(name, self.is_7_0, ours, theirs)
            }
            ("hgetall", Reply::List(a, ours), Reply::List(b, theirs)) => {
                a == b && sorted(ours, 2) == sorted(theirs, 2)
            }
            ("hscan" | "sscan" | "zscan", Reply::List('*', ours), Reply::List('*', theirs)) => {
                let name = if name == "sscan" {
                    "smembers"
                } else {
                    "hgetall"
                };
                ours[0] == theirs[0] && self.agree(name, &ours[1], &theirs[1])
            }
            ("hello", Reply::List(a, ours), Reply::List(b, theirs)) => {
                // Compare everything except the values of `version`, `id` and `modules`.
                let is_equal = |at| [3, 7, 13].contains(&at) || ours.get(at) == theirs.get(at);
                a == b && (0..=ours.len()).all(is_equal)
            }
            ("ttl" | "pttl" | "expiretime" | "pexpiretime", Reply::Line(a), Reply::Line(b)) => {
                let unit = if name.starts_with('p') { 1_000 } else { 1 };
                // Absolute times, which start at 4,000,000,000 s, must be equal.
                let is_relative =
                    |time: u64| !name.ends_with("time") || time < 4_000_000_000 * unit;
                let times = (a[1..].parse::<u64>(), b[1..].parse::<u64>());
                matches!(times, (Ok(a), Ok(b)) if a.abs_diff(b) <= TTL_SLACK_SECONDS * unit && is_relative(b))
            }
            (_, Reply::Line(a), Reply::Line(b)) => {
                let is_shared = |prefix| a.starts_with(prefix) && b.starts_with(prefix);
                // Where Redis refers to `HELP`, torc lists the options.
                let cause = |line: &str| {
                    let help = line
                        .rsplit_once(" Try X")
                        .filter(|it| it.1.ends_with(" HELP."));
                    Some(help.or(line.rsplit_once(" Its options are "))?.0.to_owned())
                };
                EXTENDED_ERRORS.into_iter().any(is_shared)
                    || (cause(a).is_some() && cause(a) == cause(b))
            }
            _ => false,
        }
    }
}

/// Two clients of each server, so that one changes the keys that the other watches.
struct Run {
    pairs: [Pair; 2],
    generator: Generator,
    protocol: &'static str,
    recent: VecDeque<String>,
    names: BTreeSet<String>,
}

impl Run {
    fn new(servers: &Servers, protocol: &'static str, round: u64) -> Self {
        let mut run = Self {
            pairs: [servers.pair(), servers.pair()],
            generator: Generator::new(seed() ^ round, servers.has_comparisons),
            protocol,
            recent: VecDeque::new(),
            names: BTreeSet::new(),
        };
        for client_index in 0..2 {
            run.send_lines(client_index, &[&format!("hello {protocol} setname client")]);
        }
        run
    }

    fn send(&mut self, client_index: usize, commands: &[Command]) {
        for command in commands {
            self.names.insert(command[0].to_lowercase());
            self.recent
                .push_back(format!("{client_index}: {:.200}", format!("{command:?}")));
        }
        self.recent.drain(..self.recent.len().saturating_sub(60));
        if let Err(difference) = self.pairs[client_index].compare(commands) {
            let recent = Vec::from(self.recent.clone()).join("\n");
            panic!(
                "{recent}\nTORC_SEED={}, RESP{}: {difference:.2000}",
                seed(),
                self.protocol
            );
        }
    }

    fn send_lines(&mut self, client_index: usize, lines: &[&str]) {
        let words = |line: &&str| line.split(' ').map(str::to_owned).collect();
        self.send(client_index, &lines.iter().map(words).collect::<Vec<_>>());
    }

    fn step(&mut self) {
        let client_index = self.generator.random.below(2);
        let is_queuing = self.pairs[client_index].queued.is_some();
        let command = match (self.generator.random.below(100), is_queuing) {
            (..20, _) => self.generator.read(),
            (..68, _) => self.generator.write(),
            (..71, _) => self.generator.command(&[
                "ping", "ping V", "echo V", "nosuch K", "unwatch", "multi", "exec", "discard",
                "watch K",
            ]),
            (_, true) => self.generator.command(&["exec"]),
            (..84, false) => self
                .generator
                .command(&["multi", "multi", "watch K", "watch K K"]),
            (..89, false) => self.generator.exact(&[
                "keys P",
                "keys P",
                "keys P",
                "dbsize",
                "scan x",
                "scan 0 count 0",
                "scan 0 count x",
                "scan 0 match",
                "scan 0 no 1",
                "flushdb no",
                "select 16",
                "select -1",
                "select x",
            ]),
            (..93, false) => self.generator.exact(&[
                "client getname",
                "client setname V",
                "client no",
                "client id 1",
                "auth x",
                "auth default x",
                "auth ada x",
                "hello",
                "hello 4",
                "hello x",
                "hello 2 no",
                "hello 2 auth ada x",
                "config get databases",
                "config get MAXMEMORY",
                "config no",
                "command count 1",
                "info no",
            ]),
            (_, false) => return self.sequence(client_index),
        };
        self.send(client_index, &[command]);
    }

    fn sequence(&mut self, client_index: usize) {
        let other_is_free = self.pairs[1 - client_index].queued.is_none();
        match self.generator.random.below(8) {
            0 => {
                let select = self.generator.pick(&["select 0", "select 0", "select 1"]);
                self.send_lines(client_index, &["unwatch", select]);
            }
            1 => self.send_lines(
                client_index,
                &["reset", &format!("hello {}", self.protocol)],
            ),
            2 => {
                let flush = self
                    .generator
                    .pick(&["flushdb", "flushdb async", "flushdb SYNC"]);
                self.send_lines(client_index, &[flush]);
            }
            // Redis's versions disagree on whether this changes a watched key that is absent.
            3 if other_is_free => {
                self.send_lines(1 - client_index, &["unwatch"]);
                self.send_lines(
                    client_index,
                    &[
                        "unwatch",
                        "set a 1 exat 1",
                        "exists a",
                        "set b 1 pxat 1 get",
                        "get b",
                    ],
                );
            }
            4 | 5 => {
                let count = self.generator.pick(&["1", "2", "1000"]);
                let kind = self.generator.pick(&["string", "string", "STRING", "list"]);
                let options = [
                    "match",
                    self.generator.pattern(),
                    "count",
                    count,
                    "type",
                    kind,
                ];
                let pair = &mut self.pairs[client_index];
                let mut theirs = pair.redis.scan_all(&options);
                theirs.dedup();
                assert_eq!(pair.torc.scan_all(&options), theirs, "{options:?}");
            }
            _ => {
                let generator = &mut self.generator;
                let pipeline =
                    (0..generator.random.below(40)).map(|_| match generator.random.below(10) {
                        0 => generator.command(&["set K V", "del K", "append K V"]),
                        _ => generator.read(),
                    });
                let pipeline: Vec<_> = pipeline.collect();
                self.send(client_index, &pipeline);
            }
        }
    }
}

fn steps(count: usize) -> usize {
    count
        * if std::env::var_os("TORC_LONG").is_some() {
            15
        } else {
            1
        }
}

fn compare_collections(config: &str, protocol: &'static str) {
    let Some(servers) = Servers::start(config) else {
        return;
    };
    let (mut run, mut grammar) = (Run::new(&servers, protocol, 2), Grammar::new());
    for _ in 0..steps(3_000) {
        let (random, word) = (&mut run.generator.random, |word: &str| {
            vec![word.to_owned()]
        });
        let kind = random.below(10);
        let count = if kind < 2 { random.below(8) } else { 1 };
        let mut commands: Vec<_> = (0..count).map(|_| grammar.command(random)).collect();
        if kind == 0 {
            commands.retain(|it| !NOT_IN_MULTI.contains(&it[0].as_str()));
            commands = [vec![word("multi")], commands, vec![word("exec")]].concat();
        }
        run.send(0, &commands);
    }
}

#[test]
fn collections_and_scripts_get_the_replies_of_redis() {
    compare_collections("", "3");
}

#[test]
fn collections_with_tiny_pages_get_the_replies_of_redis() {
    compare_collections("collection_page_bytes = \"64B\"", "2");
}

#[test]
fn random_commands_get_the_replies_of_redis() {
    let Some(servers) = Servers::start("") else {
        return;
    };
    let mut names = BTreeSet::new();
    for (round, protocol) in [(0, "2"), (1, "3")] {
        let mut run = Run::new(&servers, protocol, round);
        (0..steps(1_500)).for_each(|_| run.step());
        run.send_lines(1, &SUBSCRIPTIONS);
        run.send_lines(0, &["reset", "role", "wait 0 0", "wait 1 1", "wait 0 -1"]);
        run.send_lines(0, &["set a 1", "flushall no", "flushall", "dbsize"]);
        run.send_lines(0, &["flushdb", "unlink a", "quit"]);
        names.append(&mut run.names);
    }
    let (listed, grammar) = (
        servers.nodes.client().inline("COMMAND LIST"),
        Grammar::new(),
    );
    let all = listed.items().iter().map(Reply::text);
    let untested: Vec<_> = all
        .filter(|name| !names.contains(name) && !grammar.has(name))
        .collect();
    if servers.has_comparisons {
        assert_eq!(untested, [""; 0]);
    } else {
        assert_eq!(untested, ["digest", "delex"]);
        // Not `skip`, which fails in CI: Debian 12 has no newer Redis.
        eprintln!(
            "SKIPPED: IFEQ, DELEX and DIGEST were not compared with Redis; set TORC_TEST_REDIS_SERVER to version 8.4 or later"
        );
    }
}

#[test]
fn commands_and_raw_input_are_read_as_in_redis() {
    let Some(servers) = Servers::start("") else {
        return;
    };
    let Pair {
        mut torc,
        mut redis,
        ..
    } = servers.pair();
    for ours in torc.inline("COMMAND").items().iter().map(Reply::items) {
        let theirs = redis.call(&["COMMAND", "INFO", &ours[0].text()]);
        let Reply::List(_, theirs) = &theirs.items()[0] else {
            assert!(!servers.has_comparisons, "{ours:?}");
            continue;
        };
        // Redis 7.2 has added an option to these.
        if ours[0].text().ends_with("rank") && theirs[1].text() == ":3" {
            assert_eq!((&ours[1].text()[..], &ours[3..6]), (":-3", &theirs[3..6]));
            continue;
        }
        // The name, the arity, and the positions of the keys.
        assert_eq!((&ours[..2], &ours[3..6]), (&theirs[..2], &theirs[3..6]));
    }
    let inputs = [
        "\r\n  \n*0\r\n*-1\r\nPING\n",
        "ECHO \"a\\x41\\n\\q\\xZ\\\" b\"\r\n",
        "ECHO 'it\\'s \\n'\r\n",
        "\techo  a\"b c\" \r\n",
        "ECHO \"\"\r\n",
        "ECHO \"open\r\n",
        "ECHO \"a\"b\r\n",
        "*x\r\n",
        "*1\r\n$-1\r\n",
        "*1\r\n$01\r\n",
    ];
    for input in inputs {
        let pair = servers.pair();
        let [ours, theirs] = [pair.torc, pair.redis].map(|mut client| {
            client
                .send(format!("{input}QUIT\r\n").as_bytes())
                .expect("send");
            client.rest()
        });
        assert_eq!(ours, theirs, "{input:?}");
    }
}
