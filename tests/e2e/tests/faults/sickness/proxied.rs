//! Measures the failures and the tail latency of requests through the shipped Nginx, beside each fault.

#![allow(clippy::print_stdout)] // the measurements

mod long {
    use std::thread;
    use std::time::{Duration, Instant};

    use torc_e2e::http::Request;
    use torc_e2e::services::nginx::Proxy;
    use torc_e2e::workload::Random;

    use super::super::table::{Cell, Fault, MEMBERS};

    /// Requests that begin this soon after the fault are not counted.
    const SETTLED_AFTER: Duration = Duration::from_secs(2);
    const INTERVAL: Duration = Duration::from_millis(5);
    /// A minute's worth, because Nginx tries a silent node again only every ten seconds.
    const REQUESTS: u32 = 12_400;

    /// Sends reads and writes at a fixed rate. Returns the latency and the status of those that count.
    fn measure(proxy: &Proxy) -> Vec<(Duration, u16)> {
        let start = Instant::now();
        thread::scope(|scope| {
            let send = |number: u32| {
                let due = start + INTERVAL * number;
                thread::sleep(due.saturating_duration_since(Instant::now()));
                scope.spawn(move || {
                    // At random, because Nginx's timers would always meet the same kind of request otherwise.
                    let request = match Random(number.into()).below(2) {
                        0 => Request::put(&format!("/kv/default/new-{number}"), "v"),
                        _ => Request::get(&format!("/kv/default/{}", number / 2 % 200)),
                    };
                    let status = proxy.ask(&request).status;
                    (due >= start + SETTLED_AFTER).then(|| (due.elapsed(), status))
                })
            };
            let requests: Vec<_> = (0..REQUESTS).map(send).collect();
            requests
                .into_iter()
                .filter_map(|it| it.join().unwrap())
                .collect()
        })
    }

    #[test]
    fn nginx_hides_a_sick_node() {
        if torc_e2e::lacks(&["nginx"]) {
            return;
        }
        for fault in Fault::ALL {
            let mut cell = Cell::start(fault);
            let addresses: Vec<_> = (0..MEMBERS).map(|it| cell.ward.node(it).http).collect();
            let proxy = Proxy::start("nginx.conf", &addresses);
            cell.inject(cell.sound[0]);
            let mut results = measure(&proxy);
            results.sort();
            let failed = results.iter().filter(|it| it.1 >= 300).count();
            let [median, tail] = [500, 999].map(|it| results[results.len() * it / 1_000].0);
            println!(
                "{fault:?}: {failed} of {} failed, p50 {median:.1?}, p99.9 {tail:.1?}, slowest {:.1?}",
                results.len(),
                results[results.len() - 1].0
            );
            assert!(
                results.iter().all(|it| it.1 != 404),
                "{fault:?}: a key is reported absent"
            );
            proxy.stop();
        }
    }
}
