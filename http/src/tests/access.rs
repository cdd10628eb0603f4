//! Permissions of every route, revocation, rate limits and requests from web pages.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;
use torc_protocol::cluster::Freshness;
use torc_protocol::shard_io::View;
use torc_ring::auth::{ApiToken, Auth, Role, SecretHash};

use super::client::{Answer, request};
use super::{Facade, until};
use crate::context::Side;
use crate::routes::ROUTES;
use crate::routes::route::{Permission, Route};

fn edit(facade: &Facade, change: impl FnOnce(&mut Auth)) {
    let handle = &facade.backend.handle;
    let view = handle.view().unwrap();
    let mut extensions = view.config.extensions.clone();
    change(&mut extensions.auth);
    handle.set_view(View::new(view.config.with_extensions(extensions)));
}

/// Turns authentication on, with tokens whose secrets are their names.
pub(super) fn secure(facade: Facade) -> Facade {
    edit(&facade, |auth| {
        for (name, role, bucket, prefix) in [
            ("admin", Role::Admin, None, None),
            ("expired", Role::Admin, None, None),
            ("revoked", Role::Admin, None, None),
            ("read", Role::Read, None, None),
            ("write", Role::Write, None, None),
            ("metrics", Role::Metrics, None, None),
            ("scoped", Role::Write, Some("default"), Some("app/")),
            ("other-bucket", Role::Write, Some("other"), None),
            ("other-prefix", Role::Write, None, Some("other/")),
        ] {
            auth.create(ApiToken {
                name: name.to_owned(),
                hash: SecretHash(blake3::hash(name.as_bytes()).into()),
                role,
                bucket: bucket.map(str::to_owned),
                prefix: prefix.map(str::to_owned),
                expires_ms: (name == "expired").then_some(1),
            })
            .unwrap();
        }
        auth.revoke("revoked", 2).unwrap();
        auth.set_enabled(true, 2).unwrap();
    });
    facade
}

async fn get(facade: &Facade, token: &str, target: &str) -> Answer {
    let bearer = format!("bearer {token}");
    facade
        .ask("GET", target, &[("authorization", &bearer)], b"")
        .await
}

#[tokio::test]
async fn a_secret_cannot_name_a_new_bucket() {
    let facade = Facade::start().await;
    let secret = "0123456789abcdef0123456789abcdef";
    edit(&facade, |auth| {
        let token = ApiToken {
            name: "app".to_owned(),
            hash: SecretHash(blake3::hash(secret.as_bytes()).into()),
            role: Role::Read,
            bucket: None,
            prefix: None,
            expires_ms: None,
        };
        auth.create(token).unwrap();
    });
    let json = [("content-type", "application/json")];
    let (mut admin, target) = (facade.admin().await, format!("/buckets/{secret}"));
    let answer = admin.ask("PUT", &target, &json, b"{}").await;
    assert_eq!(answer.problem(), "bucket-name");
    assert!(!answer.text().contains(secret));
}

#[tokio::test]
async fn guessing_is_throttled_and_spares_tokens_in_use() {
    let facade = secure(Facade::start().await);
    let long = "0123456789".repeat(4);
    edit(&facade, |auth| {
        let hash = SecretHash(blake3::hash(long.as_bytes()).into());
        auth.create(ApiToken::admin("long".to_owned(), hash))
            .unwrap();
    });
    for guess in 0.. {
        assert_eq!(get(&facade, "read", "/auth").await.status, 200);
        let refused = get(&facade, &format!("guess-{guess}"), "/auth").await;
        if refused.status != 401 {
            assert_eq!(refused.problem(), "rate-limited");
            break;
        }
        assert!(guess < 1_000, "no guess was throttled");
    }
    assert_eq!(get(&facade, &long, "/auth").await.status, 200);

    // An error that repeats the path must not tell a right guess from a wrong one.
    let right = facade.ask("GET", &format!("/{long}"), &[], b"").await;
    let wrong = facade
        .ask("GET", &format!("/{}", "x".repeat(40)), &[], b"")
        .await;
    assert_eq!(right.text(), wrong.text());
}

/// Calls a route on the key `app/k` of the bucket `default`.
async fn call(facade: &Facade, side: Side, route: &Route, method: &str, token: &str) -> Answer {
    let (query, body) = match (route.template.as_str(), method) {
        ("/kv", "PUT") => ("", r#"{"data":{"key":"app/k","value":"v"}}"#),
        ("/kv", _) => ("?key=app/k", ""),
        ("/kv/{bucket}", _) => ("?prefix=app/", ""),
        ("/temporary-snapshots", _) => ("?bucket=default", ""),
        ("/kv/{bucket}/_batch", _) => ("", r#"{"op":"get","key":"app/k"}"#),
        ("/kv/{bucket}/_fetch", _) => ("", r#"{"key":"app/k","etag":"1-1-1"}"#),
        ("/kv/{bucket}/_get", _) => ("", "app/k"),
        ("/kv/{bucket}/_txn", _) => ("", r#"{"ops":[{"op":"get","key":"app/k"}]}"#),
        ("/kv/{bucket}/_upload", _) => (
            "",
            r#"{"key":"app/k","upload":"1","offset":0,"collection":{"type":"set","items":[["a"]]}}"#,
        ),
        ("/kv/{bucket}/_changes", _) => ("", r#"{"prefix":"app/"}"#),
        _ => ("", ""),
    };
    let target = route
        .template
        .replace("{bucket}", "default")
        .replace("{key}", "app/k")
        .replace(['{', '}'], "")
        + query;
    let bearer = format!("Bearer {token}");
    let media = if target.ends_with("_txn") {
        "application/json"
    } else {
        "application/x-ndjson"
    };
    let mut headers = vec![("content-type", media)];
    headers.extend((token != "none").then_some(("authorization", bearer.as_str())));
    let mut client = match side {
        Side::Data => facade.client().await,
        Side::Admin => facade.admin().await,
    };
    let mut response = client.ask(method, &target, &headers, body.as_bytes()).await;
    if target.ends_with("_batch") {
        response.status = response.json()["status"].as_u64().unwrap() as u16;
    }
    response
}

fn expected_denial(route: &Route, token: &str) -> Option<u16> {
    let allowed: &[&str] = match route.permission {
        Permission::Public => return None,
        _ if ["none", "wrong", "expired", "revoked"].contains(&token) => return Some(401),
        Permission::AnyToken => return None,
        // These find their key in a queued write; the end-to-end test with a broker covers their scopes.
        _ if route.template.starts_with("/writes") && token.starts_with("other-") => return None,
        // Any part of a bucket suffices for a temporary snapshot. An end-to-end test covers the scopes for an id.
        _ if route.template == "/temporary-snapshots" && token == "other-prefix" => return None,
        _ if route.template == "/temporary-snapshots/{id}" && token.starts_with("other-") => {
            return None;
        }
        Permission::Monitor => &["admin", "metrics"],
        Permission::Administer => &["admin"],
        Permission::Read(_) => &["admin", "write", "scoped", "read"],
        Permission::Write(_) => &["admin", "write", "scoped"],
    };
    (!allowed.contains(&token)).then_some(403)
}

#[tokio::test]
async fn every_route_and_method_checks_every_kind_of_token() {
    const TOKENS: &str =
        "none wrong expired revoked read write metrics admin scoped other-bucket other-prefix";
    let facade = secure(Facade::start().await);
    for side in [Side::Data, Side::Admin] {
        for route in ROUTES.iter().filter(|route| route.is_on(side)) {
            let head = (route.method == "GET").then_some("HEAD");
            for method in head.into_iter().chain([route.method.as_str()]) {
                for token in TOKENS.split(' ') {
                    let submitted = facade.backend.count();
                    let response = call(&facade, side, route, method, token).await;
                    let case = format!("{side:?} {method} {} with {token}", route.template);
                    let denial = Some(response.status).filter(|status| [401, 403].contains(status));
                    assert_eq!(denial, expected_denial(route, token), "{case}");
                    match denial {
                        None => continue,
                        Some(401) => {
                            assert!(response.must("www-authenticate").starts_with("Bearer"));
                        }
                        Some(_) => assert!(
                            method == "HEAD" || response.text().contains("` permission"),
                            "{case}"
                        ),
                    }
                    assert_eq!(facade.backend.count(), submitted, "{case}");
                }
            }
        }
    }
}

#[test]
fn route_permissions_follow_the_policy() {
    let open = [
        "/health/live",
        "/health/ready",
        "/",
        "/assets/{file}",
        "/docs",
        "/docs/{file}",
        "/openapi.json",
    ];
    for route in ROUTES.iter() {
        let path = route.template.as_str();
        assert_eq!(
            route.permission == Permission::Public,
            open.contains(&path),
            "{path}"
        );
        let may_change = matches!(
            route.permission,
            Permission::Write(_) | Permission::Administer
        );
        assert!(
            route.method == "GET"
                || may_change
                || path.ends_with("/_batch")
                || path.ends_with("/_fetch")
                || path.ends_with("/_get")
                || path.ends_with("/_txn")
                || path.ends_with("/_changes")
                || path.starts_with("/temporary-snapshots"),
            "{path}"
        );
    }
}

#[tokio::test]
async fn scopes_cover_batch_lines_and_escapes() {
    let facade = secure(Facade::start().await);
    let lines = br#"{"op":"put","key":"app/k","value":"v"}
        {"op":"get","key":"app/k"}
        {"op":"get","key":"k"}
        {"op":"delete","key":"aw==","encoding":"base64"}"#;
    for (token, expected) in [
        ("Bearer scoped", [204, 200, 403, 403]),
        ("Bearer read", [403, 200, 404, 403]),
    ] {
        let headers = [
            ("authorization", token),
            ("content-type", "application/x-ndjson"),
        ];
        let text = facade
            .ask("POST", "/kv/default/_batch", &headers, lines)
            .await
            .text();
        let status = |line| serde_json::from_str::<Value>(line).unwrap()["status"].clone();
        assert_eq!(text.lines().map(status).collect::<Vec<_>>(), expected);
    }
    for (target, status) in [
        ("/kv/def%61ult/%61pp%2Fk", 200),
        ("/kv/default/app", 403),
        ("/kv/default?prefix=app%2Fk", 200),
        ("/kv/default", 403),
        ("/kv/default?prefix=app", 403),
        ("/kv/default?prefix=app/&prefix=", 400),
        ("/kv/default?prefix&prefix=app/", 400),
        ("/kv/absent/app/k", 403),
    ] {
        assert_eq!(
            get(&facade, "scoped", target).await.status,
            status,
            "{target}"
        );
    }
}

#[tokio::test]
async fn revocation_ends_watches_and_unfinished_uploads() {
    let facade = secure(Facade::start().await);
    let token = ("authorization", "Bearer write");
    let (mut watch, mut upload) = (facade.client().await, facade.client().await);
    let put = request(
        "PUT",
        "/kv/default/k",
        &[token, ("expect", "100-continue")],
        b"v",
    );
    upload.send(&put[..put.len() - 1]).await;
    upload.until_text("HTTP/1.1 100 Continue\r\n\r\n").await;
    let headers = [token, ("if-none-match", "\"none\"")];
    watch
        .send(request("GET", "/kv/default/k?wait=5m", &headers, b""))
        .await;
    until("the watch", || facade.backend.count() > 0).await;
    edit(&facade, |auth| auth.revoke("write", 2).unwrap());
    upload.send("v").await;
    assert_eq!(upload.answer(false).await.status, 401);
    assert_eq!(watch.answer(false).await.status, 401);
    assert_eq!(get(&facade, "read", "/kv/default/k").await.status, 404);
}

#[tokio::test]
async fn rate_limits_apply_to_each_token_and_to_the_node() {
    for per_token in [true, false] {
        let facade = Facade::with(|settings| {
            settings.security.token_rate = NonZeroU32::new(per_token.into());
            settings.security.rate = NonZeroU32::new((!per_token).into());
        });
        let facade = secure(facade.await);
        let mut responses = Vec::new();
        for _ in 0..10 {
            responses.push(get(&facade, "read", "/kv/default/k").await);
        }
        assert_eq!(responses[0].status, 404);
        let limited = responses.iter().find(|r| r.status == 429).expect("a 429");
        assert_eq!(limited.problem(), "rate-limited");
        assert_eq!(limited.must("retry-after"), "1");
        assert_eq!(get(&facade, "read", "/health").await.status, 200);
        if per_token {
            assert_eq!(get(&facade, "write", "/kv/default/k").await.status, 404);
        }
    }
}

#[tokio::test]
async fn cross_origin_writes_are_refused() {
    let facade = Facade::start().await;
    let form = [
        ("origin", "http://127.0.0.1:3000"),
        ("sec-fetch-site", "same-site"),
    ];
    for headers in [&form[..], &form[..1], &[("origin", "null")]] {
        let repair = facade
            .admin()
            .await
            .ask("POST", "/repair", headers, b"")
            .await;
        assert_eq!(repair.problem(), "origin");
        let put = facade.ask("PUT", "/kv/default/k", headers, b"v").await;
        assert_eq!(put.problem(), "origin");
        assert_eq!(put.header("access-control-allow-origin"), None);
    }
    let own = [("origin", "http://localhost"), ("host", "localhost")];
    assert_eq!(
        facade.ask("PUT", "/kv/default/k", &own, b"v").await.status,
        204
    );
}

#[tokio::test]
async fn an_allowed_origin_gets_cors_and_still_needs_a_token() {
    let app = "https://app.example";
    let facade = secure(
        Facade::with(|settings| settings.security.cors_origins = vec![app.to_owned()]).await,
    );
    let mut headers = [
        ("origin", app),
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "authorization"),
    ];
    let target = "/kv/default/_batch";
    let preflight = facade.ask("OPTIONS", target, &headers, b"").await;
    assert_eq!(preflight.must("access-control-allow-methods"), "POST");
    assert_eq!(
        preflight.must("access-control-allow-headers"),
        "authorization"
    );
    let post = facade.ask("POST", target, &headers[..1], b"").await;
    assert_eq!(post.status, 401);
    assert_eq!(post.must("access-control-allow-origin"), app);
    headers[0].1 = "https://app.example.org";
    let other = facade.ask("OPTIONS", target, &headers, b"").await;
    assert_eq!(other.header("access-control-allow-origin"), None);
}

#[tokio::test]
async fn non_loopback_needs_tokens_unless_insecure() {
    for insecure in [false, true] {
        let mut settings = torc_shell::config::Layers::new().settings().unwrap();
        settings.http.set_ip([0, 0, 0, 0].into());
        settings.insecure = insecure;
        let handle = super::Backend::start(settings.into()).handle;
        let enforced = |side| {
            crate::server::access::identify(handle.keys(), side, [127, 0, 0, 1].into(), None)
                .enforced
        };
        assert_eq!(
            (enforced(Side::Data), enforced(Side::Admin)),
            (!insecure, false)
        );
    }
}

#[tokio::test]
async fn a_cursor_reveals_no_key_outside_the_scope() {
    let facade = Facade::start().await;
    for number in 0..200 {
        facade
            .put(&format!("/kv/default/hidden-{number}"), b"")
            .await;
    }
    let facade = secure(facade);
    // A listing that fails part-way returns the position that it had reached.
    for replies in 1..=20 {
        facade.backend.lists(Some(replies));
        let page = get(&facade, "scoped", "/kv/default?prefix=app/")
            .await
            .json();
        let cursor = URL_SAFE_NO_PAD.decode(page["cursor"].as_str().unwrap());
        assert!(!String::from_utf8_lossy(&cursor.unwrap()).contains("hidden"));
    }
}

#[tokio::test]
async fn revocation_ends_a_running_batch() {
    let facade = secure(Facade::start().await);
    let headers = [
        ("authorization", "Bearer read"),
        ("content-type", "application/x-ndjson"),
    ];
    let lines = "{\"op\":\"get\",\"key\":\"held\"}\n".repeat(3);
    let mut client = facade.client().await;
    client
        .send(request(
            "POST",
            "/kv/default/_batch",
            &headers,
            lines.as_bytes(),
        ))
        .await;
    until("the first line", || facade.backend.count() > 0).await;
    tokio::task::yield_now().await;
    edit(&facade, |auth| auth.revoke("read", 2).unwrap());
    facade.backend.release();
    let lines = super::lists::lines(client.answer(false).await.text().as_ref());
    let statuses: Vec<_> = lines.iter().map(|line| &line["status"]).collect();
    assert_eq!(statuses, [404, 401, 401]);
    assert_eq!(lines[2]["error"]["outcome"], "not-written");
    assert_eq!(facade.backend.count(), 1);
}

#[tokio::test]
async fn starting_node_never_uses_stale_tokens() {
    let facade = secure(Facade::start().await);
    let set_freshness = |freshness| facade.backend.set_freshness(freshness);

    set_freshness(Freshness::CatchingUp);
    assert_eq!(get(&facade, "none", "/health/live").await.status, 200);
    for (token, target) in [("read", "/kv/default/k"), ("new", "/kv/new/k")] {
        assert_eq!(get(&facade, token, target).await.status, 503);
    }
    let write = facade.ask("PUT", "/kv/default/k", &[], b"v").await;
    assert_eq!(write.json()["outcome"], "not-written");
    let catch_up = async {
        // Lets the request arrive first. If it comes later, it gets the same response.
        assert_eq!(get(&facade, "none", "/health/live").await.status, 200);
        edit(&facade, |auth| auth.revoke("read", 2).unwrap());
        set_freshness(Freshness::Unconfirmed);
    };
    let (waited, ()) = tokio::join!(get(&facade, "read", "/ring"), catch_up);
    assert_eq!(waited.status, 401);

    assert_eq!(get(&facade, "admin", "/ring").await.status, 200);
    assert_eq!(get(&facade, "admin", "/kv/default/k").await.status, 503);
}
