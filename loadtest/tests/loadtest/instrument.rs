//! Accuracy of the load generator: its measurements of a server with known timing must match what the server did.
//!
//! A busy machine delays both sides, so the bounds on a measurement come from the server's own timestamps.

use crate::common;

use std::net::SocketAddr;
use std::ops::Range;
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

/// A time limit that no passing test reaches.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The scripted behaviour of a server, and its own measurements.
#[derive(Debug)]
struct Behaviour {
    /// The delay of a request by its number; `None` refuses it at once.
    delay: fn(u64) -> Option<Duration>,
    requests: AtomicU64,
    /// When the server began and ended each successful request.
    spans: Mutex<Vec<Range<Instant>>>,
    /// The CPU time of the server's thread in microseconds, and the number of requests that it covers. It is sampled
    /// only occasionally, because each sample costs a system call.
    cpu_sample: Mutex<(i64, u64)>,
}

/// The number of requests between two samples of the server's CPU time.
const CPU_SAMPLE_EVERY: u64 = 64;

impl Behaviour {
    fn of(delay: fn(u64) -> Option<Duration>) -> Arc<Self> {
        Arc::new(Self {
            delay,
            requests: AtomicU64::new(0),
            spans: Mutex::default(),
            cpu_sample: Mutex::default(),
        })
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
        let Some(delay) = (self.delay)(number) else {
            let mut response = Response::new(Full::default());
            *response.status_mut() = hyper::StatusCode::SERVICE_UNAVAILABLE;
            return response;
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.spans.lock().push(begin..Instant::now());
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
    let asking = Asking {
        deadline: TIMEOUT,
        ..Asking::default()
    };
    Target::new(&spec, asking, false).expect("on this machine")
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

/// Returns a plan that ends after a number of operations.
fn counted(connections: usize, pace: Pace, operations: u64) -> Plan {
    Plan {
        operations,
        ..plan(connections, pace, TIMEOUT)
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

/// Of 100 requests 80 take 4 ms, 14 take 12 ms, and 6 take 30 ms.
fn mixed(number: u64) -> Duration {
    Duration::from_millis(match number * 37 % 100 {
        0..80 => 4,
        80..94 => 12,
        _ => 30,
    })
}

/// Asserts that the measured percentiles lie between those of `lower` and `upper`, up to the histogram's precision.
#[track_caller]
fn assert_percentiles(result: &RunResult, lower: &[Duration], upper: &[Duration]) {
    let totals = &result.totals;
    assert_eq!((totals.errors, totals.missing), (0, 0), "{result:?}");
    assert_eq!(
        totals.operations,
        lower.len() as u64,
        "each request counts once"
    );
    let latency = &totals.latency_us;
    for (measured, fraction) in [
        (latency.p50, 0.5),
        (latency.p90, 0.9),
        (latency.p99, 0.99),
        (latency.max, 1.0),
    ] {
        let bounds = quantile(lower, fraction) * 0.99..=quantile(upper, fraction) * 1.01;
        assert!(
            bounds.contains(&measured),
            "quantile {fraction}: {measured} us is not in {bounds:?}"
        );
    }
}

/// Runs 101 operations on one connection, and checks the percentiles against the order of events. An operation ends
/// after the server has finished it, and before the server begins the next one. In a closed loop it begins after the
/// server has finished the previous one, and in an open loop at its due time.
fn measure_in_sequence(delay: fn(u64) -> Option<Duration>, pace: Pace) -> RunResult {
    let behaviour = Behaviour::of(delay);
    let address = serve(Arc::clone(&behaviour));
    let before = Instant::now();
    let result = measure(address, &counted(1, pace, 101));
    let after = Instant::now();
    let spans = behaviour.spans.lock().clone();
    let (mut lower, mut upper) = (Vec::new(), Vec::new());
    let mut previous_end = before;
    for (number, span) in spans.iter().enumerate() {
        let (earliest, latest) = match pace {
            Pace::Closed => (previous_end, span.start),
            Pace::Open { per_second, .. } => {
                let offset = Duration::from_secs_f64(number as f64 / per_second);
                (before + offset, span.start.min(spans[0].start + offset))
            }
        };
        let next_start = spans.get(number + 1).map_or(after, |next| next.start);
        lower.push(span.end - latest);
        upper.push(next_start - earliest);
        previous_end = span.end;
    }
    assert_percentiles(&result, &lower, &upper);
    result
}

#[test]
fn percentiles_agree_with_the_servers_timestamps() {
    for pace in [Pace::Closed, open(100.0)] {
        measure_in_sequence(|number| Some(mixed(number)), pace);
    }
}

#[test]
fn concurrent_requests_count_once_and_include_the_servers_time() {
    for pace in [Pace::Closed, open(600.0)] {
        let behaviour = Behaviour::of(|number| Some(mixed(number)));
        let address = serve(Arc::clone(&behaviour));
        let before = Instant::now();
        let result = measure(address, &counted(64, pace, 301));
        let whole_run = before.elapsed();
        let spans = behaviour.spans.lock().clone();
        let served: Vec<_> = spans.iter().map(|span| span.end - span.start).collect();
        assert_percentiles(&result, &served, &[whole_run]);
        let (measured, real) = (result.totals.latency_us.p50, quantile(&served, 0.5));
        println!("{pace:?}: median {measured} us, of which {real} us in the server");
    }
}

#[test]
fn an_open_loop_shows_the_queue_that_a_closed_loop_hides() {
    let stall = |number: u64| Some(Duration::from_millis(if number == 10 { 600 } else { 1 }));
    let [closed, open] =
        [Pace::Closed, open(400.0)].map(|pace| measure_in_sequence(stall, pace).totals.latency_us);
    // The closed loop's bounds admit the stall for one operation only.
    assert!(closed.max >= 590_000.0, "{closed:?}");
    // In the open loop, nine in ten operations are due in the first 225 ms of the stall.
    assert!(open.p50 > 300_000.0, "{open:?}");
}

#[test]
fn availability_does_not_depend_on_how_fast_refusals_come() {
    // A quarter of the operations that are due in one second are refused at once.
    let delay = |number: u64| (!(50..100).contains(&number)).then_some(Duration::from_millis(5));
    let steady = Pace::Closed.steady(400.0);
    assert_eq!(steady, open(200.0));
    let address = serve(Behaviour::of(delay));
    let result = measure(address, &plan(8, steady, Duration::from_secs(1)));
    assert_eq!(result.totals.errors, 50, "{result:?}");
    let answered = result.availability.answered;
    assert!((answered - 0.75).abs() < 0.01, "{result:?}");
    assert_eq!(
        open(7.0).steady(1_000.0),
        open(7.0),
        "an explicit rate is kept"
    );
}

#[test]
fn overloaded_open_loop_ends_and_counts_unsent_operations() {
    let address = serve(Behaviour::of(|_| Some(Duration::from_millis(40))));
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
    // The sixth of 20 operations takes as long as the whole run, so it and all later ones are late.
    let behaviour = Behaviour::of(|number| Some(Duration::from_secs(u64::from(number == 5))));
    let address = serve(Arc::clone(&behaviour));
    let plan = plan(1, open(20.0), Duration::from_secs(1));
    let earliest_end = Instant::now() + plan.duration;
    let result = measure(address, &plan);
    let (totals, seen) = (&result.totals, &result.availability);
    assert!((totals.seconds - 1.0).abs() < 1e-9, "{totals:?}");
    assert_eq!(totals.operations, 20, "{totals:?}");
    // An operation was in time if the server began the next one before the end.
    let spans = behaviour.spans.lock().clone();
    let in_time = spans[1..].iter().filter(|next| next.start < earliest_end);
    let bounds = in_time.count() as f64 - 1e-6..5.0 + 1e-6;
    assert!(bounds.contains(&totals.throughput), "{totals:?}");
    let silence = seen.longest_silence_seconds;
    assert!(silence > 0.0 && silence <= 1.0 + 1e-9, "{seen:?}");
    assert_eq!(result.series.len(), 1, "{:?}", result.series);
}

#[test]
fn a_run_that_is_stopped_in_its_warm_up_does_not_wait_for_it() {
    let address = serve(Behaviour::of(|_| Some(Duration::ZERO)));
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
fn generator_reports_its_cpu_time() {
    let behaviour = Behaviour::of(|_| Some(Duration::ZERO));
    let address = serve(Arc::clone(&behaviour));
    let result = measure(address, &counted(32, Pace::Closed, 5_000));
    let generator = result.instrument.cpu_us_per_operation;
    assert!(generator > 0.0, "{result:?}");
    // To drive three times torc's throughput on the same CPUs, the generator may cost three times as much as this bare
    // server (loadtest/README.md).
    let server = behaviour.cpu_us_per_request();
    println!(
        "CPU time per operation: {generator:.1} us in the generator, {server:.1} us in the server"
    );
}

#[test]
fn a_run_ends_at_its_count_and_the_load_phase_writes_every_record_once() {
    let behaviour = Behaviour::of(|_| Some(Duration::ZERO));
    let address = serve(Arc::clone(&behaviour));
    let (target, workload) = (target(address), reads());
    let plan = counted(8, Pace::Closed, 250);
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
    // A socket that is bound but does not listen refuses connections, and keeps other tests from taking its port.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = socket.local_addr().expect("an address");
    let started = Instant::now();
    let result = measure(address, &counted(2, Pace::Closed, 20));
    assert!(result.totals.throughput <= 0.0);
    assert_eq!(result.totals.errors, 20, "{:?}", result.totals);
    assert!(
        started.elapsed() >= Duration::from_millis(100),
        "a connection pauses for 10 ms after each failure"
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
        let plan = counted(1, Pace::Closed, 20);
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
