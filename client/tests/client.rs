//! Tests of the client against scripted fake nodes.

mod fake;

use std::time::{Duration, Instant};

use fake::{Action, FakeNode, problem, unused_address};
use torc_client::{
    Admin, BatchOp, Client, ClientConfig, Error, ListOptions, Outcome, Quorum, ReadOptions,
    Routing, Watched, WriteOptions,
};

/// Deadline of requests that must not time out.
const DEADLINE: Duration = Duration::from_secs(60);

/// Creates a round-robin client, which starts at a random node.
fn client(nodes: &[String], change: impl FnOnce(&mut ClientConfig)) -> Client {
    let mut config = ClientConfig::new(nodes.to_vec());
    config.routing = Routing::InTurn;
    config.hedge_after = None;
    config.deadline = DEADLINE;
    config.connect_timeout = DEADLINE;
    change(&mut config);
    Client::new(config).expect("client")
}

async fn put_key(client: &Client) -> Result<torc_client::Written, Error> {
    client
        .put("default", b"k", "v", &WriteOptions::default())
        .await
}

#[tokio::test]
async fn requests_and_responses_cross_the_wire_unchanged() {
    let headers = "etag: \"7\"\r\nx-torc-context: ctx\r\ncontent-type: text/plain\r\nx-torc-superseded: true\r\n";
    let headers_for = headers.to_owned();
    let node = FakeNode::start(move |line| match line.split(' ').next() {
        Some("PUT" | "DELETE") => Action::Respond(204, headers_for.clone(), String::new()),
        _ => Action::Respond(200, headers_for.clone(), "value".into()),
    })
    .await;
    let client = client(&[node.name()], |_| {});
    let options = WriteOptions {
        w: Some(Quorum::All),
        ttl: Some(Duration::from_secs(30)),
        deadline: Some(Duration::from_secs(20)),
        content_type: Some("text/plain".into()),
        context: Some("before".into()),
        ..WriteOptions::default()
    };
    let written = client
        .put("default", b"a/\xff", "v\0", &options)
        .await
        .expect("put");
    assert_eq!(written.etag.as_deref(), Some("\"7\""));
    assert!(written.superseded);
    let read_options = ReadOptions {
        r: Some(Quorum::One),
        deadline: None,
    };
    let read = client
        .get("default", b"a", &read_options)
        .await
        .expect("get");
    assert_eq!(read.context.as_deref(), Some("ctx"));
    let value = read.value.expect("a value");
    assert_eq!(
        (value.bytes.as_ref(), value.meta.content_type.as_deref()),
        (&b"value"[..], Some("text/plain"))
    );
    let head = client
        .head("default", b"a", &ReadOptions::default())
        .await
        .expect("head");
    assert_eq!(head.value.and_then(|meta| meta.length), Some(5));
    client
        .delete("default", b"a", &WriteOptions::default())
        .await
        .expect("delete");

    let requests = node.requests();
    let lines: Vec<&str> = requests.iter().map(|(line, ..)| line.as_str()).collect();
    assert_eq!(
        lines,
        [
            "PUT /kv/default/a%2F%FF?w=all&ttl=30000ms",
            "GET /kv/default/a?r=one",
            "HEAD /kv/default/a",
            "DELETE /kv/default/a"
        ]
    );
    let (_, head, body) = &requests[0];
    assert_eq!(body, b"v\0");
    assert!(
        head.contains("x-torc-context: before") && head.contains("content-type: text/plain"),
        "{head}"
    );
    let deadline = head
        .lines()
        .find_map(|line| line.strip_prefix("x-torc-deadline: "))
        .expect("a deadline");
    let millis: u64 = deadline
        .trim_end_matches("ms")
        .parse()
        .expect("in milliseconds");
    assert!((1..=20_000).contains(&millis), "{deadline}");
}

#[tokio::test]
async fn missing_bucket_is_an_error_but_missing_key_is_not() {
    let node = FakeNode::start(|line| match problem(404, "no-such-key", None) {
        Action::Respond(status, _, body) if line.contains("/default/") => {
            Action::Respond(status, "x-torc-context: deleted\r\n".into(), body)
        }
        _ => problem(404, "no-such-bucket", None),
    })
    .await;
    let client = client(&[node.name()], |_| {});
    let read = client
        .get("default", b"k", &ReadOptions::default())
        .await
        .expect("a response");
    assert_eq!(
        (read.value, read.context.as_deref()),
        (None, Some("deleted"))
    );
    let error = client
        .get("other", b"k", &ReadOptions::default())
        .await
        .expect_err("no bucket");
    assert_eq!(error.problem().map(|problem| problem.status), Some(404));
    let error = client
        .put("other", b"k", "v", &WriteOptions::default())
        .await
        .expect_err("no bucket");
    assert_eq!(error.outcome(), Outcome::NotWritten);
    assert!(!error.is_clusters_fault());
}

#[tokio::test]
async fn a_refused_connection_sends_reads_and_writes_to_the_next_node() {
    let node = FakeNode::responding(204, "", "").await;
    let client = client(&[unused_address().await, node.name()], |_| {});
    for _ in 0..4 {
        put_key(&client)
            .await
            .expect("stored by the reachable node");
        client
            .delete("default", b"k", &WriteOptions::default())
            .await
            .expect("deleted");
    }
    assert_eq!(node.requests().len(), 8);
}

#[tokio::test]
async fn unreachable_nodes_mean_not_written() {
    let client = client(
        &[unused_address().await, unused_address().await],
        |config| {
            config.attempts_max = 3;
        },
    );
    let error = put_key(&client).await.expect_err("no node listens");
    assert!(
        matches!(error, Error::Unreachable { tried: 3, .. }),
        "{error}"
    );
    assert_eq!(error.outcome(), Outcome::NotWritten);
    assert!(error.is_clusters_fault());
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn sent_write_is_not_retried_blindly() {
    for action in [
        Action::HangUp,
        Action::Hang,
        problem(503, "quorum", Some("unknown")),
        problem(500, "bug", None),
    ] {
        let label = format!("{action:?}");
        // Only the silent node uses up the deadline, which must leave time to send the request.
        let seconds = if matches!(action, Action::Hang) {
            3
        } else {
            20
        };
        let nodes = [
            FakeNode::start({
                let action = action.clone();
                move |_| action.clone()
            })
            .await,
            FakeNode::start(move |_| action.clone()).await,
        ];
        let names = nodes.clone().map(|node| node.name());
        let client = client(&names, |config| {
            config.deadline = Duration::from_secs(seconds);
        });
        let error = put_key(&client).await.expect_err("not acknowledged");
        assert_eq!(error.outcome(), Outcome::Unknown, "{label}: {error}");
        assert!(error.is_clusters_fault(), "{label}");
        let requests: usize = nodes.iter().map(|node| node.requests().len()).sum();
        assert_eq!(requests, 1, "{label}");
    }
}

#[tokio::test]
async fn retry_unknown_enables_blind_retries() {
    let bad = FakeNode::start(|_| Action::HangUp).await;
    let good = FakeNode::responding(204, "", "").await;
    let client = client(&[bad.name(), good.name()], |config| {
        config.retry_unknown = true;
    });
    for _ in 0..4 {
        put_key(&client).await.expect("stored by the second");
    }
    assert_eq!(good.requests().len(), 4);
}

/// Starts a node that handles the first write with `first` and all others with `then`.
async fn failing_twice(first: Action, then: Action) -> FakeNode {
    let is_first = std::sync::atomic::AtomicBool::new(true);
    FakeNode::start(move |_| {
        if is_first.swap(false, std::sync::atomic::Ordering::SeqCst) {
            first.clone()
        } else {
            then.clone()
        }
    })
    .await
}

#[tokio::test]
async fn refused_retry_keeps_an_unknown_outcome() {
    for then in [
        Action::HangUp,
        problem(503, "unavailable", Some("not-written")),
        problem(401, "unauthenticated", None),
        problem(404, "no-such-bucket", None),
    ] {
        let node = failing_twice(Action::HangUp, then.clone()).await;
        let client = client(&[node.name()], |config| config.retry_unknown = true);
        let error = put_key(&client).await.expect_err("never stored");
        assert_eq!(error.outcome(), Outcome::Unknown, "{then:?}: {error}");
    }
}

#[tokio::test]
async fn a_partly_written_bulk_call_has_an_unknown_outcome() {
    use torc_client::bulk::Entry;

    let response = |body: String| Action::Respond(200, String::new(), body);
    let stored = "{\"status\":204}\n";
    let full = problem(429, "rate-limited", Some("not-written"));
    let node = failing_twice(response(stored.repeat(1_000)), full).await;
    let entries: Vec<_> = (0..1_001)
        .map(|it| Entry::new(it.to_string(), "v"))
        .collect();
    let writer = client(&[node.name()], |_| {});
    let written = writer.write_entries("b", &entries, false, None).await;
    assert_eq!(written.expect_err("refused").outcome(), Outcome::Unknown);

    let absent = r#"{"status":404,"error":{"type":"urn:torc:problem:no-such-key"}}"#;
    let refused = r#"{"status":503,"error":{"outcome":"not-written"}}"#;
    let replies = format!("{refused}\n{stored}");
    let node = failing_twice(response(absent.to_owned()), response(replies)).await;
    let mut siblings = Entry::new("k", "a");
    siblings.values.extend(Entry::new("k", "b").values);
    let writer = client(&[node.name()], |_| {});
    let written = writer.write_entries("b", &[siblings], true, None).await;
    let problem = written.expect("a response").remove(0).expect_err("refused");
    assert_eq!(problem.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn only_a_recorded_outcome_ends_an_idempotent_retry() {
    let actions = std::sync::Mutex::new(vec![
        problem(404, "no-such-key", Some("not-written")),
        problem(409, "upgrade-not-finalized", Some("not-written")),
        Action::HangUp,
    ]);
    let node =
        FakeNode::start(move |_| actions.lock().unwrap().pop().expect("three attempts")).await;
    let options = torc_client::AtomicOptions {
        idempotency_key: Some("once".to_owned()),
        ..torc_client::AtomicOptions::default()
    };
    let client = client(&[node.name()], |_| {});
    let error = client.expire("b", b"k", None, &options).await.unwrap_err();
    assert!(error.is_key_absent(), "{error}");
    assert_eq!(node.request_lines(), ["POST /kv/b/k?expire=never"; 3]);
}

#[tokio::test]
async fn a_write_that_certainly_stored_nothing_is_tried_elsewhere() {
    for refusal in [
        problem(503, "unavailable", Some("not-written")),
        problem(429, "too-many-requests", Some("not-written")),
        problem(503, "not-ready", None),
        problem(507, "disk-full", Some("not-written")),
    ] {
        let label = format!("{refusal:?}");
        let full = FakeNode::start(move |_| refusal.clone()).await;
        let free = FakeNode::responding(204, "", "").await;
        let client = client(&[full.name(), free.name()], |_| {});
        for _ in 0..2 {
            put_key(&client).await.expect(&label);
        }
        assert_eq!(free.requests().len(), 2, "{label}");
    }
}

#[tokio::test]
async fn attempts_are_bounded_and_last_refusal_is_returned() {
    let node = FakeNode::start(|_| problem(503, "unavailable", Some("not-written"))).await;
    let client = client(&[node.name()], |config| config.attempts_max = 3);
    let error = put_key(&client).await.expect_err("refused");
    assert_eq!(node.requests().len(), 3);
    let problem = error.problem().expect("a problem");
    assert_eq!((problem.required, problem.received), (Some(2), Some(1)));
}

#[tokio::test]
async fn invalid_request_is_not_retried() {
    let node = FakeNode::start(|_| problem(400, "quorum-size", None)).await;
    let client = client(&[node.name()], |_| {});
    let error = client
        .get("default", b"k", &ReadOptions::default())
        .await
        .expect_err("400");
    assert!(!error.is_clusters_fault());
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn read_is_retried_after_any_node_failure() {
    for action in [
        Action::HangUp,
        problem(503, "quorum", None),
        problem(500, "bug", None),
    ] {
        let bad = FakeNode::start(move |_| action.clone()).await;
        let good = FakeNode::responding(200, "", "v").await;
        let client = client(&[bad.name(), good.name()], |_| {});
        for _ in 0..2 {
            let read = client
                .get("default", b"k", &ReadOptions::default())
                .await
                .expect("from the second");
            assert!(read.value.is_some());
        }
    }
}

#[tokio::test]
async fn read_of_a_silent_node_is_hedged() {
    let silent = FakeNode::start(|_| Action::Hang).await;
    let good = FakeNode::responding(200, "", "v").await;
    let client = client(&[silent.name(), good.name()], |config| {
        config.hedge_after = Some(Duration::from_millis(20));
    });
    let began = Instant::now();
    for _ in 0..2 {
        client
            .get("default", b"k", &ReadOptions::default())
            .await
            .expect("from the other");
    }
    assert!(began.elapsed() < DEADLINE / 2, "{:?}", began.elapsed());
    assert!(!silent.requests().is_empty());
}

#[tokio::test]
async fn listings_and_admin_reads_are_hedged() {
    let page = r#"{"keys":[],"cursor":null}"#;
    let agreement = r#"{"node":"a","pairs":1,"doubts":0,"age_seconds":1.0,"target_seconds":9.0}"#;
    let silent = FakeNode::start(|_| Action::Hang).await;
    let good = FakeNode::start(move |line| {
        let body = if line.contains("/kv/") {
            page
        } else {
            agreement
        };
        Action::Respond(200, String::new(), body.into())
    })
    .await;
    let names = [silent.name(), good.name()];
    let client = client(&names, |config| {
        config.hedge_after = Some(Duration::from_millis(20));
    });
    let admin = Admin::new(names.to_vec(), DEADLINE).expect("client");
    let began = Instant::now();
    // Each of the two clients starts with the silent node once.
    for _ in 0..2 {
        let mut pages = client.list("default", ListOptions::default());
        pages.next_page().await.expect("from the other");
        admin.agreement().await.expect("from the other");
    }
    assert!(began.elapsed() < DEADLINE / 2, "{:?}", began.elapsed());
    assert!(!silent.requests().is_empty());
}

#[tokio::test]
async fn a_deadline_ends_a_read_of_a_silent_node() {
    let silent = FakeNode::start(|_| Action::Hang).await;
    let client = client(&[silent.name()], |_| {});
    let options = ReadOptions {
        r: None,
        deadline: Some(Duration::from_millis(100)),
    };
    let began = Instant::now();
    let error = client
        .get("default", b"k", &options)
        .await
        .expect_err("no response");
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    assert!(began.elapsed() < DEADLINE / 2);
}

#[tokio::test]
async fn oversized_response_is_rejected() {
    let node = FakeNode::responding(200, "", &"x".repeat(1000)).await;
    let client = client(&[node.name()], |config| {
        config.answer_bytes_max = 999;
        config.attempts_max = 1;
    });
    let error = client
        .get("default", b"k", &ReadOptions::default())
        .await
        .expect_err("too long");
    assert!(error.to_string().contains("exceeds 999 bytes"), "{error}");
}

#[tokio::test]
async fn invalid_header_is_rejected_before_sending() {
    let node = FakeNode::responding(204, "", "").await;
    let client = client(&[node.name()], |_| {});
    let options = WriteOptions {
        content_type: Some("a\r\nb: c".into()),
        ..WriteOptions::default()
    };
    let error = client
        .put("default", b"k", "v", &options)
        .await
        .expect_err("smuggling");
    assert!(matches!(error, Error::BadRequest(_)), "{error}");
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn watch_distinguishes_changed_from_unchanged() {
    let node = FakeNode::start(|line| {
        if line.contains("/same") {
            Action::Respond(304, String::new(), String::new())
        } else {
            Action::Respond(200, String::new(), "new".into())
        }
    })
    .await;
    let client = client(&[node.name()], |_| {});
    let known = ("\"1\"", Duration::from_secs(5));
    let same = client
        .watch("default", b"same", known, &ReadOptions::default())
        .await
        .expect("watch");
    assert_eq!(same, Watched::Unchanged);
    let other = client
        .watch("default", b"other", known, &ReadOptions::default())
        .await
        .expect("watch");
    assert!(matches!(other, Watched::Changed(_)));
    let (line, head, _) = &node.requests()[0];
    assert_eq!(line, "GET /kv/default/same?wait=5000ms");
    assert!(head.contains("if-none-match: \"1\""), "{head}");
}

#[tokio::test]
async fn a_list_follows_its_cursors() {
    let node = FakeNode::start(|line| {
        let body = if line.contains("cursor=next") {
            r#"{"keys":[{"key":"/w==","encoding":"base64","etag":"\"2\"","size":1}],"cursor":null}"#
        } else {
            r#"{"keys":[{"key":"a","etag":"\"1\"","size":3}],"cursor":"next"}"#
        };
        Action::Respond(200, String::new(), body.into())
    })
    .await;
    let client = client(&[node.name()], |_| {});
    let options = ListOptions {
        prefix: "a&b".into(),
        page: Some(1),
        ..ListOptions::default()
    };
    let mut pages = client.list("default", options);
    let mut keys = Vec::new();
    while let Some(page) = pages.next_page().await.expect("page") {
        keys.extend(page.keys.iter().filter_map(|key| key.key().bytes()));
    }
    assert_eq!(keys, [&b"a"[..], &[255]]);
    assert_eq!(
        node.request_lines(),
        [
            "GET /kv/default?prefix=a%26b&limit=1",
            "GET /kv/default?prefix=a%26b&limit=1&cursor=next"
        ]
    );
}

#[tokio::test]
async fn batch_has_a_result_for_each_operation() {
    let node = FakeNode::responding(200, "", "{\"status\":204}\n{\"status\":404}\n").await;
    let client = client(&[node.name()], |_| {});
    let operations = [
        BatchOp::Put {
            key: "a".into(),
            value: "1".into(),
        },
        BatchOp::Get { key: "b".into() },
    ];
    let replies = client.batch("default", &operations).await.expect("batch");
    assert_eq!(
        replies.iter().map(|reply| reply.status).collect::<Vec<_>>(),
        [204, 404]
    );
    let error = client
        .batch("default", &operations[..1])
        .await
        .expect_err("one result too many");
    assert_eq!(error.outcome(), Outcome::Unknown);
    let many = vec![BatchOp::Get { key: "b".into() }; 1001];
    assert!(matches!(
        client.batch("default", &many).await,
        Err(Error::BatchTooLong { given: 1001, .. })
    ));
}

#[tokio::test]
async fn request_goes_to_a_replica_once_the_ring_is_known() {
    let owner = FakeNode::responding(204, "", "").await;
    let ring = format!(
        r#"{{"config_version":2,"ring_version":2,"partition_bits":4,"token_seed":"0000000000000007",
            "buckets":[{{"id":1,"name":"default","n":1}}],
            "members":[{{"id":"0000000000000001","name":"node-1","zone":"a","weight":100,
                         "http":"{}","peer":"127.0.0.1:7081","alive":true,"share":1.0}}]}}"#,
        owner.name()
    );
    let other = FakeNode::start(move |line| {
        if line == "GET /ring" {
            Action::Respond(200, String::new(), ring.clone())
        } else {
            Action::Respond(204, String::new(), String::new())
        }
    })
    .await;
    let client = client(&[other.name()], |config| config.routing = Routing::Ring);
    let end = Instant::now() + DEADLINE;
    while owner.requests().is_empty() {
        put_key(&client).await.expect("stored");
        assert!(Instant::now() < end, "the ring was never used");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let before = other.requests().len();
    for _ in 0..5 {
        put_key(&client).await.expect("stored");
    }
    assert_eq!(other.requests().len(), before);
}

#[tokio::test]
async fn admin_client_computes_status_from_a_node_view() {
    let ring = r#"{"config_version":2,"ring_version":2,"partition_bits":4,"token_seed":"0000000000000007",
        "buckets":[{"id":1,"name":"default","n":1}],
        "members":[{"id":"0000000000000001","name":"node-1","zone":"a","weight":100,
                    "http":"127.0.0.1:8081","peer":"127.0.0.1:7081","alive":true,"share":1.0}]}"#;
    let node = FakeNode::start(move |line| match line {
        "GET /ring" => Action::Respond(200, String::new(), ring.into()),
        "GET /cluster" => Action::Respond(
            200,
            String::new(),
            r#"{"nodes":[],"anything":"else"}"#.into(),
        ),
        "GET /health/ready" => problem(503, "not-ready", None),
        _ => problem(404, "not-found", None),
    })
    .await;
    let admin = Admin::new(vec![node.name()], DEADLINE).expect("client");
    let status = admin.status().await.expect("status");
    assert_eq!(status.verdict, torc_client::Verdict::Healthy);
    assert!(admin.ready().await.expect("a response").is_err());
    assert!(admin.owners("default", b"k").await.is_err());
}

#[tokio::test]
async fn concurrent_reads_fall_back_when_a_node_cannot_combine_them() {
    for combined in [
        Action::Respond(405, String::new(), String::new()),
        Action::HangUp,
    ] {
        let node = FakeNode::start(move |line| match line.split_once(' ') {
            Some(("POST", _)) => combined.clone(),
            _ => Action::Respond(200, String::new(), line.to_owned()),
        })
        .await;
        let (client, options) = (client(&[node.name()], |_| {}), ReadOptions::default());
        let keys = ["a", "b", "c", "d", "e"];
        for _ in 0..2 {
            let reads = keys.map(|key| client.get("default", key.as_bytes(), &options));
            for (key, read) in keys.iter().zip(futures_util::future::join_all(reads).await) {
                let value = read.expect("a read").value.expect("a value");
                assert_eq!(value.bytes, format!("GET /kv/default/{key}"));
            }
        }
        let mut posts = node.requests();
        posts.retain(|(line, ..)| line.starts_with("POST"));
        let posts: Vec<_> = posts
            .iter()
            .map(|(line, _, body)| (line.as_str(), &body[..]))
            .collect();
        assert_eq!(
            posts,
            [("POST /kv/default/_get", &b"c\nd\ne\n"[..])],
            "then it pauses"
        );
    }
}
