//! Clients that iterate over the whole bucket, each page through another node. They run the core's state machines as
//! a node does for an HTTP listing in token order, or for the Redis `SCAN`.
//!
//! Each step is checked like any other request, and the pages are checked against the steps.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{
    ClientError, ClientOp, ClientReply, ListedKey, MultiStepOp, RequestId,
};
use torc_protocol::message::Cursor;
use torc_protocol::scan::{
    EtagKind, ListQuery, ListStep, PageScan, RecentCursors, TokenListing, TokenPage, Walk,
    WalkPage, WalkStep, WalkTimeouts,
};
use torc_protocol::shard_io::View;
use torc_protocol::time::{MS, Mono, SECOND};

use super::{Listing, OpKind};
use crate::check::scans;
use crate::world::{BUCKET, Ev, World, number_of_bytes};

/// The number of pages after which a client abandons its iteration.
const PAGES_MAX: usize = 30;
/// The timeout of a step, in microseconds.
const STEP_TIMEOUT: u64 = 2 * SECOND;

/// The iterations in progress.
#[derive(Debug, Default)]
pub(super) struct Iterations {
    /// By client: those that are between two pages.
    idle: BTreeMap<usize, Iteration>,
    /// By client: the pages that await a reply.
    waiting: BTreeMap<usize, Paging>,
    /// The client of each request in flight.
    clients: BTreeMap<RequestId, usize>,
    /// The replies that no page has taken yet.
    replies: BTreeMap<RequestId, ClientReply>,
    /// By node and its number of restarts.
    recent: BTreeMap<(usize, u32), RecentCursors>,
}

#[derive(Debug)]
struct Iteration {
    cursor: Resume,
    limit: usize,
    pages: usize,
    checker: scans::Iteration,
}

/// The position of the next page.
#[derive(Debug)]
enum Resume {
    Listing(Option<Cursor>),
    Walk(u64),
}

#[derive(Debug)]
enum Pager {
    Listing(TokenPage),
    Walk(Walk, WalkPage),
}

/// A page in progress.
#[derive(Debug)]
struct Paging {
    client: usize,
    node: usize,
    view: Arc<View>,
    iteration: Iteration,
    pager: Pager,
    listing: Option<TokenListing>,
    scan: Option<PageScan>,
    /// The requests in flight, in the order in which their replies are taken.
    requests: VecDeque<(RequestId, ClientOp)>,
}

/// The keys of a page, and the position of the next one.
type PageResult = Result<(Vec<Bytes>, Option<Resume>), ClientError>;

/// The result of a step of a listing; `Ok(None)` after the last one.
type Listed = Result<Option<Vec<ListedKey>>, ClientError>;

impl World {
    /// Requests the next page of the client's iteration, or sometimes starts one. Returns whether it did either.
    pub(super) fn iteration_turn(&mut self, client: usize, node: usize) -> bool {
        let placed = self.nodes[node].slots.first();
        let Some(view) = placed.and_then(|slot| Some(slot.placed.as_ref()?.view.clone())) else {
            return false;
        };
        let iteration = match self.clients.iterations.idle.remove(&client) {
            Some(iteration) => iteration,
            None if self.rng.chance(12) => self.draw_iteration(),
            None => return false,
        };
        let (pager, listing) = match &iteration.cursor {
            Resume::Listing(after) => (
                Pager::Listing(TokenPage::default()),
                Some(start_listing(&view, after.clone(), iteration.limit)),
            ),
            Resume::Walk(cursor) => {
                let token_page = Duration::from_micros(self.rng.pick(&[MS, SECOND, SECOND]));
                let max = 2 * token_page;
                let (timeouts, now) = (WalkTimeouts { token_page, max }, Mono(self.now));
                let mut walk = Walk::new(view.clone(), BUCKET, Bytes::new(), timeouts, now);
                let page = walk.start_page(*cursor, iteration.limit, self.recent_cursors(node));
                (Pager::Walk(walk, page), None)
            }
        };
        let paging = Paging {
            client,
            node,
            view,
            iteration,
            pager,
            listing,
            scan: None,
            requests: VecDeque::new(),
        };
        self.run_page(paging, true);
        true
    }

    fn draw_iteration(&mut self) -> Iteration {
        Iteration {
            cursor: if self.rng.chance(300) {
                Resume::Listing(None)
            } else {
                Resume::Walk(0)
            },
            limit: self.rng.between(1, 2 + self.plan.keys / 3) as usize,
            pages: 0,
            checker: scans::Iteration::default(),
        }
    }

    fn recent_cursors(&mut self, node: usize) -> &mut RecentCursors {
        let process = (node, self.nodes[node].life);
        self.clients.iterations.recent.entry(process).or_default()
    }

    /// Passes a reply to its page, if the request belongs to an iteration.
    pub(super) fn on_iteration_reply(&mut self, id: RequestId, reply: &ClientReply) {
        let state = &mut self.clients.iterations;
        let Some(client) = state.clients.remove(&id) else {
            return;
        };
        state.replies.insert(id, reply.clone());
        // The page is not there if a shard replies during the submission.
        if let Some(paging) = state.waiting.remove(&client) {
            self.run_page(paging, false);
        }
    }

    /// Runs steps until the page is complete or must wait.
    fn run_page(&mut self, mut paging: Paging, mut needs_step: bool) {
        let result = loop {
            if needs_step {
                self.submit_page_step(&mut paging);
            }
            needs_step = true;
            let result = if let Some((id, op)) = paging.requests.pop_front() {
                let state = &mut self.clients.iterations;
                let Some(reply) = state.replies.remove(&id) else {
                    paging.requests.push_front((id, op));
                    state.waiting.insert(paging.client, paging);
                    return;
                };
                self.record_step(&mut paging.iteration.checker, &op, &reply);
                self.on_page_reply(&mut paging, reply)
            } else {
                self.on_listing_step(&mut paging, Ok(None))
            };
            if let Some(result) = result {
                break result;
            }
        };
        self.finish_page(paging, result);
    }

    /// Submits the next requests. None is in flight afterwards only at the end of the bucket.
    fn submit_page_step(&mut self, paging: &mut Paging) {
        let (now, deadline) = (self.clock(paging.node), Mono(self.now + STEP_TIMEOUT));
        if let (Pager::Walk(walk, _), None) = (&paging.pager, &paging.scan) {
            match walk.step() {
                None => paging.listing = None,
                Some(WalkStep::Scan(mut op)) => {
                    // The checkers of registers and siblings need the values.
                    op.values = self.has_registers() || self.has_siblings();
                    paging.scan = Some(PageScan::new(op, EtagKind::Version, now, deadline));
                }
                Some(WalkStep::StartListing { after, limit }) => {
                    paging.listing = Some(start_listing(&paging.view, Some(after), limit));
                }
                Some(WalkStep::ContinueListing) => {}
            }
        }
        if let Some(scan) = &paging.scan {
            let (op, deadline) = scan.request(now.mono);
            let request = self.submit_for_page(paging, ClientOp::Scan(Box::new(op)), deadline);
            return paging.requests.push_back(request);
        }
        match paging.listing.as_mut().and_then(TokenListing::step) {
            Some(ListStep::Remainder(op)) => {
                let request = self.submit_for_page(paging, op, deadline);
                paging.requests.push_front(request);
            }
            Some(ListStep::Partitions(ops)) => {
                for op in ops {
                    let request = self.submit_for_page(paging, op, deadline);
                    paging.requests.push_back(request);
                }
            }
            None => {}
        }
    }

    fn submit_for_page(
        &mut self,
        paging: &Paging,
        op: ClientOp,
        deadline: Mono,
    ) -> (RequestId, ClientOp) {
        let id = RequestId(self.clients.next);
        if !self.nodes[paging.node].is_open() {
            self.clients.next += 1;
            let refusal = ClientReply::Failed(ClientError::NotReady);
            self.clients.iterations.replies.insert(id, refusal);
            return (id, op);
        }
        let (submitted, what) = match op.clone() {
            ClientOp::Scan(scan) => (op.clone(), OpKind::Scan(self.begin_scan(*scan))),
            ClientOp::List {
                partition,
                after,
                prefix,
                limit,
                r,
            } if self.has_registers() || self.has_siblings() => {
                let live = MultiStepOp::ListLive {
                    partition,
                    after,
                    prefix,
                    limit,
                    r,
                };
                (live.clone().into(), OpKind::MultiStep(Box::new(live)))
            }
            ClientOp::List {
                partition, limit, ..
            } => {
                let listing = Listing {
                    partition: partition.0,
                    limit,
                    listed: BTreeMap::new(),
                };
                (op.clone(), OpKind::List(listing))
            }
            other => panic!("no checker for the step {other:?}"),
        };
        self.clients.iterations.clients.insert(id, paging.client);
        self.submit(None, paging.node, submitted, what, deadline.0);
        (id, op)
    }

    /// Tells the checker which keys a step covered, and which of them it found.
    fn record_step(&self, checker: &mut scans::Iteration, op: &ClientOp, reply: &ClientReply) {
        let (covered, live): (Vec<u64>, Vec<u64>) = match (op, reply) {
            (ClientOp::Scan(scan), ClientReply::Scanned { items, next }) => (
                self.keys_up_to(&scan.range, next.as_ref()),
                items.iter().map(|it| number_of_bytes(it.key())).collect(),
            ),
            (
                ClientOp::List {
                    partition, after, ..
                },
                ClientReply::Listed { keys, next },
            ) => {
                let is_covered = |key: &u64| {
                    self.partition_of(*key) == partition.0
                        && self.is_after(*key, after.as_ref())
                        && (next.is_none() || !self.is_after(*key, next.as_ref()))
                };
                (
                    (0..self.plan.keys).filter(is_covered).collect(),
                    keys.iter().map(|it| number_of_bytes(&it.key)).collect(),
                )
            }
            _ => return,
        };
        checker.on_step(&covered, &live);
    }

    /// Returns whether a key follows a position in token order. `None` is the start.
    pub(super) fn is_after(&self, key: u64, position: Option<&Cursor>) -> bool {
        position.is_none_or(|at| {
            let key = self.record_key(key);
            (key.token, &key.key) > (at.token, &at.key.0)
        })
    }

    fn on_page_reply(&mut self, paging: &mut Paging, reply: ClientReply) -> Option<PageResult> {
        if let (Some(scan), Pager::Walk(walk, _)) = (&mut paging.scan, &mut paging.pager) {
            let result = scan.on_reply(reply, Mono(self.now))?;
            paging.scan = None;
            let keys = match result {
                Ok(page) => walk.on_page(&page),
                Err(error) if walk.recovers_from(error) => Vec::new(),
                Err(error) => return Some(Err(error)),
            };
            return self.on_walk_step(paging, Some(keys));
        }
        let listed = match (reply, &mut paging.listing) {
            (ClientReply::Listed { keys, next }, Some(listing)) => {
                listing.on_listed(&keys, next);
                Ok(Some(keys))
            }
            (ClientReply::Failed(error), _) => Err(error),
            (other, _) => panic!("a listing was answered with {other:?}"),
        };
        self.on_listing_step(paging, listed)
    }

    fn on_listing_step(&mut self, paging: &mut Paging, listed: Listed) -> Option<PageResult> {
        let keys = match (&mut paging.pager, &paging.listing, listed) {
            (Pager::Listing(page), Some(listing), listed) => {
                return Some(page.on_step(listing, listed)?.map(|(keys, next)| {
                    let keys = keys.into_iter().map(|it| it.key).collect();
                    (keys, next.map(|at| Resume::Listing(Some(at))))
                }));
            }
            (_, _, Err(error)) => return Some(Err(error)),
            (Pager::Walk(walk, _), Some(listing), Ok(listed)) => walk.on_listed(listing, listed),
            (_, None, Ok(_)) => None,
        };
        self.on_walk_step(paging, keys)
    }

    fn on_walk_step(
        &mut self,
        paging: &mut Paging,
        keys: Option<Vec<Bytes>>,
    ) -> Option<PageResult> {
        let Pager::Walk(walk, page) = &mut paging.pager else {
            unreachable!("a listing has no steps of a walk");
        };
        let now = Mono(self.now);
        let recent = self.recent_cursors(paging.node);
        let remember = |bucket, next, key: &[u8]| recent.insert(bucket, next, key);
        let (keys, next) = page.on_step(walk, keys, remember, now)?;
        Some(Ok((keys, (next != 0).then_some(Resume::Walk(next)))))
    }

    fn finish_page(&mut self, paging: Paging, result: PageResult) {
        let (client, mut iteration) = (paging.client, paging.iteration);
        for (id, _) in paging.requests {
            self.clients.iterations.clients.remove(&id);
            self.clients.iterations.replies.remove(&id);
        }
        let after = self.rng.below(2 * self.plan.think + 1);
        self.schedule(after, Ev::Client { client });
        if let Ok((keys, next)) = result {
            let is_walk = matches!(iteration.cursor, Resume::Walk(_));
            let keys: Vec<u64> = keys.iter().map(|key| number_of_bytes(key)).collect();
            self.check(iteration.checker.on_page(&keys, is_walk));
            let Some(next) = next else {
                self.count(match iteration.cursor {
                    Resume::Listing(None) | Resume::Walk(0) => "rare: iteration in one page",
                    Resume::Listing(_) => "rare: listing in several pages",
                    Resume::Walk(_) => "rare: walk in several pages",
                });
                return self.check(iteration.checker.on_end(self.plan.keys));
            };
            iteration.cursor = next;
        } else if self.rng.chance(500) {
            return;
        }
        iteration.pages += 1;
        if iteration.pages < PAGES_MAX {
            self.clients.iterations.idle.insert(client, iteration);
        }
    }
}

fn start_listing(view: &Arc<View>, after: Option<Cursor>, limit: usize) -> TokenListing {
    let query = ListQuery {
        prefix: Bytes::new(),
        r: None,
        after,
        limit,
        is_scoped: false,
    };
    TokenListing::new(Arc::clone(view), BUCKET, query)
}
