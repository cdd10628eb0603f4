//! The connections of this node, for `CLIENT LIST`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use torc_redis::args::{integer, is};
use torc_redis::{Error, Protocol, Reply, quoted};
use torc_ring::auth::Role;

use super::client::ClientInfo;
use super::session::Session;

/// The open connections by their ids.
#[derive(Debug, Default)]
pub(super) struct ClientList(Mutex<BTreeMap<u64, Arc<Mutex<Listed>>>>);

/// What other connections can see of one.
#[derive(Debug)]
pub(super) struct Listed {
    peer: SocketAddr,
    opened_at: Instant,
    active_at: Instant,
    command: &'static str,
    pub(super) is_blocked: bool,
    is_subscriber: bool,
    is_in_transaction: bool,
    client: ClientInfo,
    token: Option<String>,
    database: usize,
    protocol: Protocol,
}

impl ClientList {
    pub(super) fn add(&self, id: u64, peer: SocketAddr) -> Arc<Mutex<Listed>> {
        let now = Instant::now();
        let listed = Arc::new(Mutex::new(Listed {
            peer,
            opened_at: now,
            active_at: now,
            command: "NULL",
            is_blocked: false,
            is_subscriber: false,
            is_in_transaction: false,
            client: ClientInfo::default(),
            token: None,
            database: 0,
            protocol: Protocol::default(),
        }));
        self.0.lock().insert(id, Arc::clone(&listed));
        listed
    }

    pub(super) fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }
}

impl Listed {
    fn write_line(&self, text: &mut String, id: u64, address: SocketAddr) {
        let flags = match (self.is_blocked, self.is_subscriber, self.is_in_transaction) {
            (true, ..) => "b",
            (_, true, _) => "P",
            (.., true) => "x",
            _ => "N",
        };
        let _ = writeln!(
            text,
            "id={id} addr={} laddr={address} name={} age={} idle={} flags={flags} db={} cmd={} user={} resp={} lib-name={} lib-ver={}",
            self.peer,
            self.client.name,
            self.opened_at.elapsed().as_secs(),
            self.active_at.elapsed().as_secs(),
            self.database,
            self.command,
            self.token.as_deref().unwrap_or("default"),
            self.protocol as u8,
            self.client.library,
            self.client.version,
        );
    }
}

impl Session {
    /// Publishes what the commands that set up a connection may have changed.
    pub(super) fn update_listing(&self) {
        let mut listed = self.listed.lock();
        listed.client.clone_from(&self.client);
        listed.token = self.caller.token().map(|token| token.name.clone());
        (listed.database, listed.protocol) = (self.database, self.protocol);
    }

    pub(super) fn list_command(&self, name: &'static str) {
        let mut listed = self.listed.lock();
        (listed.command, listed.active_at) = (name, self.began);
        listed.is_subscriber = self.subscriber.as_ref().is_some_and(|it| it.len() > 0);
        listed.is_in_transaction = self.transaction.is_open();
    }

    /// Lists all connections for an admin, and those with the same token for others.
    pub(super) fn list_clients(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let (mut kind, mut ids) = (None, None);
        match args {
            [] => {}
            [option, given] if is(option, "type") => {
                let mut kinds = ["normal", "pubsub", "master", "replica", "slave"].into_iter();
                let unknown = || Error::invalid(format!("Unknown client type '{}'", quoted(given)));
                kind = Some(kinds.find(|it| is(given, it)).ok_or_else(unknown)?);
            }
            [option, given @ ..] if is(option, "id") && !given.is_empty() => {
                let parsed: Result<BTreeSet<_>, _> = given.iter().map(|it| integer(it)).collect();
                ids = Some(parsed.map_err(|_| Error::invalid("Invalid client ID"))?);
            }
            _ => return Err(Error::SYNTAX),
        }
        let sees_all = self.caller.require(Role::Admin).is_ok();
        let own_token = self.caller.token().map(|token| &token.name);
        let all = self.shared.clients.0.lock().clone();
        let (mut text, mut share) = (String::new(), None);
        for (id, listed) in all {
            let listed = listed.lock();
            let own_kind = if listed.is_subscriber {
                "pubsub"
            } else {
                "normal"
            };
            if (sees_all || listed.token.as_ref() == own_token)
                && kind.is_none_or(|it| it == own_kind)
                && ids.as_ref().is_none_or(|it| it.contains(&id.cast_signed()))
            {
                listed.write_line(&mut text, id, self.shared.address);
                self.keys().widen(&mut share, text.capacity())?;
            }
        }
        Ok(Reply::Text(text))
    }
}
