//! Helpers for a cluster's queue, its workers and subscribers to its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use futures_util::StreamExt as _;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicRejectOptions,
    QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, LongString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, Consumer};
use serde_json::Value;
use torc_e2e::cluster::Node;
use torc_e2e::http::{Request, Response};
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::wait;

/// A generous timeout for conditions whose timing is not under test.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(240);
/// The timeout for a broker's response.
const RESPONSE_MAX: Duration = Duration::from_secs(10);

/// Returns a `torc.toml` that uses this queue.
pub(crate) fn config(rabbit: &Rabbit, more: &str) -> String {
    let brokers: Vec<_> = rabbit
        .addresses()
        .iter()
        .map(|address| format!("\"{address}\""))
        .collect();
    format!("[queue]\nbrokers = [{}]\n{more}\n", brokers.join(", "))
}

pub(crate) fn wait_connected(node: &Node) {
    wait::slowly_until("the node's queue", WAIT_MAX, || {
        match node.metric("torc_queue_connected", &[])? {
            Some(connected) if connected > 0.0 => Ok(()),
            other => Err(format!("{other:?}\n{}", node.log_end())),
        }
    });
}

/// Returns an asynchronous `PUT`.
pub(crate) fn put_async(target: &str, value: impl Into<Vec<u8>>) -> Request {
    Request::put(target, value).header("prefer", "respond-async")
}

/// Returns the write's status URL, if it was accepted.
pub(crate) fn location(response: &Response) -> Option<String> {
    let location = response.header("location").map(str::to_owned);
    (response.status == 202).then_some(location?)
}

/// Queues a write, and returns its status URL.
#[track_caller]
pub(crate) fn enqueue(node: &Node, target: &str) -> String {
    let response = node.ask(&put_async(target, "v")).expect("a response");
    location(&response).unwrap_or_else(|| panic!("{target}: {}", response.text()))
}

/// Returns a write's status from this node.
#[track_caller]
pub(crate) fn state(node: &Node, location: &str) -> Value {
    match node.ask(&Request::get(location)) {
        Ok(response) if response.status == 200 => response.json(),
        Ok(response) => panic!("{location}: {} {}", response.status, response.text()),
        Err(error) => panic!("{location}: {error}"),
    }
}

#[track_caller]
pub(crate) fn wait_state(node: &Node, location: &str, wanted: &str) -> Value {
    wait::until(&format!("{location} to be {wanted}"), WAIT_MAX, || {
        let status = node.ask(&Request::get(location))?.json();
        if status["state"] == wanted {
            Ok(status)
        } else {
            Err(status.to_string())
        }
    })
}

/// Waits until the queue is empty, as nodes see it.
pub(crate) fn wait_drained(node: &Node) {
    wait::slowly_until("the queue to be empty", WAIT_MAX, || {
        match node.metric("torc_queue_depth", &[])? {
            Some(depth) if depth < 0.5 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// The events received from the change feed so far, by key and in order of arrival.
#[derive(Clone, Default)]
pub(crate) struct EventLog(Arc<Mutex<BTreeMap<String, Vec<Value>>>>);

impl EventLog {
    fn add(&self, key: String, event: Value) {
        let mut feed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        feed.entry(key).or_default().push(event);
    }

    /// Returns the distinct published versions of a key.
    pub(crate) fn versions(&self, key: &str) -> BTreeSet<String> {
        let feed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let events = feed.get(key).map_or(&[][..], Vec::as_slice);
        let etag = |event: &Value| event["etag"].as_str().unwrap_or("?").to_owned();
        events.iter().map(etag).collect()
    }

    /// Returns all events of a key.
    pub(crate) fn events(&self, key: &str) -> Vec<Value> {
        let feed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        feed.get(key).cloned().unwrap_or_default()
    }

    pub(crate) fn wait_versions(&self, key: &str, count: usize) -> BTreeSet<String> {
        wait::until(&format!("{count} changes of {key}"), WAIT_MAX, || {
            let versions = self.versions(key);
            if versions.len() >= count {
                Ok(versions)
            } else {
                Err(format!("{versions:?}"))
            }
        })
    }
}

/// Subscribes to the change feed with a durable queue, and returns once the subscription is active. The subscriber runs
/// until the test process exits, and reconnects whenever the broker returns.
pub(crate) fn listen(broker: SocketAddr, pattern: &'static str) -> EventLog {
    let feed = EventLog::default();
    let (into, bound) = (feed.clone(), std::sync::mpsc::channel());
    thread::spawn(move || {
        let runtime = runtime();
        loop {
            let result = runtime.block_on(listen_once(broker, pattern, &into, &bound.0));
            if let Err(error) = result {
                eprintln!("the change subscriber: {error}");
            }
            thread::sleep(Duration::from_millis(300));
        }
    });
    bound
        .1
        .recv_timeout(WAIT_MAX)
        .unwrap_or_else(|error| panic!("cannot subscribe to changes: {error}"));
    feed
}

async fn listen_once(
    broker: SocketAddr,
    pattern: &str,
    into: &EventLog,
    bound: &std::sync::mpsc::Sender<()>,
) -> Result<(), String> {
    // A broker that has just started may accept the connection and then never respond.
    let subscription = tokio::time::timeout(RESPONSE_MAX, subscribe(broker, pattern)).await;
    let subscription = subscription.map_err(|_| "the broker does not respond".to_owned())?;
    let (_connection, _channel, mut deliveries) =
        subscription.map_err(|error| error.to_string())?;
    // The receiver is gone after the first subscription.
    let _ = bound.send(());
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery.map_err(|error| error.to_string())?;
        let event: Value = serde_json::from_slice(&delivery.data).unwrap_or_default();
        let key = event["key"].as_str().unwrap_or("?").to_owned();
        into.add(key, event);
        let acknowledged = delivery.ack(BasicAckOptions::default()).await;
        acknowledged.map_err(|error| error.to_string())?;
    }
    Ok(())
}

async fn subscribe(
    broker: SocketAddr,
    pattern: &str,
) -> Result<(Connection, Channel, Consumer), lapin::Error> {
    let connection = connect(broker).await?;
    let channel = connection.create_channel().await?;
    let mut table = FieldTable::default();
    let quorum = AMQPValue::LongString(LongString::from("quorum"));
    table.insert("x-queue-type".into(), quorum);
    let name = format!("listener {pattern}");
    let name = name.as_str();
    channel
        .queue_declare(name.into(), QueueDeclareOptions::durable(), table)
        .await?;
    let (options, none) = (QueueBindOptions::default(), FieldTable::default());
    channel
        .queue_bind(
            name.into(),
            "torc.changes".into(),
            pattern.into(),
            options,
            none,
        )
        .await?;
    let (options, none) = (BasicConsumeOptions::default(), FieldTable::default());
    let deliveries = channel
        .basic_consume(name.into(), "".into(), options, none)
        .await?;
    Ok((connection, channel, deliveries))
}

/// Publishes a message to the write queue directly, bypassing the nodes.
pub(crate) fn publish(broker: SocketAddr, message: &[u8]) {
    let sent = runtime().block_on(async {
        let connection = connect(broker).await?;
        let channel = connection.create_channel().await?;
        channel
            .basic_publish(
                "".into(),
                "torc.writes".into(),
                BasicPublishOptions::default(),
                message,
                BasicProperties::default().with_delivery_mode(2),
            )
            .await?
            .await?;
        connection.close(200, "done".into()).await
    });
    sent.unwrap_or_else(|error| panic!("publish: {error}"));
}

/// Takes a queue's first message and returns it, as a dying worker does, more often than any delivery limit allows.
pub(crate) fn exhaust_deliveries(broker: SocketAddr, queue: &str) {
    let done = runtime().block_on(async {
        let connection = connect(broker).await?;
        let channel = connection.create_channel().await?;
        for _ in 0..100 {
            let next = channel.basic_get(queue.into(), BasicGetOptions::default());
            if let Some(write) = next.await? {
                write.reject(BasicRejectOptions { requeue: true }).await?;
            }
        }
        connection.close(200, "done".into()).await
    });
    done.unwrap_or_else(|error| panic!("redeliver: {error}"));
}

/// Returns the number of messages that wait in a queue.
pub(crate) fn depth(broker: SocketAddr, queue: &str) -> usize {
    let count = runtime().block_on(async {
        let connection = connect(broker).await?;
        let channel = connection.create_channel().await?;
        let options = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let declared = channel.queue_declare(queue.into(), options, FieldTable::default());
        let count = declared.await?.message_count();
        connection.close(200, "done".into()).await.map(|()| count)
    });
    count.unwrap_or_else(|error| panic!("inspect {queue}: {error}")) as usize
}

/// Declares the queues as torc 0.3.0 does with this `queue.length`. Fails if they exist with other arguments.
pub(crate) fn declare_as_0_3_0(broker: SocketAddr, length: i64) {
    let text = |text: &str| AMQPValue::LongString(text.into());
    let arguments = [
        ("x-queue-type", text("quorum")),
        ("x-delivery-limit", AMQPValue::LongLongInt(50)),
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text("torc.writes.dead")),
        ("x-dead-letter-strategy", text("at-least-once")),
        ("x-overflow", text("reject-publish")),
        ("x-max-length", AMQPValue::LongLongInt(length)),
    ];
    let done = runtime().block_on(async {
        let connection = connect(broker).await?;
        let channel = connection.create_channel().await?;
        for (name, count) in [("torc.writes.dead", 1), ("torc.writes", arguments.len())] {
            let mut table = FieldTable::default();
            for (name, value) in &arguments[..count] {
                table.insert((*name).into(), value.clone());
            }
            let options = QueueDeclareOptions::durable();
            channel.queue_declare(name.into(), options, table).await?;
        }
        connection.close(200, "done".into()).await
    });
    done.unwrap_or_else(|error| panic!("declare: {error}"));
}

async fn connect(broker: SocketAddr) -> Result<Connection, lapin::Error> {
    let uri = format!("amqp://guest:guest@{broker}/%2f");
    Connection::connect(&uri, ConnectionProperties::default()).await
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap_or_else(|error| panic!("a runtime: {error}"))
}
