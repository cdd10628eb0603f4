//! `PUBLISH`, `PUBSUB`, and the commands that change a connection's subscriptions.

use std::sync::Arc;

use bytes::Bytes;
use torc_redis::args::is;
use torc_redis::glob::Glob;
use torc_redis::{Error, Protocol, Reply, quoted};
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::service::keys::{Access, ITEM_WORK, KeyError, authorize_channel};

use super::commands::{Command, Kind};
use super::session::{Session, args_bytes};
use crate::state::{Inbox, Subscriber, is_keyspace_channel};

/// Maximum number of channels in `PUBSUB NUMSUB`.
const COUNTED_MAX: usize = 10_000;
/// The memory of the confirmation or the count for one name, in bytes.
const NAME_BYTES: usize = 256;
/// The start of the patterns with which Traefik waits for keyspace notifications. After an error, it logs that and polls.
/// Other such subscriptions are only reported, because programs that do not depend on them may fail on an error.
const REFUSED_PATTERN: &[u8] = b"__keyspace*:";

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
        let channels = &self.shared.state.channels;
        let count = channels.try_publish(self.bucket_name(), &args[0], &args[1]);
        Ok(Reply::count(count.await?))
    }

    pub(super) async fn pubsub(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let _slot = self.admit(Access::Read)?;
        self.bucket().await?.require_collections()?;
        let all = Bytes::from_static(b"*");
        Ok(match args {
            [name, channels @ ..] if is(name, "numsub") => {
                if channels.len() > COUNTED_MAX {
                    return Err(Error::limit(format!(
                        "PUBSUB NUMSUB takes at most {COUNTED_MAX} channels"
                    )));
                }
                let _share = self.reserve_for_names(channels.len())?;
                let counts = self.shared.state.channels.count_subscribers(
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
                    self.shared
                        .state
                        .channels
                        .subscribed_names(&self.caller, false, filter)
                        .await?,
                )
            }
            [name] if is(name, "numpat") => Reply::count(
                self.shared
                    .state
                    .channels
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
        if let Some(name) = names.iter().find(|name| is_keyspace_channel(name)) {
            let problem = format!(
                "torc sends no keyspace notifications, so '{}' gets none; poll, or use the change stream",
                quoted(name)
            );
            self.warn(&problem);
            if is_pattern && names.iter().all(|it| it.starts_with(REFUSED_PATTERN)) {
                return Err(Error::limit(problem));
            }
        }
        let _share = self.reserve_for_names(names.len())?;
        // Each byte of a pattern may fill a column of its table.
        let work = args_bytes(names) * if is_pattern { ITEM_WORK / 4 } else { 8 };
        let (keys, timeout) = (self.keys().clone(), self.request().timeout);
        let add = || self.add_subscriptions(command, names, is_pattern);
        keys.compute(work, timeout, add).await?
    }

    fn add_subscriptions(
        &mut self,
        command: &Command,
        names: &[Bytes],
        is_pattern: bool,
    ) -> Result<Reply, Error> {
        let bucket = self.bucket_name();
        for name in names {
            authorize_channel(&self.caller, Access::Read, bucket, name)?;
            if is_pattern {
                authorize_channel(&self.caller, Access::Read, bucket, &Glob::prefix_of(name))?;
            }
        }
        let earlier = self.subscriber.take();
        let subscriber = earlier.unwrap_or_else(|| {
            Subscriber::new(self.keys(), &self.shared.state.channels, &self.caller)
        });
        let counts = self.subscriber.insert(subscriber).add(names, is_pattern)?;
        let confirm = |(name, count)| confirmation(command, Some(name), count);
        self.pushes.extend(names.iter().zip(counts).map(confirm));
        Ok(self.pushes.pop().unwrap_or(Reply::Null))
    }

    /// Removes subscriptions, or all of one kind. The messages that have arrived precede the confirmations.
    pub(super) async fn unsubscribe(
        &mut self,
        command: &Command,
        names: &[Bytes],
        is_pattern: bool,
    ) -> Result<Reply, Error> {
        // Ending a subscription frees more than its confirmation takes.
        let held = self.subscription_count();
        let _share = self.reserve_for_names(names.len().saturating_sub(held))?;
        let work = ITEM_WORK * if names.is_empty() { held } else { names.len() };
        let (keys, timeout) = (self.keys().clone(), self.request().timeout);
        let remove = || self.remove_subscriptions(command, names, is_pattern);
        Ok(keys.compute(work, timeout, remove).await?)
    }

    fn remove_subscriptions(
        &mut self,
        command: &Command,
        names: &[Bytes],
        is_pattern: bool,
    ) -> Reply {
        let names = match &self.subscriber {
            Some(subscriber) if names.is_empty() => subscriber.names(is_pattern),
            _ => names.to_vec(),
        };
        for name in &names {
            if let Some(subscriber) = &mut self.subscriber {
                subscriber.remove(name, is_pattern);
            }
            self.pushes
                .push(confirmation(command, Some(name), self.subscription_count()));
        }
        if let Some(inbox) = self.inbox() {
            inbox.mark_due();
        }
        let last = self.pushes.pop();
        last.unwrap_or_else(|| confirmation(command, None, self.subscription_count()))
    }

    fn reserve_for_names(&self, count: usize) -> Result<Share, KeyError> {
        let bytes = (count * NAME_BYTES).saturating_sub(SMALL);
        self.keys()
            .reserve(bytes.min(self.keys().memory().capacity() / 4))
    }

    pub(super) fn inbox(&self) -> Option<&Arc<Inbox>> {
        self.subscriber.as_ref().map(Subscriber::inbox)
    }

    /// Returns the oldest message that has arrived. Fails once messages were dropped.
    pub(super) fn next_message(&self) -> Result<Option<Reply>, ()> {
        let Some(inbox) = self.inbox() else {
            return Ok(None);
        };
        // The connection may have changed its token since it subscribed.
        let next = inbox.take(|it| {
            authorize_channel(&self.caller, Access::Read, &it.bucket, &it.channel).is_ok()
        })?;
        Ok(next.map(|(pattern, message)| {
            let kind = if pattern.is_some() {
                "pmessage"
            } else {
                "message"
            };
            let strings = [kind.into()].into_iter().chain(pattern.as_deref().cloned());
            let strings = strings.chain([message.channel.clone(), message.payload.clone()]);
            Reply::Push(strings.map(Reply::Bulk).collect())
        }))
    }

    /// Waits until there may be a message. It is cancel safe.
    pub(super) async fn message_arrival(&self) {
        match self.inbox() {
            Some(inbox) => inbox.arrival().await,
            None => std::future::pending().await,
        }
    }
}

fn confirmation(command: &Command, name: Option<&Bytes>, count: usize) -> Reply {
    let kind = Reply::bulk(command.name);
    Reply::Push(vec![kind, name.cloned().into(), Reply::count(count)])
}
