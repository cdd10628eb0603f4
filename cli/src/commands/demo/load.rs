//! A light background load, which makes the effect of killing nodes visible.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use torc_client::{Client, ClientConfig, ReadOptions, WriteOptions, plural};

use crate::support::output;

/// Interval between requests: 50 per second.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between status lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Number of keys that are written and read.
const KEYS: u32 = 1_000;

/// A running load.
#[derive(Debug)]
pub(crate) struct Load {
    task: JoinHandle<()>,
}

pub(crate) fn start(addresses: &[String]) -> anyhow::Result<Load> {
    let client = Client::new(ClientConfig::new(addresses.iter().cloned()))?;

    Ok(Load {
        task: tokio::spawn(run(client)),
    })
}

impl Load {
    pub(crate) async fn stop(self) {
        self.task.abort();
        // The error only reports the cancellation.
        let _ = self.task.await;
    }
}

async fn run(client: Client) {
    let (mut done, mut failed) = (0_u64, 0_u64);
    let mut pace = tokio::time::interval(REQUEST_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut report = tokio::time::interval(REPORT_INTERVAL);
    report.tick().await;
    loop {
        tokio::select! {
            _ = pace.tick() => {
                failed += u64::from(request(&client).await.is_err());
                done += 1;
            }
            _ = report.tick() => {
                // The demo detects a closed standard output elsewhere.
                let _ = output::line(format!("load: {}, {failed} failed", plural(done, "request")));
            }
        }
    }
}

/// Sends a write or a read, with equal probability. Requests are sequential, so a slow cluster gets fewer.
async fn request(client: &Client) -> Result<(), torc_client::Error> {
    let key = format!("load/{}", rand::random_range(0..KEYS));
    if rand::random() {
        let value = rand::random::<u64>().to_string();
        client
            .put("default", key.as_bytes(), value, &WriteOptions::default())
            .await
            .map(drop)
    } else {
        client
            .get("default", key.as_bytes(), &ReadOptions::default())
            .await
            .map(drop)
    }
}
