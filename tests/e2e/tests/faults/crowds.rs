//! A node's memory stays bounded under many watchers and stalled downloads.

mod heavy {
    use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
    use torc_e2e::http::{Connection, Request};

    const MB: usize = 1_000_000;

    fn start(size: usize, limits: &str) -> Cluster {
        let config = format!("partition_bits = 4\ndeadline = \"30s\"\n{limits}");
        Cluster::start(
            size,
            Options {
                config: Some(config),
                ..Options::default()
            },
        )
    }

    fn send(node: &Node, request: &Request) -> Connection {
        let mut connection = Connection::open(node.http, READY_MAX).expect("connects");
        connection.send(&request.encode()).expect("sends");
        connection
    }

    #[track_caller]
    #[allow(clippy::print_stdout, reason = "reports the measurement")]
    fn assert_peak_below(cluster: &Cluster, mebibytes: u64) {
        for node in &cluster.nodes {
            let peak = node.usage().peak >> 20;
            println!("{}: peak of {peak} MiB", node.name);
            assert!(peak < mebibytes);
        }
    }

    #[test]
    fn nine_hundred_watchers_of_a_large_value_are_all_notified() {
        let cluster = start(3, "[limits]\nbody_timeout = \"2m\"\n");
        let node = &cluster.nodes[0];
        let stored = node.put("/kv/default/k?w=all", vec![1; MB]);
        let watch = |wait| {
            Request::get(&format!("/kv/default/k?wait={wait}"))
                .header("if-none-match", stored.header("etag").unwrap())
        };
        let watchers: Vec<_> = (0..900).map(|_| send(node, &watch("2m"))).collect();
        // Long enough for a renewal of the registration.
        assert_eq!(
            send(node, &watch("4s"))
                .receive(false, READY_MAX)
                .unwrap()
                .status,
            304
        );

        let changed = vec![2; MB];
        cluster.nodes[1].put("/kv/default/k", changed.clone());
        for mut watcher in watchers {
            let response = watcher.receive(false, READY_MAX).unwrap();
            assert!(
                response.status == 200 && response.body == changed,
                "{}",
                response.status
            );
        }
        assert_peak_below(&cluster, 512);
    }

    #[test]
    fn stalled_downloads_stay_within_the_budget_and_are_reported() {
        // Larger than a socket's buffers, so that the node has to keep them.
        const VALUE: usize = 6 * MB;
        const KEYS: usize = 12;
        let cluster = start(
            1,
            "memory = \"512MiB\"\n[limits]\nbodies = \"48MiB\"\nvalue_bytes = \"6MiB\"\nbody_timeout = \"2m\"\n",
        );
        let node = &cluster.nodes[0];
        let target = |number: usize| format!("/kv/default/{}", number % KEYS);
        for number in 0..KEYS {
            let mut upload = send(node, &Request::put(&target(number), vec![7; VALUE]));
            assert_eq!(upload.receive_status(READY_MAX).unwrap(), 204);
        }
        let mut downloads: Vec<_> = (0..120)
            .map(|number| send(node, &Request::get(&target(number))))
            .collect();
        let mut statuses: Vec<u16> = downloads
            .iter_mut()
            .map(|download| download.receive_status(READY_MAX).unwrap())
            .collect();
        statuses.sort_unstable();
        statuses.dedup();
        assert_eq!(statuses, [200, 503]);
        torc_e2e::wait::slowly_until("the finding", READY_MAX, || {
            // It is shown only for a while after a refusal.
            for number in 0..KEYS {
                let mut download = send(node, &Request::get(&target(number)));
                if download.receive_status(READY_MAX).unwrap() == 503 {
                    break;
                }
            }
            let (_, status) = node.operate("status");
            let is_shown = status.contains("`limits.bodies`");
            is_shown.then_some(()).ok_or(status)
        });
        node.put("/kv/default/small", "v");
        assert_peak_below(&cluster, 384);

        drop(downloads);
        for number in 0..KEYS {
            torc_e2e::wait::until("a download to be admitted", READY_MAX, || {
                let response = node.ask(&Request::get(&target(number)))?;
                (response.body.len() == VALUE)
                    .then_some(())
                    .ok_or_else(|| response.text())
            });
        }
    }
}
