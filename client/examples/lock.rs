//! Three workers take turns under one lock. Start `torc demo`, then:
//!
//! `cargo run -p torc-client --example lock [NODE]`
#![allow(clippy::print_stdout)]

use std::error::Error;
use std::time::Duration;

use torc_client::{Client, ClientConfig};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = std::env::args().nth(1).unwrap_or("127.0.0.1:8081".into());
    run(&node).await
}

pub(crate) async fn run(node: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::new(ClientConfig::new([node]))?;
    tokio::try_join!(work(&client, 1), work(&client, 2), work(&client, 3))?;
    Ok(())
}

async fn work(client: &Client, worker: u32) -> Result<(), Box<dyn Error>> {
    let (ttl, wait) = (Duration::from_secs(10), Duration::from_secs(60));
    let lease = client.lock("atomic", b"locks/report", ttl, wait).await?;
    let mut lease = lease.ok_or("the lock is still taken")?;
    // Send the token with every write to the protected resource, which must refuse lower ones.
    println!(
        "worker {worker} holds the lock with token {}",
        lease.token()
    );
    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(200)) => println!("worker {worker} is done"),
        lost = lease.keep_alive() => return Err(lost.into()),
    }
    lease.release().await?;
    Ok(())
}
