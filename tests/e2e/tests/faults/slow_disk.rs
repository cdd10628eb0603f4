//! Writes beyond the disks' throughput are refused before replication.

mod exclusive {
    use std::thread;
    use std::time::{Duration, Instant};

    use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
    use torc_e2e::http::{Client, Request};
    use torc_e2e::shim;

    const DISK_BYTES_PER_SECOND: usize = 2 << 20;
    const VALUE_BYTES: usize = 256 << 10;
    /// Together they keep 6 s of disk time outstanding, against a deadline of 4 s.
    const WRITERS: usize = 48;

    /// Returns each key, and whether its write was acknowledged.
    fn write_until(node: &Node, writer: usize, end: Instant) -> Vec<(String, bool)> {
        let (mut client, mut outcomes) = (Client::new(node.http, READY_MAX), Vec::new());
        while Instant::now() < end {
            let key = format!("/kv/default/{writer}-{}", outcomes.len());
            let response = client
                .send(&Request::put(&key, vec![7; VALUE_BYTES]))
                .expect("a response");
            if response.status != 204 {
                assert_eq!(response.status, 503, "{}", response.text());
                assert_eq!(
                    response.json()["outcome"],
                    "not-written",
                    "{}",
                    response.text()
                );
                assert!(response.header("retry-after").is_some());
            }
            outcomes.push((key, response.status == 204));
        }
        outcomes
    }

    #[test]
    fn excess_writes_are_refused_before_replication() {
        let mut cluster = Cluster::empty(Options {
            config: Some("partition_bits = 4\ndeadline = \"4s\"\n".to_owned()),
            ..Options::default()
        });
        let peers: Vec<_> = (0..3).map(|_| cluster.add().peer).collect();
        // The first coordinator's own disk is fast, and the second one's is slow.
        for node in &mut cluster.nodes[1..] {
            node.options
                .environment
                .extend(shim::slow_disk(DISK_BYTES_PER_SECOND));
        }
        cluster.form(&peers);
        let (nodes, end) = (&cluster.nodes, Instant::now() + Duration::from_secs(6));
        let outcomes: Vec<_> = thread::scope(|scope| {
            let start =
                |writer: usize| scope.spawn(move || write_until(&nodes[writer % 2], writer, end));
            let writers: Vec<_> = (0..WRITERS).map(start).collect();
            writers
                .into_iter()
                .flat_map(|writer| writer.join().expect("a writer"))
                .collect()
        });
        let written = outcomes.iter().filter(|(_, written)| *written).count();
        eprintln!("{written} of {} writes acknowledged", outcomes.len());
        assert!(written >= 12 && outcomes.len() - written >= WRITERS);
        for node in &nodes[..2] {
            node.wait_metric(
                "torc_shed_total",
                &[("reason", "write_backpressure")],
                |count| count > 0.0,
            );
        }
        nodes[0].put("/kv/default/afterwards?w=all", vec![7; VALUE_BYTES]);
        for (key, written) in outcomes {
            assert_eq!(
                nodes[0].get(&format!("{key}?r=all")).is_some(),
                written,
                "{key}"
            );
        }
    }
}
