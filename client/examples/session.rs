//! A session whose renewal cannot undo a logout. Start `torc demo`, then:
//!
//! `cargo run -p torc-client --example session [NODE]`
#![allow(clippy::print_stdout)]

use std::time::Duration;

use torc_client::{Client, ClientConfig, Error, WriteOptions};

const BUCKET: &str = "atomic";
const KEY: &[u8] = b"sessions/42";

#[tokio::main]
async fn main() -> Result<(), Error> {
    let node = std::env::args().nth(1).unwrap_or("127.0.0.1:8081".into());
    run(&node).await
}

pub(crate) async fn run(node: &str) -> Result<(), Error> {
    let client = Client::new(ClientConfig::new([node]))?;
    let plain = WriteOptions::default();
    let expiring = WriteOptions {
        ttl: Some(Duration::from_secs(1_800)),
        ..plain.clone()
    };
    // Writes the session back with a new TTL, but only if it is unchanged since it was read.
    let renew = || {
        client.update(BUCKET, KEY, &expiring, |session| {
            Some(session?.bytes.clone())
        })
    };

    client.put(BUCKET, KEY, "user=7", &expiring).await?;
    println!("renewed after login: {}", renew().await?.is_some());

    // In whichever order these two arrive, the session is gone afterwards.
    tokio::try_join!(renew(), client.delete(BUCKET, KEY, &plain))?;
    println!("renewed after logout: {}", renew().await?.is_some());
    Ok(())
}
