//! A shopping cart that loses no item to concurrent updates. Start `torc demo`, then:
//!
//! `cargo run -p torc-client --example cart [NODE]`

#![allow(clippy::print_stdout)]

use std::collections::BTreeSet;

use torc_client::{Client, ClientConfig, Error, ReadOptions, Value, WriteOptions};

const BUCKET: &str = "carts";
const KEY: &[u8] = b"customers/42";

/// A cart has one item on each line, and concurrent carts merge by union.
fn items(carts: &[Value]) -> BTreeSet<&str> {
    carts
        .iter()
        .filter_map(|cart| str::from_utf8(&cart.bytes).ok())
        .flat_map(str::lines)
        .collect()
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let node = std::env::args().nth(1).unwrap_or("127.0.0.1:8081".into());
    run(&node).await
}

pub(crate) async fn run(node: &str) -> Result<(), Error> {
    let client = Client::new(ClientConfig::new([node]))?;
    let (reading, writing) = (ReadOptions::default(), WriteOptions::default());
    let add = |item: &'static str| {
        client.resolve(BUCKET, KEY, &reading, &writing, move |carts| {
            let mut cart = items(carts);
            cart.insert(item);
            Vec::from_iter(cart).join("\n")
        })
    };

    // Two devices update the cart at once. The next update merges their versions.
    tokio::try_join!(add("milk"), add("bread"))?;
    let carts = client.get_siblings(BUCKET, KEY, &reading).await?.values;
    println!("versions: {}, items: {:?}", carts.len(), items(&carts));
    add("eggs").await?;
    let carts = client.get_siblings(BUCKET, KEY, &reading).await?.values;
    println!("versions: {}, items: {:?}", carts.len(), items(&carts));
    Ok(())
}
