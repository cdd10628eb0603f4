//! `make up SECURE=1`.

use torc_e2e::wait;

use super::super::shell::{fail, root, sh};
use super::stack::{Compose, Stack, has_engine, succeed};
use super::{SEEN_MAX, check_containers, wait_scraped};

#[test]
fn every_service_works_with_tokens_and_tls() {
    if !has_engine() {
        return;
    }
    let mut stack = Stack::new(Compose::Two.or_other());
    stack.variables = vec![("SECURE", "1")];
    let output = stack.up("full");
    let ca = output
        .split_whitespace()
        .find(|word| word.contains("-ca.pem"))
        .expect("the CA's path")
        .trim_end_matches('.');
    let url = format!("https://{}/kv/default/k", stack.http);
    let curl = |options: &str| {
        sh(
            &root(),
            &format!("curl -sS -m 30 --noproxy '*' --cacert {ca} {options} {url}"),
        )
    };
    let token = "--oauth2-bearer $(cat docker/secrets/admin_token)";
    check_containers(&stack);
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
    wait::slowly_until("a worker to apply the write", SEEN_MAX, || {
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
        &stack,
        &[("torc", 3), ("torc-workers", 2), ("torc-autoscaler", 1)],
    );

    // Forgetting SECURE=1 must not turn TLS off.
    stack.variables.clear();
    stack.up("full");
    assert_eq!(succeed(&mut curl(token)), "queued");
    stack.down();
    assert_eq!(stack.resources(), [""; 0]);
}
