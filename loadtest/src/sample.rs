//! The latency and success of single reads and writes, for several settings under the same conditions.
//!
//! At full load, latency is mostly queueing, and noise between two measurements can exceed the cost of a quorum. Here a
//! few clients send rounds: one read and one write for each setting, in random order. So every setting gets the same
//! keys, coordinators and noise. Reads go to the workload's records and writes to other keys, so no read has to repair.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde::Serialize;

use crate::drive::Progress;
use crate::error::Error;
use crate::record::histogram;
use crate::spread::Spread;
use crate::target::{Connection, Connector, StoreRequest, Target};
use crate::workload::{Generator, KEY_PREFIX, Records, Workload};

/// The number of keys that are written: enough to cover the ring.
const WRITTEN_KEYS: u32 = 1_000;

/// The parameters of a sampling.
#[derive(Clone, Copy, Debug)]
pub struct SamplePlan {
    /// Concurrent clients, spread over the addresses. Each has one request in flight.
    pub clients: usize,
    /// The number of turns. One more comes first, as a warm-up.
    pub turns: u32,
    /// The time after which a turn starts no further round. It always has one.
    pub turn: Duration,
    /// The seed of all random choices.
    pub seed: u64,
}

/// The reads or the writes of one setting.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Requests {
    /// Requests, including failed ones.
    pub operations: u64,
    /// Requests that failed.
    pub errors: u64,
    /// Each turn's median latency in microseconds; `None` if some turn had no success.
    pub p50_us: Option<Spread>,
}

/// The result of one setting.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Sampled {
    /// Its reads.
    pub reads: Requests,
    /// Its writes.
    pub writes: Requests,
    /// Each turn's median write plus its median read, in microseconds.
    pub write_and_read_us: Option<Spread>,
}

/// The reads or the writes of one setting in one turn.
#[derive(Clone)]
struct Tally {
    nanos: Histogram<u32>,
    errors: u64,
}

/// The reads and the writes of each setting.
type Turn = Vec<[Tally; 2]>;
const READS: usize = 0;
const WRITES: usize = 1;

struct Client<'a> {
    /// One for each setting.
    connections: Vec<Connection>,
    rng: SmallRng,
    workload: &'a Workload,
    values: &'a RefCell<Generator>,
}

/// Samples the targets, which differ only in their settings. Blocks until all turns have ended.
///
/// # Errors
/// When it cannot run; failed requests are counted instead.
pub fn measure(
    plan: &SamplePlan,
    targets: &[Target],
    workload: &Arc<Workload>,
    progress: &Progress,
) -> Result<Vec<Sampled>, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::Worker)?;
    let connectors = targets
        .iter()
        .map(Connector::new)
        .collect::<Result<Vec<_>, _>>()?;
    let records = Arc::new(Records::new(workload.records));
    let values = RefCell::new(Generator::new(Arc::clone(workload), records, plan.seed));
    let mut clients: Vec<Client<'_>> = (0..plan.clients)
        .map(|number| Client {
            connections: connectors.iter().map(|it| it.connection(number)).collect(),
            rng: SmallRng::seed_from_u64(plan.seed.wrapping_add(number as u64)),
            workload,
            values: &values,
        })
        .collect();
    let mut run_turn = || {
        let empty = Tally {
            nanos: histogram(2),
            errors: 0,
        };
        let turn = RefCell::new(vec![[empty.clone(), empty]; targets.len()]);
        let end = Instant::now() + plan.turn;
        runtime.block_on(join_all(
            clients.iter_mut().map(|it| it.run(end, &turn, progress)),
        ));
        turn.into_inner()
    };
    run_turn();
    let turns: Vec<Turn> = (0..plan.turns).map(|_| run_turn()).collect();
    Ok((0..targets.len())
        .map(|setting| summarize(&turns, setting))
        .collect())
}

impl Client<'_> {
    async fn run(&mut self, end: Instant, turn: &RefCell<Turn>, progress: &Progress) {
        let settings = 0..self.connections.len();
        let mut round: Vec<_> = settings
            .flat_map(|it| [(it, READS), (it, WRITES)])
            .collect();
        loop {
            round.shuffle(&mut self.rng);
            let (workload, rng) = (self.workload, &mut self.rng);
            let (read, written) = if workload.plain_keys {
                // The token may allow only the records, so half of them take the writes.
                let half = workload.records / 2;
                let written = workload.key(rng.random_range(half..workload.records));
                (rng.random_range(0..half.max(1)), written)
            } else {
                let written = format!("{KEY_PREFIX}sample{}", rng.random_range(0..WRITTEN_KEYS));
                (rng.random_range(0..workload.records), written)
            };
            let read = workload.key(read);
            let value = self.values.borrow_mut().value();
            let requests = [
                StoreRequest::Get { key: &read },
                StoreRequest::Put {
                    key: &written,
                    value: &value,
                },
            ];
            for &(setting, kind) in &round {
                if progress.is_stopped() {
                    return;
                }
                let sent = Instant::now();
                let result = self.connections[setting].perform(requests[kind]).await;
                let tally = &mut turn.borrow_mut()[setting][kind];
                match result {
                    Ok(_) => tally
                        .nanos
                        .saturating_record(sent.elapsed().as_nanos() as u64),
                    Err(_) => tally.errors += 1,
                }
                progress.step();
            }
            if Instant::now() >= end {
                return;
            }
        }
    }
}

fn summarize(turns: &[Turn], setting: usize) -> Sampled {
    let median = |tally: &Tally| {
        (!tally.nanos.is_empty()).then(|| (tally.nanos.value_at_quantile(0.5) / 1_000) as f64)
    };
    let tallies = || turns.iter().map(|turn| &turn[setting]);
    let [reads, writes] = [READS, WRITES].map(|kind| {
        let medians: Option<Vec<f64>> = tallies().map(|it| median(&it[kind])).collect();
        Requests {
            operations: tallies()
                .map(|it| it[kind].nanos.len() + it[kind].errors)
                .sum(),
            errors: tallies().map(|it| it[kind].errors).sum(),
            p50_us: medians.and_then(Spread::of),
        }
    });
    let sums: Option<Vec<f64>> = tallies()
        .map(|it| Some(median(&it[READS])? + median(&it[WRITES])?))
        .collect();
    Sampled {
        reads,
        writes,
        write_and_read_us: sums.and_then(Spread::of),
    }
}
