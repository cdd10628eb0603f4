use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use torc_protocol::client::ClientError;

use super::client::request;
use super::{Facade, PATIENCE, until};

/// Timeout for a stalled reader. It also limits uploads, so it must outlast a pause of the test process.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

fn short_stall_timeout(settings: &mut torc_shell::config::Settings) {
    // The header timeout is also the interval at which a connection is checked.
    settings.limits.header_timeout = STALL_TIMEOUT;
    settings.limits.body_timeout = STALL_TIMEOUT;
    settings.deadline = PATIENCE;
}

fn small(settings: &mut torc_shell::config::Settings) {
    settings.limits.value_bytes = 10_000;
    settings.limits.header_bytes = 8_192;
}

#[tokio::test]
async fn oversized_plain_or_chunked_value_gets_413() {
    let facade = Facade::with(small).await;
    facade.put("/kv/default/k", &[b'x'; 10_000]).await;
    let mut announced = facade.client().await;
    announced
        .send("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\ncontent-length: 10001\r\n\r\n")
        .await;
    let answer = announced.answer(false).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (413, "too-large")
    );
    assert_eq!(answer.json()["limit"], 10_000);
    assert_eq!(answer.must("connection"), "close");
    assert!(announced.rest().await.is_empty());

    let mut chunked = facade.client().await;
    chunked
        .send("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\ntransfer-encoding: chunked\r\n\r\n")
        .await;
    chunked.send("1388\r\n").await;
    chunked.send([b'x'; 5_000]).await;
    chunked.send("\r\n1389\r\n").await;
    chunked.send([b'x'; 5_001]).await;
    let answer = chunked.answer(false).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (413, "too-large")
    );
}

#[tokio::test]
async fn continue_is_sent_only_for_valid_requests() {
    let facade = Facade::with(small).await;
    let head = |len: usize, what: &str| {
        format!(
            "PUT /kv/default/{what} HTTP/1.1\r\nhost: t\r\nexpect: 100-continue\r\ncontent-length: {len}\r\n\r\n"
        )
    };
    let mut wanted = facade.client().await;
    wanted.send(head(3, "k")).await;
    wanted.until_text("HTTP/1.1 100 Continue\r\n\r\n").await;
    wanted.send("abc").await;
    assert_eq!(wanted.answer(false).await.status, 204);
    for (len, what, status) in [(10_001, "k", 413), (3, "%zz", 400)] {
        let mut unwanted = facade.client().await;
        unwanted.send(head(len, what)).await;
        let said = unwanted.rest().await;
        assert!(
            said.starts_with(format!("HTTP/1.1 {status}").as_bytes()),
            "{}",
            String::from_utf8_lossy(&said)
        );
    }
}

#[tokio::test]
async fn slow_sender_gets_408_and_is_closed() {
    let facade =
        Facade::with(|settings| settings.limits.header_timeout = Duration::from_millis(100)).await;
    // Incomplete headers, on a new connection and after a complete request.
    for first in [&b""[..], &request("GET", "/health/live", &[], b"")] {
        let mut client = facade.client().await;
        if !first.is_empty() {
            client.send(first).await;
            assert_eq!(client.answer(false).await.status, 200);
        }
        client
            .send("GET /kv/default/k HTTP/1.1\r\nhost: t\r\nx-slow: ")
            .await;
        let answer = client.answer(false).await;
        assert_eq!(
            (answer.status, answer.problem().as_str()),
            (408, "too-slow")
        );
        assert!(client.rest().await.is_empty());
    }
    // Too few bytes to detect the HTTP version.
    let mut client = facade.client().await;
    client.send("PRI * HT").await;
    assert_eq!(client.answer(false).await.status, 408);
    // A silent connection is closed without a response.
    assert!(facade.client().await.rest().await.is_empty());

    // An incomplete body.
    let facade =
        Facade::with(|settings| settings.limits.body_timeout = Duration::from_millis(100)).await;
    let mut client = facade.client().await;
    client
        .send("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\ncontent-length: 5\r\n\r\nab")
        .await;
    let answer = client.answer(false).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (408, "too-slow")
    );
    assert!(client.rest().await.is_empty());
    assert_eq!(
        facade.get("/kv/default/k").await.status,
        404,
        "nothing was written"
    );
}

#[tokio::test]
async fn truncated_body_is_not_stored() {
    let facade = Facade::start().await;
    for body in [
        "content-length: 10\r\n\r\nabc",
        "transfer-encoding: chunked\r\n\r\n5\r\nab",
    ] {
        let mut client = facade.client().await;
        client
            .send(format!("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\n{body}"))
            .await;
        client.finish().await;
        if let Some(answer) = client.answer_or_end().await {
            assert_eq!((answer.status, answer.problem().as_str()), (400, "body"));
        }
        assert_eq!(facade.get("/kv/default/k").await.status, 404, "{body}");
    }
    let mut client = facade.client().await;
    client
        .send("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n")
        .await;
    let answer = client.answer(false).await;
    assert_eq!((answer.status, answer.problem().as_str()), (400, "body"));
}

/// Envoy resets the stream this way when its own client disconnects.
#[tokio::test]
async fn http2_upload_reset_is_not_stored() {
    let facade = Facade::start().await;
    facade.put("/kv/default/k", b"whole").await;
    let address = facade.servers.addresses.http;
    let stream = tokio::net::TcpStream::connect(address)
        .await
        .expect("connect");
    let (sender, connection) = h2::client::handshake(stream).await.expect("handshake");
    tokio::spawn(connection);
    let mut sender = sender.ready().await.expect("ready");
    for body in [&b""[..], b"ha"] {
        let put = http::Request::put(format!("http://{address}/kv/default/k"))
            .body(())
            .expect("a request");
        let (answer, mut sending) = sender.send_request(put, false).expect("sent");
        sending
            .send_data(bytes::Bytes::from_static(body), false)
            .expect("sent");
        sending.send_reset(h2::Reason::NO_ERROR);
        drop(answer);
        // A connection's requests are accepted in order.
        let get = http::Request::get(format!("http://{address}/health/live"))
            .body(())
            .expect("a request");
        let (answer, _) = sender.send_request(get, true).expect("sent");
        assert_eq!(answer.await.expect("a response").status(), 200);
        assert_eq!(facade.get("/kv/default/k").await.body, b"whole");
    }
    assert_eq!(facade.backend.count(), 3, "one put, two gets");
}

#[tokio::test]
async fn malformed_http_gets_a_problem_document() {
    let facade = Facade::with(small).await;
    let headers = (0..150)
        .map(|n| format!("x-{n}: y\r\n"))
        .collect::<Vec<_>>()
        .concat();
    let cases: Vec<(String, u16, &str)> = vec![
        ("GET / HTTP/1.1\r\nno colon\r\n\r\n".into(), 400, "malformed"),
        ("GET / HTTP/9.9\r\n\r\n".into(), 400, "malformed"),
        ("nonsense\r\n\r\n".into(), 400, "malformed"),
        ("GET /a b HTTP/1.1\r\nhost: t\r\n\r\n".into(), 400, "malformed"),
        ("GET /kv/default/a<b HTTP/1.1\r\nhost: t\r\n\r\n".into(), 400, "malformed"),
        ("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\ncontent-length: x\r\n\r\n".into(), 400, "malformed"),
        ("PUT /kv/default/k HTTP/1.1\r\nhost: t\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n".into(), 400, "malformed"),
        ("PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n".into(), 400, "malformed"),
        ("GET /health/live HTTP/1.1\r\n\r\n".into(), 400, "host"),
        (format!("GET / HTTP/1.1\r\nhost: t\r\nx: {}\r\n\r\n", "y".repeat(9_000)), 431, "header-too-large"),
        (format!("GET / HTTP/1.1\r\nhost: t\r\n{headers}\r\n"), 431, "header-too-large"),
        (format!("GET /kv/default/{} HTTP/1.1\r\nhost: t\r\n\r\n", "k".repeat(9_000)), 414, "uri-too-long"),
        (format!("GET /kv/default/{} HTTP/1.1\r\nhost: t\r\n\r\n", "k".repeat(70_000)), 414, "uri-too-long"),
    ];
    for (bytes, status, kind) in &cases {
        let shown: String = bytes.chars().take(70).collect();
        // Send it on its own, after another request, and pipelined with that request.
        let good = request("GET", "/health/live", &[], b"");
        let mut alone = facade.client().await;
        alone.send(bytes).await;
        let mut after = facade.client().await;
        assert_eq!(after.ask("GET", "/health/live", &[], b"").await.status, 200);
        after.send(bytes).await;
        let mut pipelined = facade.client().await;
        pipelined.send([&good, bytes.as_bytes()].concat()).await;
        assert_eq!(pipelined.answer(false).await.status, 200);
        for client in [&mut alone, &mut after] {
            let answer = client.answer(false).await;
            assert_eq!(answer.status, *status, "{shown:?}: {}", answer.text());
            assert_eq!(answer.problem(), *kind, "{shown:?}");
        }
        // Bytes that arrived with the previous request are not attributed to this one, so 414 may become 431.
        let answer = pipelined.answer(false).await;
        let fits = answer.status == *status || (*status, answer.status) == (414, 431);
        assert!(fits, "{shown:?}: {}", answer.text());
        answer.problem();
    }
}

#[tokio::test]
async fn value_resembling_http_error_is_unchanged() {
    let facade = Facade::start().await;
    let value =
        b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".repeat(1_000);
    facade.put("/kv/default/k", &value).await;
    let mut client = facade.client().await;
    let get = request("GET", "/kv/default/k", &[], b"");
    client.send(get.repeat(20)).await;
    for _ in 0..20 {
        assert_eq!(client.answer(false).await.body, value);
    }
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let facade = Facade::start().await;
    let mut bytes = Vec::new();
    for number in 0..40 {
        let target = format!("/kv/default/{number}");
        bytes.extend(request("PUT", &target, &[], target.as_bytes()));
        bytes.extend(request("GET", &target, &[], b""));
        bytes.extend(request("GET", "/kv/absent/k", &[], b""));
    }
    let mut client = facade.client().await;
    client.send(&bytes).await;
    for number in 0..40 {
        assert_eq!(client.answer(false).await.status, 204);
        assert_eq!(
            client.answer(false).await.text(),
            format!("/kv/default/{number}")
        );
        assert_eq!(client.answer(false).await.problem(), "no-such-bucket");
    }
}

#[tokio::test]
async fn request_limit_exempts_health_checks() {
    let facade = Facade::with(|settings| settings.limits.requests = 3).await;
    let mut held = Vec::new();
    for number in 0..3 {
        let mut client = facade.client().await;
        client
            .send(request("GET", "/kv/default/held", &[], b""))
            .await;
        until("the request to be held", || facade.backend.count() > number).await;
        held.push(client);
    }
    let refused = facade.ask("PUT", "/kv/default/k", &[], b"v").await;
    assert_eq!(
        (refused.status, refused.problem().as_str()),
        (429, "too-many-requests")
    );
    assert_eq!(
        (
            refused.must("retry-after").as_str(),
            &refused.json()["limit"]
        ),
        ("1", &3.into())
    );
    assert_eq!(facade.get("/health/ready").await.status, 200);
    facade.backend.release();
    for client in &mut held {
        assert_eq!(client.answer(false).await.status, 404);
    }
    until("the places to be free again", || {
        facade.backend.count() == 3
    })
    .await;
    assert_eq!(facade.get("/kv/default/k").await.status, 404);
}

#[tokio::test]
async fn slow_upload_holds_no_request_slot() {
    let facade = Facade::with(|settings| settings.limits.requests = 1).await;
    let mut slow = facade.client().await;
    slow.send("PUT /kv/default/slow HTTP/1.1\r\nhost: t\r\ncontent-length: 4\r\n\r\nsl")
        .await;
    for _ in 0..10 {
        let put = facade.ask("PUT", "/kv/default/k", &[], b"v").await;
        assert!([204, 429].contains(&put.status), "{}", put.text());
        // The slow request's headers may not have arrived yet.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    facade.put("/kv/default/k", b"v").await;
    slow.send("ow").await;
    assert_eq!(slow.answer(false).await.status, 204);
    assert_eq!(facade.get("/kv/default/slow").await.text(), "slow");
}

#[tokio::test]
async fn body_memory_is_bounded() {
    let facade = Facade::with(|settings| settings.limits.bodies = 1).await;
    let head = |len: usize| {
        let line =
            "POST /kv/default/_batch HTTP/1.1\r\nhost: t\r\ncontent-type: application/x-ndjson\r\n";
        format!("{line}content-length: {len}\r\n\r\n")
    };
    // The budget always fits two maximum-size batches, and these almost fill it.
    let mut held = Vec::new();
    for _ in 0..2 {
        let mut client = facade.client().await;
        client.send(head(16 << 20)).await;
        client.send(vec![b'\n'; (16 << 20) - 1]).await;
        held.push(client);
    }
    facade.put("/kv/default/small", b"v").await;
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let mut refused = facade.client().await;
        refused.send(head(1 << 20)).await;
        refused.send(vec![b'\n'; 1 << 20]).await;
        let answer = refused.answer(false).await;
        // The other uploads may not have fully arrived yet.
        if answer.status != 200 {
            assert_eq!(answer.status, 503, "{}", answer.text());
            assert_eq!(answer.problem(), "overloaded");
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "no 503 in time");
    }
    for client in &mut held {
        client.send("\n").await;
        assert_eq!(client.answer(false).await.status, 200);
    }
    facade.put("/kv/default/large", &vec![b'x'; 1 << 20]).await;
}

#[tokio::test]
async fn batch_holds_body_memory_until_done() {
    let facade = Facade::with(|settings| {
        settings.limits.bodies = 1;
        settings.deadline = PATIENCE;
    })
    .await;
    let batch = |len: usize| {
        let mut text = br#"{"op":"get","key":"held"}"#.to_vec();
        text.resize(len, b'\n');
        let head =
            "POST /kv/default/_batch HTTP/1.1\r\nhost: t\r\ncontent-type: application/x-ndjson\r\n";
        [
            format!("{head}content-length: {len}\r\n\r\n").into_bytes(),
            text,
        ]
        .concat()
    };
    let mut held = Vec::new();
    for number in 0..2 {
        let mut client = facade.client().await;
        client.send(batch(16 << 20)).await;
        until("the batch to be in work", || {
            facade.backend.count() > number
        })
        .await;
        held.push(client);
    }
    let mut refused = facade.client().await;
    refused.send(batch(1 << 20)).await;
    let answer = refused.answer(false).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (503, "overloaded")
    );
    facade.backend.release();
    for client in &mut held {
        assert_eq!(client.answer(false).await.status, 200);
    }
    facade.put("/kv/default/large", &vec![b'x'; 1 << 20]).await;
}

#[tokio::test]
async fn stalled_http2_reader_is_closed_without_slot() {
    let facade = Facade::with(|settings| {
        settings.limits.requests = 1;
        settings.limits.shutdown = Duration::from_millis(100);
        short_stall_timeout(settings);
    })
    .await;
    for len in [2, 50_000, 500_000] {
        facade.put("/kv/default/k", &vec![b'x'; len]).await;
        let stream = tokio::net::TcpStream::connect(facade.servers.addresses.http)
            .await
            .expect("connect");
        let (mut sender, connection) =
            hyper::client::conn::http2::Builder::new(TokioExecutor::new())
                .initial_stream_window_size(1)
                .handshake(TokioIo::new(stream))
                .await
                .expect("handshake");
        let connection = tokio::spawn(connection);
        let uri = format!("http://{}/kv/default/k", facade.servers.addresses.http);
        let mut answers = Vec::new();
        for _ in 0..5 {
            let get = http::Request::get(&uri)
                .body(Full::<bytes::Bytes>::default())
                .expect("a request");
            let answer = sender.send_request(get).await.expect("a response");
            assert_eq!(answer.status(), 200, "no request slot is held");
            answers.push(answer);
        }
        let ended = tokio::time::timeout(PATIENCE, connection).await;
        assert!(ended.is_ok(), "{len} unread bytes did not close it");
    }
}

#[tokio::test]
async fn stalled_stream_lets_other_streams_finish() {
    let facade = Facade::with(short_stall_timeout).await;
    facade.put("/kv/default/large", &vec![b'x'; 500_000]).await;
    let address = facade.servers.addresses.http;
    let stream = tokio::net::TcpStream::connect(address)
        .await
        .expect("connect");
    let (mut sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(1_000)
        .handshake(TokioIo::new(stream))
        .await
        .expect("handshake");
    let connection = tokio::spawn(connection);
    let mut ask = |key: &str| {
        let get = http::Request::get(format!("http://{address}/kv/default/{key}"))
            .body(Full::<bytes::Bytes>::default())
            .expect("a request");
        sender.send_request(get)
    };
    let left_alone = ask("large").await.expect("a response");
    let slow = tokio::spawn(ask("held"));
    until("the slow request", || facade.backend.count() == 3).await;
    // Wait until well after the first response's stall timeout.
    tokio::time::sleep(STALL_TIMEOUT + Duration::from_secs(1)).await;
    facade.backend.release();
    let answer = slow.await.expect("no panic").expect("a response");
    assert_eq!(answer.status(), 404);
    drop((left_alone, answer));
    let ended = tokio::time::timeout(PATIENCE, connection).await;
    assert!(ended.is_ok(), "the connection must close afterwards");
}

#[tokio::test]
async fn trickling_reader_is_disconnected() {
    let facade = Facade::with(|settings| {
        settings.limits.value_bytes = 16 << 20;
        short_stall_timeout(settings);
    })
    .await;
    // More than the kernel buffers for a slow peer.
    facade.put("/kv/default/k", &vec![b'x'; 16 << 20]).await;
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(4_096).expect("a small buffer");
    let address = facade.servers.addresses.http;
    let mut slow = socket.connect(address).await.expect("a connection");
    let get = request("GET", "/kv/default/k", &[], b"");
    slow.write_all(&get).await.expect("sent");
    let mut taken = 0;
    // Read less than one chunk over twice the stall timeout.
    for _ in 0..100 {
        taken += slow.read(&mut [0; 512]).await.unwrap_or(0);
        tokio::time::sleep(STALL_TIMEOUT / 50).await;
    }
    // Read the rest of the buffered data at full speed.
    let mut rest = Vec::new();
    let _ = slow.read_to_end(&mut rest).await;
    assert!(taken + rest.len() < 16 << 20, "the whole value was sent");
}

#[tokio::test]
async fn connection_over_limit_gets_503() {
    let facade = Facade::with(|settings| settings.limits.connections = 2).await;
    let (mut one, mut two) = (facade.client().await, facade.client().await);
    assert_eq!(one.ask("GET", "/health/live", &[], b"").await.status, 200);
    assert_eq!(two.ask("GET", "/health/live", &[], b"").await.status, 200);
    let mut three = facade.client().await;
    three.send(request("GET", "/health/live", &[], b"")).await;
    let answer = three.answer(false).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (503, "too-many-connections")
    );
    assert_eq!(answer.json()["outcome"], "not-written");
    let (mut retry, keyed) = (facade.client().await, [("Idempotency-Key", "once")]);
    let answer = retry.ask("DELETE", "/kv/default/k", &keyed, b"").await;
    assert_eq!(answer.json()["outcome"], "unknown");
    assert_eq!(one.ask("GET", "/health/live", &[], b"").await.status, 200);
    drop(two);
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let mut again = facade.client().await;
        again.send(request("GET", "/health/live", &[], b"")).await;
        if again.answer(false).await.status == 200 {
            break;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "no connection slot was freed"
        );
    }
}

#[tokio::test]
async fn core_errors_map_to_http_statuses() {
    let facade = Facade::start().await;
    let quorum = |maybe_applied| ClientError::Quorum {
        required: 2,
        received: 1,
        maybe_applied,
    };
    let full = ClientError::DiskFull {
        required: 2,
        received: 0,
        maybe_applied: false,
    };
    let rows: &[(ClientError, u16, &str, Option<&str>, bool)] = &[
        (quorum(true), 503, "quorum", Some("unknown"), true),
        (quorum(false), 503, "quorum", Some("not-written"), true),
        (
            ClientError::Unavailable {
                required: 2,
                alive: 1,
            },
            503,
            "unavailable",
            Some("not-written"),
            true,
        ),
        (
            ClientError::QuorumTooLarge { given: 4, n: 3 },
            400,
            "quorum-size",
            Some("not-written"),
            false,
        ),
        (
            ClientError::Mode,
            400,
            "conflict-mode",
            Some("not-written"),
            false,
        ),
        (
            ClientError::NoBucket,
            404,
            "no-such-bucket",
            Some("not-written"),
            false,
        ),
        (full, 507, "disk-full", Some("not-written"), false),
        (
            ClientError::ClockDrift,
            503,
            "clock-drift",
            Some("not-written"),
            true,
        ),
        (
            ClientError::ContextFromFuture,
            400,
            "context",
            Some("not-written"),
            false,
        ),
        (
            ClientError::Overloaded,
            503,
            "overloaded",
            Some("not-written"),
            true,
        ),
        (
            ClientError::NotReady,
            503,
            "not-ready",
            Some("not-written"),
            true,
        ),
    ];
    for &(error, status, kind, outcome, retries) in rows {
        facade.backend.fail(Some(error));
        let put = facade.ask("PUT", "/kv/default/k", &[], b"v").await;
        let get = facade.get("/kv/default/k").await;
        for answer in [&put, &get] {
            assert_eq!(
                (answer.status, answer.problem().as_str()),
                (status, kind),
                "{error:?}"
            );
        }
        let legacy = br#"{"data":{"key":"k","value":"v"}}"#;
        let legacy = facade.ask("PUT", "/kv", &[], legacy).await;
        let write_retries = retries && outcome != Some("unknown");
        assert_eq!(
            [&get, &put, &legacy].map(|answer| answer.header("retry-after").is_some()),
            [retries, write_retries, write_retries],
            "{error:?}"
        );
        assert_eq!(put.json()["outcome"].as_str(), outcome, "{error:?}");
        assert!(get.json()["outcome"].is_null(), "a read has no outcome");
        if status == 503
            && matches!(
                error,
                ClientError::Quorum { .. } | ClientError::Unavailable { .. }
            )
        {
            assert_eq!(
                (&put.json()["required"], &put.json()["received"]),
                (&2.into(), &1.into())
            );
        }
        let compatible = facade.get("/kv?key=k").await;
        assert_eq!(compatible.status, status);
        assert_eq!(
            compatible.json().as_object().map(serde_json::Map::len),
            Some(1),
            "{}",
            compatible.text()
        );
    }
}

#[tokio::test]
async fn shutdown_drains_requests_until_timeout() {
    let facade = Facade::with(|settings| {
        settings.limits.shutdown = PATIENCE;
        settings.deadline = PATIENCE;
    })
    .await;
    let mut idle = facade.client().await;
    assert_eq!(idle.ask("GET", "/health/live", &[], b"").await.status, 200);
    let mut silent = facade.client().await;
    let (mut ends, mut hangs) = (facade.client().await, facade.client().await);
    ends.send(request("GET", "/kv/default/held-1", &[], b""))
        .await;
    until("the request", || facade.backend.count() == 1).await;
    facade.stop.send(true).expect("the server is running");
    assert!(idle.rest().await.is_empty());
    assert!(silent.rest().await.is_empty());
    facade.backend.release();
    assert_eq!(ends.answer(false).await.status, 404);
    assert!(ends.rest().await.is_empty());
    assert!(hangs.rest().await.is_empty());
    tokio::time::timeout(PATIENCE, facade.servers.done)
        .await
        .expect("shutdown in time")
        .expect("no panic");

    let facade = Facade::with(|settings| {
        settings.limits.shutdown = Duration::from_millis(100);
        settings.deadline = PATIENCE;
    })
    .await;
    hangs = facade.client().await;
    hangs
        .send(request("GET", "/kv/default/held-2", &[], b""))
        .await;
    until("the request", || facade.backend.count() == 1).await;
    drop(facade.stop);
    assert!(hangs.rest().await.is_empty(), "closed without a response");
    tokio::time::timeout(PATIENCE, facade.servers.done)
        .await
        .expect("shutdown in time")
        .expect("no panic");
}

#[tokio::test]
async fn http2_with_prior_knowledge() {
    let facade = Facade::with(small).await;
    let stream = tokio::net::TcpStream::connect(facade.servers.addresses.http)
        .await
        .expect("connect");
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .expect("handshake");
    tokio::spawn(connection);
    let uri = format!("http://{}/kv/default/k", facade.servers.addresses.http);
    let put = http::Request::put(&uri)
        .body(Full::new(bytes::Bytes::from_static(b"two")))
        .expect("a request");
    assert_eq!(
        sender.send_request(put).await.expect("a response").status(),
        204
    );
    let big = http::Request::put(&uri)
        .body(Full::new(bytes::Bytes::from(vec![b'x'; 10_001])))
        .expect("a request");
    assert_eq!(
        sender.send_request(big).await.expect("a response").status(),
        413
    );
    let requests = (0..50).map(|_| {
        let get = http::Request::get(&uri)
            .body(Full::default())
            .expect("a request");
        let answer = sender.send_request(get);
        async move {
            let answer = answer.await.expect("a response");
            let etag = answer.headers().get("etag").is_some();
            (
                answer.status().as_u16(),
                etag,
                answer
                    .into_body()
                    .collect()
                    .await
                    .expect("a body")
                    .to_bytes(),
            )
        }
    });
    for (status, etag, body) in futures_util::future::join_all(requests.collect::<Vec<_>>()).await {
        assert_eq!((status, etag, &body[..]), (200, true, &b"two"[..]));
    }
    let head = http::Request::head(&uri)
        .body(Full::default())
        .expect("a request");
    let head = sender.send_request(head).await.expect("a response");
    assert_eq!(
        (
            head.status().as_u16(),
            head.headers()["content-length"].as_bytes()
        ),
        (200, &b"3"[..])
    );

    // An invalid frame closes the connection, and the server keeps running.
    let mut broken = facade.client().await;
    broken
        .send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nthis is no frame at all")
        .await;
    broken.rest().await;
    assert_eq!(facade.get("/kv/default/k").await.text(), "two");
}
