//! The documented limit of 1,000 buckets, with the default number of partitions.

mod exclusive {
    use std::time::Duration;

    use torc_e2e::cluster::{Cluster, Options};
    use torc_e2e::http::Request;
    use torc_e2e::workload::{Load, Mix, seed};

    #[test]
    fn no_write_fails_while_a_thousand_buckets_are_created() {
        let cluster = Cluster::start(3, Options::default());
        let mix = Mix {
            clients: 2,
            pace: Duration::from_millis(20),
            ..Mix::default()
        };
        let load = Load::start(&cluster.addresses(), &mix, seed());
        let send = |request: Request| cluster.nodes[0].ask_admin(&request).expect("a response");
        let create = |number: u32| {
            let request = Request::put(&format!("/buckets/b{number}"), "{}");
            send(request.header("content-type", "application/json"))
        };
        for number in 2..=1_000 {
            let response = create(number);
            assert_eq!(response.status, 201, "b{number}: {}", response.text());
        }
        let refused = create(1_001);
        assert!(
            refused.status < 500 && refused.text().contains("1000"),
            "{}",
            refused.text()
        );
        cluster.nodes[0].put("/kv/b1000/key", "value");
        for number in 2..12 {
            let response = send(Request::delete(&format!("/buckets/b{number}")));
            assert!(response.status < 300, "b{number}: {}", response.text());
        }
        let seen = load.finish();
        assert_eq!(seen.failures_count, 0, "{:#?}", seen.failures);
        assert!(seen.succeeded() > 0);
    }
}
