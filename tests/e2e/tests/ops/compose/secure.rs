//! `make up SECURE=1`.

use super::super::shell::{fail, root, sh};
use super::stack::{Stack, succeed};
use super::{SEEN_MAX, check_containers, poll, wait_scraped};

/// Starts the stack with `SECURE=1`. Its volumes must already hold the keys and values in `stored`.
pub(super) fn every_service_works_with_tokens_and_tls(stack: &mut Stack, stored: &[(&str, &str)]) {
    stack.variables = vec![("SECURE", "1")];
    let output = stack.up("full");
    let ca = output
        .split_whitespace()
        .find(|word| word.contains("-ca.pem"))
        .expect("the CA's path")
        .trim_end_matches('.');
    let address = stack.http;
    let curl_key = |key: &str, options: &str| {
        let url = format!("'https://{address}/kv/default/{key}?deadline=20s'");
        sh(
            &root(),
            &format!("curl -sS -m 30 --noproxy '*' --cacert {ca} {options} {url}"),
        )
    };
    let curl = |options: &str| curl_key("k", options);
    let token = "--oauth2-bearer $(cat docker/secrets/admin_token)";
    check_containers(stack);
    for (key, value) in stored {
        assert_eq!(succeed(&mut curl_key(key, token)), *value, "{key}");
    }
    assert!(fail(&mut curl("-f")).contains("401"));
    assert!(
        fail(&mut curl(
            "-f --oauth2-bearer $(cat docker/secrets/metrics_token)"
        ))
        .contains("403")
    );
    succeed(&mut curl(&format!(
        "-f --retry 20 {token} -X PUT -H 'Prefer: respond-async' -d queued"
    )));
    poll("a worker to apply the write", SEEN_MAX, || {
        match succeed(&mut curl(token)) {
            value if value == "queued" => Ok(()),
            other => Err(other),
        }
    });
    let tokens = |options: &str| {
        let url = format!("https://{}/tokens", stack.console);
        let curl = format!("curl -fsS -m 30 --noproxy '*' --cacert {ca} {options} {url}");
        sh(&root(), &curl)
    };
    assert!(fail(&mut tokens("")).contains("401"));
    assert!(succeed(&mut tokens(token)).contains("autoscaler"));
    wait_scraped(
        stack,
        &[("torc", 3), ("torc-workers", 2), ("torc-autoscaler", 1)],
    );

    // Forgetting SECURE=1 must not turn TLS off.
    stack.variables.clear();
    stack.up("full");
    assert_eq!(succeed(&mut curl(token)), "queued");
}
