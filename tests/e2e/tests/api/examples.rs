//! The examples of the Rust client, against the buckets that `torc demo` creates.
#![allow(dead_code, reason = "each example has a `main`")]

#[path = "../../../../client/examples/cart.rs"]
mod cart;
#[path = "../../../../client/examples/lock.rs"]
mod lock;
#[path = "../../../../client/examples/session.rs"]
mod session;
#[path = "../../../../client/examples/transactions.rs"]
mod transactions;

use torc_e2e::cluster::{Cluster, Options};
use torc_e2e::http::Request;

use super::cas::{CONFIG, expect};

#[test]
fn the_examples_run() {
    let options = Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(3, options);
    cluster.create_bucket_in_mode("carts", "siblings");
    cluster.create_bucket_in_mode("atomic", "linearizable");
    let node = &cluster.nodes[0];
    let address = node.http.to_string();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");

    runtime.block_on(cart::run(&address)).expect("cart");
    let cart = expect(node, &Request::get("/kv/carts/customers/42"), 200);
    assert_eq!(cart.text(), "bread\neggs\nmilk");

    runtime.block_on(lock::run(&address)).expect("lock");
    expect(node, &Request::get("/kv/atomic/locks/report"), 404);

    runtime.block_on(session::run(&address)).expect("session");
    expect(node, &Request::get("/kv/atomic/sessions/42"), 404);

    runtime
        .block_on(transactions::run(&address))
        .expect("transactions");
    let bob = expect(node, &Request::get("/kv/atomic/accounts/bob"), 200);
    assert_eq!(bob.text(), "70");
    expect(node, &Request::get("/kv/atomic/users/1"), 200);
    expect(node, &Request::get("/kv/atomic/users/2"), 404);
}
