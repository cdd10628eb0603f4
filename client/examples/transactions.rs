//! A transfer and a unique index. Start `torc demo`, then:
//!
//! `cargo run -p torc-client --example transactions [NODE]`
#![allow(clippy::print_stdout)]

use std::error::Error;

use torc_client::{BatchLine, Client, ClientConfig, Condition, TransactOptions};

const BUCKET: &str = "atomic";

type Failure = Box<dyn Error + Send + Sync>;

/// Moves money, exactly once, and never leaves a negative balance.
async fn transfer(client: &Client, from: &str, to: &str, amount: i64) -> Result<(), Failure> {
    let moving = client.transaction(BUCKET, |txn| async move {
        let balance = txn.get(from).await?.ok_or("no such account")?;
        if str::from_utf8(&balance)?.parse::<i64>()? < amount {
            return Err("insufficient funds".into());
        }
        txn.incr(from, -amount);
        txn.incr(to, amount);
        Ok(())
    });
    moving.await
}

/// Creates a user, unless the id or the address is taken. `emails/` is the unique index.
async fn sign_up(client: &Client, id: &str, email: &str) -> Result<bool, Failure> {
    let operations = [
        BatchLine::put(format!("users/{id}"), email).condition(&Condition::Absent),
        BatchLine::put(format!("emails/{email}"), id).condition(&Condition::Absent),
    ];
    let options = TransactOptions::default();
    match client.transact(BUCKET, &operations, &options).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_condition_failed() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn run(node: &str) -> Result<(), Failure> {
    let client = Client::new(ClientConfig::new([node]))?;
    let (ada, bob) = ("accounts/ada", "accounts/bob");
    let open = [BatchLine::put(ada, "100"), BatchLine::put(bob, "0")];
    let options = TransactOptions::default();
    client.transact(BUCKET, &open, &options).await?;
    for amount in [70, 70] {
        match transfer(&client, ada, bob, amount).await {
            Ok(()) => println!("moved {amount}"),
            Err(error) => println!("cannot move {amount}: {error}"),
        }
    }
    for id in ["1", "2"] {
        let created = sign_up(&client, id, "ada@example.org").await?;
        println!("user {id} created: {created}");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let node = std::env::args().nth(1).unwrap_or("127.0.0.1:8081".into());
    run(&node).await
}
