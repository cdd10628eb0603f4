//! Clients that run Redis commands and scripts on collections with tiny pages, beside the collector of dead pages.
//!
//! A *space* is two keys of one type. In a shared space each write also appends its number to a journal, which shows
//! the order of the writes, including those whose outcome no client learned. The other spaces have one writer and no
//! journal, so that commands also commit on a single key. That writer moves to a new space after an unknown outcome.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::shard_io::Garbage;
use torc_redis::program::Run;
use torc_redis::{Command, Eval, Kind, Op, Reply, Script, Stop};

use self::front_end::{FrontEnd, PageCache};
use super::OpKind;
use crate::check::collections::{self, Call, Outcome, Words};
use crate::check::{Invariant, Violation};
use crate::world::{Ev, World};

mod front_end;

const SHARED_SPACES: usize = 2;
/// The client that writes the other spaces.
const SOLE_WRITER: usize = 0;
/// It finds any key but the first only while it runs.
const SCRIPT: &[u8] = b"return redis.pcall(unpack(ARGV))";

#[derive(Default)]
pub(super) struct Collections {
    /// The calls of each space.
    spaces: Vec<Vec<Call>>,
    /// By client; `None` is the checker.
    running: BTreeMap<Option<usize>, Running>,
    /// By node.
    caches: BTreeMap<usize, PageCache>,
    /// The keys of the generations that replicas have reported.
    garbage: BTreeMap<u128, Bytes>,
    /// The result of the checker's last job.
    result: Option<Run<Reply, ClientError>>,
}

impl fmt::Debug for Collections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.spaces.fmt(f)
    }
}

enum Job {
    Execute(Vec<Op>),
    ReadFromHead(Bytes, Op),
    /// Deletes reported garbage. If it fails, the reports are lost, as they are in a crash.
    Collect(BTreeMap<u128, Bytes>),
    /// Deletes all garbage, and erases removed items.
    Audit,
    CountHidden,
}

struct Running {
    front: FrontEnd,
    future: Pin<Box<dyn Future<Output = Run<Reply, ClientError>>>>,
    /// The space and the index of its call.
    call: Option<(usize, usize)>,
    /// It does not try again after a page has changed.
    may_be_stale: bool,
}

fn words(text: &str) -> Words {
    text.split_whitespace().map(String::from).collect()
}

fn parse(command: &[String]) -> Op {
    let args: Vec<_> = command[1..].iter().cloned().map(Bytes::from).collect();
    let command = Command::find(command[0].as_bytes()).expect("a command");
    command.parse(&args).expect("valid arguments")
}

fn in_script(command: &[String], may_write: bool) -> Op {
    let args: Vec<_> = command.iter().cloned().map(Bytes::from).collect();
    // A script that had run before would remember how long that took in real time.
    let script = Arc::new(Script::compile(SCRIPT).expect("a script"));
    Op::Eval(Eval::new(script, (&args[1..2], &args), may_write))
}

fn flatten(reply: &Reply) -> Words {
    match reply {
        Reply::Null | Reply::NullArray => Vec::new(),
        Reply::Array(all) | Reply::Set(all) | Reply::Map(all) => {
            all.iter().flat_map(flatten).collect()
        }
        Reply::Bulk(bytes) => words(&String::from_utf8_lossy(bytes)),
        Reply::Status(text) => words(text),
        Reply::Line(text) => words(text),
        Reply::Integer(number) => vec![number.to_string()],
        Reply::Double(number) => vec![number.to_string()],
        Reply::Error(_) => words("error"),
        other => panic!("no command replies {other:?}"),
    }
}

impl World {
    fn kind_of(&self, space: usize) -> Kind {
        [Kind::List, Kind::Hash, Kind::Zset, Kind::Set][(self.plan.seed as usize + space) % 4]
    }

    pub(crate) fn on_garbage(&mut self, garbage: &Garbage) {
        let reports = &mut self.clients.collections.garbage;
        reports.insert(garbage.generation, garbage.key.key.clone());
    }

    fn collector_job(&mut self) -> Job {
        Job::Collect(std::mem::take(&mut self.clients.collections.garbage))
    }

    pub(super) fn collection_turn(&mut self, client: usize, node: usize) {
        let spaces = &mut self.clients.collections.spaces;
        let is_unknown = |call: &Call| call.writes && call.outcome == Outcome::Unknown;
        while spaces.len() <= SHARED_SPACES
            || (client == SOLE_WRITER && spaces[spaces.len() - 1].iter().any(is_unknown))
        {
            spaces.push(Vec::new());
        }
        let newest = spaces.len() - 1;
        if self.rng.chance(50) {
            let job = if self.rng.chance(400) {
                Job::Audit
            } else {
                self.collector_job()
            };
            return self.start_job(Some(client), node, job, None);
        }
        let writes = self.rng.chance(750);
        let space = if client == SOLE_WRITER || (!writes && self.rng.chance(300)) {
            newest
        } else {
            self.rng.below(SHARED_SPACES as u64) as usize
        };
        let keys = self.rng.pick(&[['a', 'b'], ['b', 'a']]);
        let [key, other] = keys.map(|name| format!("{name}{space}"));
        let command = if writes {
            self.draw_write(space, &key, &other)
        } else {
            self.read_command(space, &key)
        };
        let call = self.begin_collection_call(space, command.clone(), writes);
        let job = if !writes && self.rng.chance(300) {
            Job::ReadFromHead(key.into(), parse(&command))
        } else {
            let op = if self.rng.chance(200) {
                in_script(&command, writes)
            } else {
                parse(&command)
            };
            let entry = Op::Append(format!("j{space}").into(), format!(" {}", call.1).into());
            let entry = (writes && space < SHARED_SPACES).then_some(entry);
            Job::Execute([op].into_iter().chain(entry).collect())
        };
        self.start_job(Some(client), node, job, Some(call));
    }

    fn read_command(&self, space: usize, key: &str) -> Words {
        words(&match self.kind_of(space) {
            Kind::List => format!("LRANGE {key} 0 -1"),
            Kind::Hash => format!("HGETALL {key}"),
            Kind::Zset => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            _ => format!("SMEMBERS {key}"),
        })
    }

    fn draw_write(&mut self, space: usize, key: &str, other: &str) -> Words {
        let (kind, rng) = (self.kind_of(space), &mut self.rng);
        let (choice, count) = (rng.below(40), rng.between(1, 6));
        let mut numbers = |per_item: u64| {
            let all = (0..count * per_item).map(|_| rng.between(1_000, 1_060).to_string());
            all.collect::<Vec<_>>().join(" ")
        };
        words(&match (choice, kind) {
            (0, _) => format!("DEL {key}"),
            (1, _) => format!("RENAME {key} {other}"),
            (2, _) => format!("COPY {key} {other} REPLACE"),
            (..5, Kind::List) => format!("LTRIM {key} {count} {}", 8 * count),
            (..10, Kind::List) => format!("RPOPLPUSH {key} {other}"),
            (..16, Kind::List) => format!("LPOP {key} {count}"),
            (..24, Kind::List) => format!("LPUSH {key} {}", numbers(1)),
            (_, Kind::List) => format!("RPUSH {key} {}", numbers(1)),
            (..16, Kind::Hash) => format!("HDEL {key} {}", numbers(2)),
            (_, Kind::Hash) => format!("HSET {key} {}", numbers(2)),
            (..9, Kind::Zset) => format!("ZPOPMIN {key} {count}"),
            (..16, Kind::Zset) => format!("ZREM {key} {}", numbers(2)),
            (_, Kind::Zset) => format!("ZADD {key} {}", numbers(2)),
            (..16, _) => format!("SREM {key} {}", numbers(2)),
            _ => format!("SADD {key} {}", numbers(1)),
        })
    }

    fn begin_collection_call(
        &mut self,
        space: usize,
        command: Words,
        writes: bool,
    ) -> (usize, usize) {
        let calls = &mut self.clients.collections.spaces[space];
        calls.push(Call {
            command,
            writes,
            outcome: Outcome::Unknown,
            ended: usize::MAX,
        });
        (space, calls.len() - 1)
    }

    fn start_job(
        &mut self,
        client: Option<usize>,
        node: usize,
        job: Job,
        call: Option<(usize, usize)>,
    ) {
        let state = &mut self.clients.collections;
        // A cached page would hide the loss of the stored one from the checker.
        if client.is_none() || self.rng.chance(100) {
            state.caches.remove(&node);
        }
        let cache = Arc::clone(state.caches.entry(node).or_default());
        let page_bytes = [64, 128, 512][self.plan.seed as usize % 3];
        let front = FrontEnd::new(self.rng.below(u64::MAX), cache, page_bytes);
        let running = Running {
            front: front.clone(),
            call,
            may_be_stale: matches!(job, Job::ReadFromHead(..)),
            future: Box::pin(async move {
                match job {
                    Job::Execute(ops) => front.execute(ops).await,
                    Job::ReadFromHead(key, op) => front.read_from_head(key, op).await,
                    Job::Collect(reports) => front.collect(reports).await.map(|()| Ok(Reply::OK)),
                    Job::Audit => front.audit().await.map(|()| Ok(Reply::OK)),
                    Job::CountHidden => Ok(Ok(Reply::count(front.count_hidden().await?))),
                }
            }),
        };
        state.running.insert(client, running);
        self.resume_collection(client, node, None);
    }

    /// Runs a client's procedure until its next request. The procedure ends with its node.
    pub(super) fn resume_collection(
        &mut self,
        client: Option<usize>,
        node: usize,
        reply: Option<ClientReply>,
    ) {
        let running = self.clients.collections.running.remove(&client);
        let mut running = running.expect("a reply has its procedure");
        running.front.mailbox().reply = reply;
        let polled = running
            .future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        let request = running.front.mailbox().request.take();
        for name in running.front.mailbox().counts.drain(..) {
            self.count(name);
        }
        if let Poll::Ready(result) = polled {
            self.end_job(&running, &result);
            self.clients.collections.result = Some(result);
        } else if let Some(op) = request.filter(|_| self.nodes[node].is_open()) {
            let partition = match &op {
                ClientOp::Get { key, .. } | ClientOp::Update { key, .. } => {
                    self.key_of_bytes(key.clone())
                        .token
                        .partition(self.plan.bits)
                        .0
                }
                _ => self.rng.below(2) as u16,
            };
            self.clients.collections.running.insert(client, running);
            self.ask(client, node, op, OpKind::Collection(partition));
            return;
        }
        if let Some(client) = client {
            let after = self.rng.below(2 * self.plan.think + 1);
            self.schedule(after, Ev::Client { client });
        }
    }

    fn end_job(&mut self, running: &Running, result: &Run<Reply, ClientError>) {
        let outcome = match result {
            Ok(Ok(reply)) => Outcome::Replied(flatten(reply)),
            Err(error) if error.may_have_applied() => return,
            Err(_) => Outcome::NoEffect,
            Ok(Err(Stop::Stale(_))) if running.may_be_stale => Outcome::NoEffect,
            Ok(Err(stop)) => {
                let what = format!("the call {:?} has stopped: {stop:?}", running.call);
                return self.fail(Violation::new(Invariant::Collections, what));
            }
        };
        if let Some((space, index)) = running.call {
            let calls = &mut self.clients.collections.spaces[space];
            (calls[index].outcome, calls[index].ended) = (outcome, calls.len());
        }
    }

    /// Runs a job of the checker, which must succeed.
    fn finish_job(&mut self, job: Job, call: Option<(usize, usize)>) -> Words {
        let node = self.any_serving();
        self.clients.collections.result = None;
        self.start_job(None, node, job, call);
        while self.should_continue() && self.clients.collections.running.contains_key(&None) {
            self.step();
        }
        match self.clients.collections.result.take() {
            Some(Ok(Ok(reply))) => return flatten(&reply),
            _ if !self.should_continue() => {}
            other => {
                let what = format!("a job on collections got {other:?} after faults have ended");
                self.fail(Violation::new(Invariant::Progress, what));
            }
        }
        Vec::new()
    }

    /// Checks that the collector spares live pages, that each space has a valid history, and that no page outlives its
    /// collection. The audit must find what faults have left, and the replicas' reports must suffice without faults.
    pub(crate) fn check_collections(&mut self) {
        if !self.plan.has_collections() || !self.should_continue() {
            return;
        }
        let job = |text: &str| Job::Execute(vec![parse(&words(text))]);
        self.finish_job(Job::Audit, None);
        for space in 0..self.clients.collections.spaces.len() {
            for name in ['a', 'b'] {
                let command = self.read_command(space, &format!("{name}{space}"));
                let read = job(&command.join(" "));
                let call = self.begin_collection_call(space, command, false);
                self.finish_job(read, Some(call));
            }
            let journal = self.finish_job(job(&format!("GET j{space}")), None);
            let calls = &self.clients.collections.spaces[space];
            let may_have_run =
                |&it: &usize| calls[it].writes && calls[it].outcome != Outcome::NoEffect;
            let order: Vec<_> = if space < SHARED_SPACES {
                journal
                    .iter()
                    .map(|it| it.parse().expect("an index"))
                    .collect()
            } else {
                (0..calls.len()).filter(may_have_run).collect()
            };
            self.check(collections::history(calls, &order));
            self.finish_job(job(&format!("DEL a{space} b{space}")), None);
        }
        // A key that a transaction has deleted is reported when its intent is resolved.
        let resolved_by = self.now + 10 * torc_protocol::time::SECOND;
        while self.should_continue() && self.now < resolved_by {
            self.step();
        }
        let collect = self.collector_job();
        self.finish_job(collect, None);
        let left = self.finish_job(Job::CountHidden, None);
        if left != ["0"] {
            let what = format!("{left:?} hidden keys remain after all collections were deleted");
            self.fail(Violation::new(Invariant::Collections, what));
        }
        self.count("rare: collections checked");
    }
}
