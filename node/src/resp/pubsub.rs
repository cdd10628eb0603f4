//! `PUBLISH`, `PUBSUB`, and the commands that change a connection's subscriptions.

use bytes::Bytes;
use torc_redis::args::is;
use torc_redis::glob::Glob;
use torc_redis::{Error, Protocol, Reply};

use super::commands::{Command, Kind};
use super::session::Session;
use crate::service::keys::{Access, KeyError, Subscriber, authorize_channel};

/// Maximum number of channels in `PUBSUB NUMSUB`.
const COUNTED_MAX: usize = 10_000;

impl Session {
    /// Returns whether it may only change its subscriptions. RESP3 tells messages from replies, so it has no such mode.
    pub(super) fn is_only_subscriber(&self) -> bool {
        self.protocol == Protocol::Resp2 && self.subscription_count() > 0
    }

    fn subscription_count(&self) -> usize {
        self.subscriber.as_ref().map_or(0, Subscriber::len)
    }

    /// Refuses a command that a subscriber may not send.
    pub(super) fn check_subscriber(&self, command: &Command) -> Result<(), Error> {
        let is_allowed = matches!(
            command.kind,
            Kind::Subscribe { .. } | Kind::Quit | Kind::Reset
        );
        if !self.is_only_subscriber() || is_allowed || command.name == "ping" {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            command.name
        )))
    }

    pub(super) async fn publish(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let _slot = self.admit(Access::Write)?;
        authorize_channel(&self.caller, Access::Write, self.bucket_name(), &args[0])?;
        self.bucket().await?.require_collections()?;
        let limit = self.keys().element_bytes_max();
        if args[1].len() > limit {
            return Err(KeyError::ValueTooLarge(limit).into());
        }
        let messages = vec![(args[0].clone(), args[1].clone())];
        let counts = self.keys().channels().publish(self.bucket_name(), messages);
        Ok(Reply::count(counts.await[0]))
    }

    pub(super) async fn pubsub(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let _slot = self.admit(Access::Read)?;
        self.bucket().await?.require_collections()?;
        let (keys, all) = (self.keys(), Bytes::from_static(b"*"));
        Ok(match args {
            [name, channels @ ..] if is(name, "numsub") && channels.len() <= COUNTED_MAX => {
                let counts = keys.channels().count_subscribers(
                    &self.caller,
                    self.bucket_name(),
                    channels,
                    false,
                );
                let pairs = channels.iter().zip(counts.await?);
                let pairs =
                    pairs.map(|(name, count)| [Reply::Bulk(name.clone()), Reply::count(count)]);
                Reply::Array(pairs.flatten().collect())
            }
            [name, filter @ ..] if is(name, "channels") && filter.len() <= 1 => {
                let filter = filter.first().cloned().unwrap_or(all);
                torc_redis::args::glob(&filter)?;
                Reply::bulks(
                    keys.channels()
                        .subscribed_names(&self.caller, false, filter)
                        .await?,
                )
            }
            [name] if is(name, "numpat") => Reply::count(
                keys.channels()
                    .subscribed_names(&self.caller, true, all)
                    .await?
                    .len(),
            ),
            _ => {
                return Err(Error::subcommand(
                    &args[0],
                    "PUBSUB CHANNELS, NUMSUB and NUMPAT",
                ));
            }
        })
    }

    /// Adds subscriptions. All confirmations but the last go to `self.pushes`.
    pub(super) async fn subscribe(
        &mut self,
        command: &Command,
        names: &[Bytes],
        is_pattern: bool,
    ) -> Result<Reply, Error> {
        let _slot = self.admit(Access::Read)?;
        self.bucket().await?.require_collections()?;
        for name in names {
            authorize_channel(&self.caller, Access::Read, self.bucket_name(), name)?;
            if let Some(glob) = is_pattern.then(|| Glob::new(name)).flatten() {
                authorize_channel(
                    &self.caller,
                    Access::Read,
                    self.bucket_name(),
                    &glob.prefix(),
                )?;
            }
        }
        let earlier = self.subscriber.take();
        let subscriber =
            earlier.unwrap_or_else(|| Subscriber::new(self.keys(), self.id, &self.caller));
        let subscriber = self.subscriber.insert(subscriber);
        for name in names {
            subscriber.add(name, is_pattern)?;
            self.pushes
                .push(confirmation(command, Some(name), subscriber.len()));
        }
        Ok(self.pushes.pop().unwrap_or(Reply::Null))
    }

    /// Removes subscriptions, or all of one kind. The messages that have arrived precede the confirmations.
    pub(super) fn unsubscribe(
        &mut self,
        command: &Command,
        names: &[Bytes],
        is_pattern: bool,
    ) -> Reply {
        let names = match &self.subscriber {
            Some(subscriber) if names.is_empty() => subscriber.names(is_pattern),
            _ => names.to_vec(),
        };
        let mut confirmations = Vec::new();
        for name in &names {
            if let Some(subscriber) = &mut self.subscriber {
                subscriber.remove(name, is_pattern);
            }
            confirmations.push(confirmation(command, Some(name), self.subscription_count()));
        }
        // The connection notices an overflow at its next check.
        while let Ok(Some(message)) = self.next_message() {
            self.pushes.push(message);
        }
        let last = confirmations.pop();
        self.pushes.append(&mut confirmations);
        last.unwrap_or_else(|| confirmation(command, None, self.subscription_count()))
    }

    /// Returns the oldest message that has arrived. Fails once messages were dropped.
    pub(super) fn next_message(&self) -> Result<Option<Reply>, ()> {
        while let Some(message) = self
            .subscriber
            .as_ref()
            .map_or(Ok(None), Subscriber::take)?
        {
            // The connection may have changed its token since it subscribed.
            if authorize_channel(
                &self.caller,
                Access::Read,
                &message.bucket,
                &message.channel,
            )
            .is_ok()
            {
                let kind = if message.pattern.is_some() {
                    "pmessage"
                } else {
                    "message"
                };
                let strings = [kind.into()].into_iter().chain(message.pattern);
                let strings = strings.chain([message.channel, message.payload]);
                return Ok(Some(Reply::Push(strings.map(Reply::Bulk).collect())));
            }
        }
        Ok(None)
    }

    /// Waits until there may be a message. It is cancel safe.
    pub(super) async fn message_arrival(&self) {
        match &self.subscriber {
            Some(subscriber) => subscriber.arrival().await,
            None => std::future::pending().await,
        }
    }
}

fn confirmation(command: &Command, name: Option<&Bytes>, count: usize) -> Reply {
    let kind = Reply::bulk(command.name);
    Reply::Push(vec![kind, name.cloned().into(), Reply::count(count)])
}
