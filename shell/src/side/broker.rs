//! RabbitMQ: connects to the first broker that responds, and declares the queues and the exchange.
//!
//! All are durable: the quorum queues and the topic exchange `torc.changes`. A queue's arguments cannot change, and
//! must stay as they are for the sake of older nodes and workers, unless that would lose messages.

mod version;

use std::io;
use std::net::{Shutdown, TcpStream};
use std::ops::Deref;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use lapin::options::{
    BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions, QueueDeclareOptions,
};
use lapin::protocol::{AMQPErrorKind, AMQPSoftError};
use lapin::tcp::AMQPUriTcpExt as _;
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use lapin::{
    AsyncTcpStream, BasicProperties, Channel, Connection, ConnectionProperties, ErrorKind,
    ExchangeKind,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::SideError;
use crate::config;
use crate::logs::warn;

/// The queue of new writes.
pub(super) const WRITES: &str = "torc.writes";
/// The queue of writes that could not be stored at once. It has no maximum length: nodes count it against
/// `queue.length`.
pub(super) const WAITING: &str = "torc.writes.waiting";
/// The dead-letter queue.
pub(super) const DEAD: &str = "torc.writes.dead";
/// The queue to which workers move the dead letters, if [`DEAD`] has the default delivery limit of RabbitMQ 4.
pub(super) const FAILED: &str = "torc.writes.failed";
/// The exchange of the change feed.
pub(super) const CHANGES: &str = "torc.changes";
/// The delivery mode of a message that the broker keeps on disk.
pub(super) const PERSISTENT: u8 = 2;
/// Deliveries after which the broker dead-letters a message.
const DELIVERIES_MAX: i64 = 50;
/// A delivery limit that is never reached. With RabbitMQ 4's -1, version 3 would discard a message at its first return.
const DELIVERIES_UNLIMITED: i64 = i64::MAX;
/// Timeout for connecting to one broker, including the declarations.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long [`Brokers::reconnect`] relies on the last declarations.
const DECLARE_EVERY: Duration = Duration::from_secs(60);
/// Grace period for a connection's closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Heartbeat interval in seconds. A broker that is silent for twice as long is considered dead.
const HEARTBEAT_SECONDS: u16 = 5;

/// How to reach the brokers.
pub(super) struct Brokers {
    settings: config::Queue,
    password: String,
    tls: Option<Arc<rustls::ClientConfig>>,
    name: String,
    /// Index of the next broker to try.
    next: usize,
    has_warned: bool,
    declared: Option<Declared>,
}

/// When the queues were last declared, and the fields of that [`Line`].
#[derive(Clone, Copy)]
struct Declared {
    at: Instant,
    has_other_length: bool,
    has_limited_dead_queue: bool,
    has_failed_queue: bool,
}

/// An error connecting to a broker.
#[derive(Debug, thiserror::Error)]
pub(super) enum BrokerError {
    #[error("{broker}: {source}")]
    Lapin {
        broker: String,
        source: lapin::Error,
    },
    #[error("{broker} did not respond within {TIMEOUT:?}")]
    Silent { broker: String },
}

/// A connection to a broker. Its resources are freed soon after it is dropped, even if the broker hangs.
pub(super) struct Line {
    connection: Connection,
    #[allow(dead_code, reason = "dropped with the connection")]
    socket: Socket,
    /// [`WRITES`] was declared with a maximum length other than `queue.length`. AMQP does not tell which.
    pub(super) has_other_length: bool,
    /// [`DEAD`] was declared by an earlier release or broker, and discards a letter that is put back 21 times.
    pub(super) has_limited_dead_queue: bool,
    /// Whether [`FAILED`] exists, and the user is permitted to use it.
    pub(super) has_failed_queue: bool,
}

impl Deref for Line {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

/// Shuts down a connection's socket when dropped, after a grace period for the closing handshake. lapin serves each
/// connection on a thread that waits for the broker without a timeout, so a broker that accepts connections and then
/// hangs would leak a thread per attempt.
#[derive(Default)]
struct Socket(Arc<Mutex<Wire>>);

#[derive(Default)]
enum Wire {
    #[default]
    Dialling,
    Open(TcpStream),
    Cut,
}

impl Wire {
    fn hold(&mut self, stream: &tokio::net::TcpStream) -> io::Result<()> {
        if matches!(self, Self::Cut) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        *self = Self::Open(stream.as_fd().try_clone_to_owned()?.into());
        Ok(())
    }

    fn cut(&mut self) {
        if let Self::Open(stream) = std::mem::replace(self, Self::Cut) {
            // The socket may already be closed.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let wire = Arc::clone(&self.0);
        let Ok(runtime) = Handle::try_current() else {
            return wire.lock().cut();
        };
        runtime.spawn(async move {
            sleep(CLOSE_TIMEOUT).await;
            wire.lock().cut();
        });
    }
}

impl Brokers {
    pub(super) fn new(settings: config::Queue, name: &str) -> Result<Self, SideError> {
        let password = match &settings.password_file {
            Some(path) => super::password(path)?,
            None => "guest".to_owned(),
        };
        Ok(Self {
            tls: super::tls_config(&settings.tls)?,
            settings,
            password,
            name: name.to_owned(),
            next: 0,
            has_warned: false,
            declared: None,
        })
    }

    /// Connects to the next broker in turn, and declares the queues and the exchange. A failure is not always the
    /// broker's fault, so the caller should back off before retrying.
    pub(super) async fn connect(&mut self) -> Result<(Line, Channel), BrokerError> {
        self.declared = None;
        self.reconnect().await
    }

    /// Like [`Self::connect`], but does not repeat recent declarations: the broker logs each one that it refuses.
    pub(super) async fn reconnect(&mut self) -> Result<(Line, Channel), BrokerError> {
        let at = self.next % self.settings.brokers.len().max(1);
        self.next = self.next.wrapping_add(1);
        let broker = self.settings.brokers.get(at).cloned().unwrap_or_default();
        match timeout(TIMEOUT, self.open(&broker)).await {
            Ok(Ok(open)) => {
                // After a brief outage, try the working broker first.
                self.next = at;
                let is_unsafe = open.0.has_limited_dead_queue && !open.0.has_failed_queue;
                if is_unsafe && !std::mem::replace(&mut self.has_warned, true) {
                    warn!(
                        queue = FAILED,
                        "the RabbitMQ user lacks permissions for the queue of failed writes; without it, RabbitMQ 4 discards a failed write that is read and put back 21 times"
                    );
                }
                Ok(open)
            }
            Ok(Err(source)) => Err(BrokerError::Lapin { broker, source }),
            Err(_) => Err(BrokerError::Silent { broker }),
        }
    }

    /// The broker last tried.
    pub(super) fn last(&self) -> &str {
        let at = self.next % self.settings.brokers.len().max(1);
        self.settings.brokers.get(at).map_or("", String::as_str)
    }

    /// Makes the next attempt start with a different broker than the last connected one.
    pub(super) fn skip(&mut self) {
        self.next = self.next.wrapping_add(1);
    }

    async fn open(&mut self, broker: &str) -> Result<(Line, Channel), lapin::Error> {
        let (host, port) = broker.rsplit_once(':').unwrap_or((broker, ""));
        let uri = AMQPUri {
            scheme: AMQPScheme::AMQP,
            authority: AMQPAuthority {
                userinfo: AMQPUserInfo {
                    username: self.settings.user.clone(),
                    password: self.password.clone(),
                },
                host: host
                    .trim_start_matches('[')
                    .trim_end_matches(']')
                    .to_owned(),
                port: port.parse().unwrap_or(5672),
            },
            vhost: self.settings.vhost.clone(),
            query: AMQPQueryString {
                heartbeat: Some(HEARTBEAT_SECONDS),
                connection_timeout: Some(TIMEOUT.as_millis() as u64),
                ..AMQPQueryString::default()
            },
        };
        let name = LongString::from(format!("torc {}", self.name));
        let properties = ConnectionProperties::default().with_connection_name(name);
        let socket = Socket::default();
        let wire = Arc::clone(&socket.0);
        let (tls, authority) = (self.tls.clone(), uri.authority.clone());
        let dial = Connection::connector(
            uri,
            lapin::runtime::default_runtime()?,
            async move |uri, runtime| {
                let stream = timeout(TIMEOUT, uri.connect_async(&runtime))
                    .await
                    .map_err(io::Error::from)??;
                if let AsyncTcpStream::Plain(plain) = &stream {
                    wire.lock().hold(plain.get_ref())?;
                }
                // TLS starts only now, so that the socket can also be shut during the handshake.
                let Some(tls) = tls.clone() else {
                    return Ok(stream);
                };
                Ok(stream.into_rustls(&tls.into(), &uri.authority.host).await?)
            },
            properties,
        );
        let connection = dial.await?;
        let recent = self.declared.filter(|it| it.at.elapsed() < DECLARE_EVERY);
        let mut line = Line {
            connection,
            socket,
            has_other_length: recent.is_some_and(|it| it.has_other_length),
            has_limited_dead_queue: recent.is_some_and(|it| it.has_limited_dead_queue),
            has_failed_queue: recent.is_some_and(|it| it.has_failed_queue),
        };
        let channel = if recent.is_some() {
            line.create_channel().await?
        } else {
            let has_default_limit = version::major(&authority, self.tls.clone()).await? >= 4;
            let channel = self.declare(&mut line, has_default_limit).await?;
            self.declared = Some(Declared {
                at: Instant::now(),
                has_other_length: line.has_other_length,
                has_limited_dead_queue: line.has_limited_dead_queue,
                has_failed_queue: line.has_failed_queue,
            });
            channel
        };
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        Ok((line, channel))
    }

    /// Declares the queues and the exchange, and returns a usable channel.
    async fn declare(
        &self,
        line: &mut Line,
        has_default_limit: bool,
    ) -> Result<Channel, lapin::Error> {
        let channel = declare_dead_letters(line, has_default_limit).await?;
        let options = ExchangeDeclareOptions {
            durable: true,
            ..ExchangeDeclareOptions::default()
        };
        channel
            .exchange_declare(
                CHANGES.into(),
                ExchangeKind::Topic,
                options,
                FieldTable::default(),
            )
            .await?;
        let length = i64::try_from(self.settings.length).unwrap_or(i64::MAX);
        let mut arguments = vec![
            ("x-delivery-limit", AMQPValue::LongLongInt(DELIVERIES_MAX)),
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text(DEAD)),
            // The broker keeps a dead-lettered message until the other queue has it. This requires reject-publish,
            // which also tells the publisher that the queue is full.
            ("x-dead-letter-strategy", text("at-least-once")),
            ("x-overflow", text("reject-publish")),
        ];
        declare_queue(&channel, WAITING, &arguments).await?;
        arguments.push(("x-max-length", AMQPValue::LongLongInt(length)));
        match declare_queue(&channel, WRITES, &arguments).await {
            Ok(()) => Ok(channel),
            Err(error) if is_refusal(&error, AMQPSoftError::PRECONDITIONFAILED) => {
                line.has_other_length = true;
                // The error has closed the first channel.
                let channel = line.create_channel().await?;
                depth(&channel, WRITES).await?;
                Ok(channel)
            }
            Err(error) => Err(error),
        }
    }
}

/// Declares the queues of dead letters, and returns a usable channel.
async fn declare_dead_letters(
    line: &mut Line,
    has_default_limit: bool,
) -> Result<Channel, lapin::Error> {
    let mut channel = line.create_channel().await?;
    let unlimited = [(
        "x-delivery-limit",
        AMQPValue::LongLongInt(DELIVERIES_UNLIMITED),
    )];
    let arguments = if has_default_limit {
        &unlimited[..]
    } else {
        &[]
    };
    // Each refusal closes the channel.
    match declare_queue(&channel, DEAD, arguments).await {
        Err(error) if is_refusal(&error, AMQPSoftError::PRECONDITIONFAILED) => {
            line.has_limited_dead_queue = has_default_limit;
            channel = line.create_channel().await?;
            depth(&channel, DEAD).await?;
        }
        declared => declared?,
    }
    if has_default_limit {
        // It may still hold letters after an operator has replaced the limited queue.
        match declare_queue(&channel, FAILED, &unlimited).await {
            Ok(()) => line.has_failed_queue = true,
            Err(error) if is_refusal(&error, AMQPSoftError::ACCESSREFUSED) => {
                channel = line.create_channel().await?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(channel)
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(text))
}

async fn declare_queue(
    channel: &Channel,
    name: &'static str,
    arguments: &[(&str, AMQPValue)],
) -> Result<(), lapin::Error> {
    let mut table = FieldTable::default();
    table.insert("x-queue-type".into(), text("quorum"));
    for (name, value) in arguments {
        table.insert(ShortString::from(*name), value.clone());
    }
    let options = QueueDeclareOptions::durable();
    channel.queue_declare(name.into(), options, table).await?;
    Ok(())
}

/// Whether the broker closed the channel for this reason.
pub(super) fn is_refusal(error: &lapin::Error, reason: AMQPSoftError) -> bool {
    let refusal = AMQPErrorKind::Soft(reason);
    matches!(error.kind(), ErrorKind::ProtocolError(error) if *error.kind() == refusal)
}

/// The messages in [`WRITES`], [`WAITING`], [`DEAD`] and [`FAILED`], and the consumers of the first.
pub(super) struct Counts {
    pub(super) new: u64,
    pub(super) waiting: u64,
    pub(super) dead: u64,
    pub(super) failed: u64,
    pub(super) workers: u64,
}

pub(super) async fn counts(line: &Line, channel: &Channel) -> Result<Counts, lapin::Error> {
    let writes = inspect(channel, WRITES).await?;
    Ok(Counts {
        new: writes.message_count().into(),
        waiting: depth(channel, WAITING).await?,
        dead: depth(channel, DEAD).await?,
        failed: if line.has_failed_queue {
            depth(channel, FAILED).await?
        } else {
            0
        },
        workers: writes.consumer_count().into(),
    })
}

/// How many messages wait in a queue.
pub(super) async fn depth(channel: &Channel, queue: &'static str) -> Result<u64, lapin::Error> {
    Ok(inspect(channel, queue).await?.message_count().into())
}

pub(super) async fn inspect(
    channel: &Channel,
    queue: &'static str,
) -> Result<lapin::Queue, lapin::Error> {
    let options = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::durable()
    };
    channel
        .queue_declare(queue.into(), options, FieldTable::default())
        .await
}

/// Reveals a broker's alarms, which it announces only to connections that publish during them.
#[derive(Default)]
pub(super) struct AlarmProbe(Option<Channel>);

impl AlarmProbe {
    /// Publishes an empty message and rolls it back, so that it is neither delivered nor counted as unroutable.
    pub(super) async fn send(&mut self, connection: &Connection) -> Result<(), lapin::Error> {
        let channel = if let Some(channel) = &self.0 {
            channel.clone()
        } else {
            let channel = connection.create_channel().await?;
            channel.tx_select().await?;
            self.0.insert(channel).clone()
        };
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let sent = channel.basic_publish("".into(), "torc.probe".into(), options, &[], properties);
        sent.await?;
        channel.tx_rollback().await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Threads of this process that serve a connection to a broker.
    fn threads() -> usize {
        let tasks = fs::read_dir("/proc/self/task").unwrap();
        let names =
            tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
        names
            .filter(|name| name.starts_with("lapin-io-loop"))
            .count()
    }

    #[tokio::test]
    async fn silent_broker_does_not_leak_a_thread() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let settings = config::Queue {
            brokers: vec![address.clone()],
            vhost: "/".to_owned(),
            user: "guest".to_owned(),
            password_file: None,
            tls: config::SideTls::Off,
            length: 1_000,
            lifetime: Duration::from_secs(60),
            changes: false,
            changes_max: 0,
        };
        let mut brokers = Brokers::new(settings, "n").unwrap();
        let attempt = tokio::spawn(async move { brokers.open(&address).await.map(drop) });
        let (mut silent, _) = listener.accept().await.unwrap();
        let mut header = [0; 8];
        silent.read_exact(&mut header).await.unwrap();
        assert_eq!((&header, threads()), (b"AMQP\0\0\x09\x01", 1));
        attempt.abort();
        assert!(attempt.await.unwrap_err().is_cancelled());
        assert_eq!(
            silent.read(&mut header).await.unwrap(),
            0,
            "the socket is shut"
        );
        let end = Instant::now() + 4 * TIMEOUT;
        while threads() > 0 {
            assert!(Instant::now() < end, "the thread leaked");
            sleep(Duration::from_millis(5)).await;
        }
    }
}
