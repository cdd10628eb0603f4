//! Accuracy of the load generator: its measurements of a server with known timing must match what the server did.
//!
//! A busy machine delays both sides, so a measurement may be repeated. A faulty load generator fails every time.

use crate::common;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use parking_lot::Mutex;
use torc_loadtest::drive::{Plan, Progress, load, run};
use torc_loadtest::pace::{Arrivals, Pace};
use torc_loadtest::report::RunResult;
use torc_loadtest::target::{Asking, Target};
use torc_loadtest::workload::Workload;

const TRIES: usize = 6;

/// The scripted behaviour of a server, and its own measurements.
#[derive(Debug)]
struct Behaviour {
    started: Instant,
    delay: fn(u64) -> Duration,
    /// The start and length of a period in which the whole server stalls.
    stall: Option<(Duration, Duration)>,
    /// The start and length of a period in which it refuses requests at once.
    refuses: Option<(Duration, Duration)>,
    requests: AtomicU64,
    /// The latencies as the server measured them.
    latencies: Mutex<Vec<Duration>>,
    /// The CPU time of the server's thread in microseconds, and the number of requests that it covers. It is sampled
    /// only occasionally, because each sample costs a system call.
    cpu_sample: Mutex<(i64, u64)>,
}

/// The number of requests between two samples of the server's CPU time.
const CPU_SAMPLE_EVERY: u64 = 64;

impl Behaviour {
    fn of(delay: fn(u64) -> Duration, stall: Option<(Duration, Duration)>) -> Arc<Self> {
        Arc::new(Self::new(delay, stall, None))
    }

    fn new(
        delay: fn(u64) -> Duration,
        stall: Option<(Duration, Duration)>,
        refuses: Option<(Duration, Duration)>,
    ) -> Self {
        Self {
            started: Instant::now(),
            delay,
            stall,
            refuses,
            requests: AtomicU64::new(0),
            latencies: Mutex::default(),
            cpu_sample: Mutex::default(),
        }
    }

    /// Returns the server's CPU time per request, in microseconds.
    fn cpu_us_per_request(&self) -> f64 {
        let (micros, requests) = *self.cpu_sample.lock();
        micros as f64 / requests as f64
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let begin = Instant::now();
        let is_read = request.method() == hyper::Method::GET;
        // Ignore a truncated request body.
        let _ = request.into_body().collect().await;
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if number > 0 && number.is_multiple_of(CPU_SAMPLE_EVERY) {
            let usage = getrusage(UsageWho::RUSAGE_THREAD).expect("getrusage succeeds");
            let cpu = usage.user_time() + usage.system_time();
            *self.cpu_sample.lock() = (cpu.num_microseconds(), number);
        }
        let since = self.started.elapsed();
        if let Some((from, length)) = self.refuses
            && (from..from + length).contains(&since)
        {
            let mut response = Response::new(Full::default());
            *response.status_mut() = hyper::StatusCode::SERVICE_UNAVAILABLE;
            return response;
        }
        let mut delay = (self.delay)(number);
        if let Some((from, length)) = self.stall
            && (from..from + length).contains(&since)
        {
            delay += (from + length).saturating_sub(since);
        }
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.latencies.lock().push(begin.elapsed());
        let body = if is_read {
            Bytes::from_static(&[b'x'; 1024])
        } else {
            Bytes::new()
        };
        let mut response = Response::new(Full::new(body));
        if !is_read {
            *response.status_mut() = hyper::StatusCode::NO_CONTENT;
        }
        response
    }
}

fn serve(behaviour: Arc<Behaviour>) -> SocketAddr {
    common::serve(common::listen(), move |request| {
        let behaviour = Arc::clone(&behaviour);
        async move { behaviour.respond(request).await }
    })
}

fn target(address: SocketAddr) -> Target {
    let spec = format!("torc={address}").parse().expect("a target");
    Target::new(&spec, Asking::default(), false).expect("on this machine")
}

fn plan(connections: usize, pace: Pace, duration: Duration) -> Plan {
    Plan {
        connections,
        workers: 1,
        pace,
        warm_up: Duration::ZERO,
        duration,
        operations: 1_000_000,
        seed: 1,
    }
}

fn reads() -> Arc<Workload> {
    let workload = Workload::ycsb("c", 100, "1KiB".parse().expect("a size"));
    Arc::new(workload.expect("a workload"))
}

fn measure(address: SocketAddr, plan: &Plan) -> RunResult {
    let (target, workload) = (target(address), reads());
    let measured = run(plan, &target, &workload, &Progress::default()).expect("measured");
    RunResult::of((&target, &workload, plan), None, &measured)
}

fn open(per_second: f64) -> Pace {
    Pace::Open {
        per_second,
        arrivals: Arrivals::Constant,
    }
}

/// Returns a quantile of `latencies`, in microseconds.
fn quantile(latencies: &[Duration], fraction: f64) -> f64 {
    let mut sorted = latencies.to_vec();
    sorted.sort_unstable();
    let at = ((sorted.len() as f64 * fraction).ceil() as usize).clamp(1, sorted.len());
    sorted[at - 1].as_secs_f64() * 1e6
}

/// Of 100 requests 80 take 40 ms, 14 take 120 ms, and 6 take 300 ms.
fn mixed(number: u64) -> Duration {
    Duration::from_millis(match number * 37 % 100 {
        0..80 => 40,
        80..94 => 120,
        _ => 300,
    })
}

#[test]
fn percentiles_of_known_delays_are_right_within_five_percent() {
    for (name, pace) in [("closed", Pace::Closed), ("open", open(300.0))] {
        let mut seen = Vec::new();
        let is_accurate = (0..TRIES).any(|_| {
            let behaviour = Behaviour::of(mixed, None);
            let address = serve(Arc::clone(&behaviour));
            let result = measure(address, &plan(64, pace, Duration::from_secs(2)));
            assert_eq!(
                (result.totals.errors, result.totals.missing),
                (0, 0),
                "{result:?}"
            );
            let latencies = behaviour.latencies.lock().clone();
            assert_eq!(
                result.totals.operations,
                latencies.len() as u64,
                "each request counts once"
            );
            let latency = result.totals.latency_us;
            let pairs = [(latency.p50, 0.5), (latency.p90, 0.9), (latency.p99, 0.99)];
            let pairs =
                pairs.map(|(measured, fraction)| (measured, quantile(&latencies, fraction)));
            seen.push(pairs);
            pairs
                .iter()
                .all(|(measured, real)| (measured / real - 1.0).abs() <= 0.05)
        });
        assert!(is_accurate, "{name}: (measured, real) in us: {seen:?}");
    }
}

#[test]
fn an_open_loop_shows_the_queue_that_a_closed_loop_hides() {
    let stall = Some((Duration::from_millis(500), Duration::from_millis(600)));
    let p90 = |pace| {
        let address = serve(Behaviour::of(|_| Duration::from_millis(1), stall));
        let result = measure(address, &plan(4, pace, Duration::from_secs(2)));
        assert_eq!(result.totals.errors, 0, "{result:?}");
        assert!(
            result.totals.latency_us.max >= 300_000.0,
            "the run hit the stall: {result:?}"
        );
        result.totals.latency_us.p90 / 1_000.0
    };
    let mut seen = Vec::new();
    let shown = (0..TRIES).any(|_| {
        let (closed, open) = (p90(Pace::Closed), p90(open(400.0)));
        seen.push((closed, open));
        // During the stall, three in ten of the due operations wait, for up to half a second.
        closed < 50.0 && open > 100.0
    });
    assert!(shown, "p90 in ms (closed, open): {seen:?}");
}

#[test]
fn availability_does_not_depend_on_how_fast_refusals_come() {
    let delay = |_| Duration::from_millis(5);
    let usual = measure(
        serve(Behaviour::of(delay, None)),
        &plan(8, Pace::Closed, Duration::from_secs(1)),
    );
    let steady = Pace::Closed.steady(usual.totals.throughput);
    let mut seen = Vec::new();
    let is_accurate = (0..TRIES).any(|_| {
        let refuses = Some((Duration::from_secs(1), Duration::from_secs(1)));
        let address = serve(Arc::new(Behaviour::new(delay, None, refuses)));
        let result = measure(address, &plan(8, steady, Duration::from_secs(4)));
        seen.push(result.availability.answered);
        (result.availability.answered - 0.75).abs() < 0.05
    });
    assert!(is_accurate, "three seconds of four are 0.75: {seen:?}");
    assert_eq!(
        open(7.0).steady(1_000.0),
        open(7.0),
        "an explicit rate is kept"
    );
}

#[test]
fn overloaded_open_loop_ends_and_counts_unsent_operations() {
    let address = serve(Behaviour::of(|_| Duration::from_millis(40), None));
    let asking = Asking {
        deadline: Duration::from_millis(200),
        ..Asking::default()
    };
    let spec = format!("torc={address}").parse().expect("a target");
    let target = Target::new(&spec, asking, false).expect("on this machine");
    let (plan, workload) = (plan(2, open(1_000.0), Duration::from_millis(300)), reads());
    let measured = run(&plan, &target, &workload, &Progress::default()).expect("measured");
    let result = RunResult::of((&target, &workload, &plan), None, &measured);
    let (totals, seen) = (&result.totals, &result.availability);
    // Two connections complete 50 operations per second, and 300 are due within the run.
    assert!(totals.errors > 200, "{totals:?}");
    assert!(
        seen.answered < 0.4 && seen.first_trouble_seconds.is_some(),
        "{seen:?}"
    );
}

#[test]
fn late_last_response_does_not_extend_the_run() {
    let stall = Some((Duration::from_millis(300), Duration::from_secs(2)));
    let address = serve(Behaviour::of(|_| Duration::from_millis(1), stall));
    let result = measure(address, &plan(2, Pace::Closed, Duration::from_secs(1)));
    let (totals, seen) = (&result.totals, &result.availability);
    assert!((totals.seconds - 1.0).abs() < 1e-9, "{totals:?}");
    // Both connections are still waiting at the end.
    let in_time = totals.operations as f64 - 2.0;
    assert!((totals.throughput - in_time).abs() < 1e-6, "{totals:?}");
    let silence = seen.longest_silence_seconds;
    assert!(silence > 0.0 && silence <= 1.0 + 1e-9, "{seen:?}");
    assert_eq!(result.series.len(), 1, "{:?}", result.series);
}

#[test]
fn a_run_that_is_stopped_in_its_warm_up_does_not_wait_for_it() {
    let address = serve(Behaviour::of(|_| Duration::ZERO, None));
    let (target, workload) = (target(address), reads());
    let mut plan = plan(2, Pace::Closed, Duration::from_secs(1));
    plan.warm_up = Duration::from_secs(60);
    let (started, progress) = (Instant::now(), Progress::default());
    let measured = thread::scope(|scope| {
        let load = scope.spawn(|| run(&plan, &target, &workload, &progress));
        while progress.done() == 0 && !load.is_finished() {
            thread::yield_now();
        }
        progress.stop();
        load.join().expect("no panic").expect("measured")
    });
    assert!(
        started.elapsed() < plan.warm_up / 2,
        "{:?}",
        started.elapsed()
    );
    assert!(RunResult::of((&target, &workload, &plan), None, &measured).stopped);
}

#[test]
fn generator_is_cheap_enough_for_three_times_torcs_throughput() {
    // A quorum read costs torc's nodes eight times what a request costs a bare server, and the load generator about one
    // more (docs/performance.md). At three times the reads on the same CPUs, a third of that is left for the load
    // generator. Both sides are measured in the same run, so the machine's speed does not matter.
    let ratio_max = 3.0;
    let mut seen = Vec::new();
    let cheap = (0..TRIES).any(|_| {
        let behaviour = Behaviour::of(|_| Duration::ZERO, None);
        let address = serve(Arc::clone(&behaviour));
        let result = measure(address, &plan(32, Pace::Closed, Duration::from_secs(1)));
        let cpu_us = (
            result.instrument.cpu_us_per_operation,
            behaviour.cpu_us_per_request(),
        );
        seen.push(cpu_us);
        cpu_us.0 > 0.0 && cpu_us.0 < ratio_max * cpu_us.1
    });
    assert!(
        cheap,
        "CPU us for an operation (instrument, server): {seen:?}"
    );
}

#[test]
fn a_run_ends_at_its_count_and_the_load_phase_writes_every_record_once() {
    let behaviour = Behaviour::of(|_| Duration::ZERO, None);
    let address = serve(Arc::clone(&behaviour));
    let (target, workload) = (target(address), reads());
    let mut plan = plan(8, Pace::Closed, Duration::from_secs(60));
    plan.operations = 250;
    let progress = Progress::default();
    let loaded = load(&plan, &target, &workload, &progress).expect("loaded");
    assert_eq!(
        (progress.done(), behaviour.requests.load(Ordering::Relaxed)),
        (100, 100)
    );
    let measured = run(&plan, &target, &workload, &Progress::default()).expect("measured");
    let result = RunResult::of((&target, &workload, &plan), Some(&loaded), &measured);
    assert_eq!(result.totals.operations, 250);
    assert_eq!(behaviour.requests.load(Ordering::Relaxed), 350);
    let json = serde_json::to_value(&result).expect("JSON");
    for path in [
        "/operations",
        "/errors",
        "/seconds",
        "/throughput",
        "/latency_us/p50",
        "/latency_us/p90",
        "/latency_us/p99",
        "/latency_us/p999",
        "/latency_us/max",
        "/phases/load/kinds/insert/latency_us/p50",
        "/phases/run/kinds/get/throughput",
        "/availability/answered",
        "/series/0/p99",
        "/instrument/cpu_us_per_operation",
    ] {
        assert!(
            json.pointer(path).is_some_and(serde_json::Value::is_number),
            "{path} in {json}"
        );
    }
}

#[test]
fn unreachable_server_is_counted_as_errors() {
    // A port that was free a moment ago.
    let address = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.local_addr().expect("an address")
    };
    let result = measure(address, &plan(2, Pace::Closed, Duration::from_millis(300)));
    assert!(result.totals.throughput <= 0.0);
    assert!(
        result.totals.errors > 0 && result.totals.errors < 1_000,
        "{:?}",
        result.totals
    );
    assert_eq!(
        result.totals.reasons.keys().collect::<Vec<_>>(),
        ["connection refused"]
    );
}

#[test]
fn failed_writes_are_counted_by_their_outcome() {
    for (mix, body, expected) in [
        ("put=1", r#"{"outcome":"not-written"}"#, (20, 0)),
        ("put=1", r#"{"outcome":"unknown"}"#, (0, 20)),
        ("put=1", "a proxy's error page", (0, 20)),
        ("get=1", "{}", (0, 0)),
    ] {
        let address = common::serve(common::listen(), move |request| async move {
            request.into_body().collect().await.expect("a body");
            let response = Response::builder().status(503);
            response.body(Full::new(body.into())).expect("a response")
        });
        let workload = Arc::new(Workload {
            mix: mix.parse().expect("a mix"),
            ..(*reads()).clone()
        });
        let mut plan = plan(1, Pace::Closed, Duration::from_secs(60));
        plan.operations = 20;
        let target = target(address);
        let measured = run(&plan, &target, &workload, &Progress::default()).expect("measured");
        let totals = RunResult::of((&target, &workload, &plan), None, &measured).totals;
        assert_eq!(
            (totals.refused, totals.unknown_outcomes),
            expected,
            "{body}"
        );
        assert_eq!(totals.reasons, [("status 503".to_owned(), 20)].into());
    }
}
