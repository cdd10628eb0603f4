//! A rolling restart beside clients that resend as ioredis and go-redis do, and HTTP clients that never resend.

mod heavy {
    use std::io;
    use std::net::SocketAddr;
    use std::sync::atomic::Ordering::SeqCst;
    use std::sync::atomic::{AtomicBool, AtomicUsize};
    use std::thread;

    use torc_e2e::cluster::{Formation, READY_MAX};
    use torc_e2e::http::{Connection, Request};
    use torc_e2e::redis::{Client, Reply};
    use torc_e2e::wait;

    use super::super::Nodes;
    use super::super::stalls::SetOnDrop;

    /// A client that adds to the counter `key`, and knows how much it has added.
    struct Counter<'a> {
        key: String,
        added: AtomicUsize,
        stop: &'a AtomicBool,
    }

    impl Counter<'_> {
        /// Counts a reply. Only a refusal may take the place of a number.
        fn count(&self, reply: &Reply) {
            let text = reply.text();
            if text.starts_with(':') || text.starts_with("[:") {
                self.added.fetch_add(1, SeqCst);
            } else {
                let is_refusal = text.starts_with("-REFUSED") || text.starts_with("-TRYAGAIN");
                assert!(is_refusal, "{}: {text}", self.key);
            }
        }

        /// Like ioredis under steady load: the connection is never idle, and commands without a reply are sent again.
        fn run_ioredis(&self, mut client: Client, unanswered: &mut usize) -> io::Result<()> {
            const IN_FLIGHT: usize = 8;
            let transaction = format!("multi\r\nincr {}\r\nexec\r\n", self.key);
            // Like ioredis, it reads on after a failure to send.
            let _ = client.send(transaction.repeat(*unanswered).as_bytes());
            loop {
                while *unanswered < IN_FLIGHT && !self.stop.load(SeqCst) {
                    let _ = client.send(transaction.as_bytes());
                    *unanswered += 1;
                }
                if *unanswered == 0 {
                    return Ok(());
                }
                client.receive()?;
                // ioredis fails a transaction that has only some of its replies, so that one must not have run.
                *unanswered -= 1;
                client.receive()?;
                self.count(&client.receive()?);
            }
        }

        /// Like go-redis: a pipeline is sent again if the connection closes, or if its first reply is `TRYAGAIN`.
        fn run_go_redis(&self, mut client: Client, commands: usize) -> io::Result<()> {
            // The padding makes the node read the pipeline in several parts.
            let pipeline = vec![format!("incr {:200}", self.key); commands];
            while !self.stop.load(SeqCst) {
                let replies = client.try_pipeline(&pipeline)?;
                if !replies[0].text().starts_with("-TRYAGAIN") {
                    for reply in &replies {
                        self.count(reply);
                    }
                }
            }
            Ok(())
        }

        /// Fails the test if a request on a connection that has served one gets no response.
        fn run_http(&self, address: SocketAddr) -> io::Result<()> {
            let request = Request::new("POST", &format!("/kv/atomic/{}?incr=1", self.key));
            let mut connection = Connection::open(address, READY_MAX).map_err(io::Error::other)?;
            let mut exchange = |request: &Request| {
                connection.send(&request.encode())?;
                connection.receive(false, READY_MAX)
            };
            let mut response = exchange(&Request::get("/health/live")).map_err(io::Error::other)?;
            while !self.stop.load(SeqCst) {
                if response.header("connection") == Some("close") {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                response = exchange(&request).expect("a response");
                if response.status == 200 {
                    self.added.fetch_add(1, SeqCst);
                } else {
                    assert_eq!(response.json()["outcome"], "not-written");
                }
            }
            Ok(())
        }
    }

    #[test]
    fn rolling_restart_counts_every_increment_once() {
        let mut nodes = Nodes::with_buckets(5, "", "atomic");
        let (resp, http) = (nodes.resp.clone(), nodes.cluster.addresses());
        let stop = AtomicBool::new(false);
        let counters = [0, 1, 2, 3, 4, 5].map(|number| Counter {
            key: format!("n{number}"),
            added: 0.into(),
            stop: &stop,
        });
        // Each client moves on to the next node, and so is connected to every node when that stops.
        let work = |number: usize| {
            let (counter, mut unanswered) = (&counters[number], 0);
            for node in (0..resp.len()).cycle() {
                let connect = || Client::try_connect(resp[node]);
                let result = match number {
                    0 | 1 => connect().and_then(|it| counter.run_ioredis(it, &mut unanswered)),
                    2 => connect().and_then(|it| counter.run_go_redis(it, 2)),
                    3 => connect().and_then(|it| counter.run_go_redis(it, 300)),
                    _ => counter.run_http(http[node]),
                };
                if result.is_ok() {
                    return;
                }
                assert!(!stop.load(SeqCst), "{result:?}");
            }
        };
        let await_progress = || {
            for counter in &counters {
                let before = counter.added.load(SeqCst);
                wait::until("further increments", READY_MAX, || {
                    let has_grown = counter.added.load(SeqCst) > before + 10;
                    has_grown.then_some(()).ok_or(&counter.key)
                });
            }
        };
        thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            for number in 0..counters.len() {
                scope.spawn(move || work(number));
            }
            await_progress();
            for node in &mut nodes.cluster.nodes {
                node.stop();
                let log = node.log();
                assert!(!log.contains("timed out stopping"), "{log}");
                node.start(&Formation::Known);
                node.wait_metric("torc_nodes_live", &[], |it| it > 4.5);
                await_progress();
            }
        });
        for counter in &counters {
            let (key, added) = (&counter.key, counter.added.load(SeqCst));
            nodes.client().expect(&format!("GET {key} => {added}"));
        }
    }

    #[test]
    fn client_that_never_pauses_gets_the_reply_of_all_that_ran() {
        let mut nodes = Nodes::with_buckets(1, "", "atomic");
        let mut client = nodes.client();
        let stream = client.drained_stream().expect("no reply");
        let mut sender = Client::over(stream.try_clone().expect("a socket"));
        let commands = "multi\r\nincr n\r\nexec\r\n".repeat(100);
        let replies = thread::scope(|scope| {
            scope.spawn(move || while sender.send(commands.as_bytes()).is_ok() {});
            let reader = scope.spawn(move || std::iter::from_fn(|| client.receive().ok()).count());
            let node = &mut nodes.cluster.nodes[0];
            node.wait_metric("torc_resp_commands_total", &[("command", "exec")], |it| {
                it > 20.0
            });
            node.stop();
            reader.join().expect("no panic")
        });
        let node = &mut nodes.cluster.nodes[0];
        assert!(!node.log().contains("timed out stopping"));
        node.start(&Formation::Known);
        assert_eq!(replies % 3, 0);
        nodes.client().expect(&format!("GET n => {}", replies / 3));
    }
}
