//! Commands that set up a connection: `HELLO`, `AUTH`, `SELECT`, `PING` and `CLIENT`.

use bytes::Bytes;
use torc_protocol::cluster::Freshness;
use torc_redis::args::{integer, is};
use torc_redis::{Error, Protocol, Reply, quoted};
use torc_shell::service::auth::Denial;
use torc_shell::service::keys::Access;
use torc_shell::status::NotReady;

use super::commands::{Command, Kind};
use super::error::WRONGDB_STATUS;
use super::info::REDIS_VERSION;
use super::session::Session;

/// Maximum length of a client's name, library name and library version.
const LABEL_BYTES_MAX: usize = 1_024;

/// The names that a client gave itself.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientInfo {
    pub(super) name: String,
    pub(super) library: String,
    pub(super) version: String,
}

impl ClientInfo {
    pub(super) fn is_go_redis(&self) -> bool {
        self.library.starts_with("go-redis")
    }

    /// Returns whether the library, by default, resends a whole pipeline that has had no reply for a few seconds.
    pub(super) fn resends_slow_pipelines(&self) -> bool {
        let major = self
            .version
            .split('.')
            .next()
            .and_then(|it| it.parse::<u32>().ok());
        self.is_go_redis() || (self.library.starts_with("redis-py") && major >= Some(8))
    }
}

fn database(number: &[u8], count: usize) -> Result<usize, Error> {
    let index = usize::try_from(integer(number)?).ok();
    let out_of_range = Error::fixed("ERR DB index is out of range");
    index.filter(|index| *index < count).ok_or(out_of_range)
}

pub(super) fn select(session: &mut Session, args: &[Bytes]) -> Result<Reply, Error> {
    session.database = database(&args[0], session.shared.databases.count())?;
    (session.missed_database, session.future_database) = (None, None);
    Ok(Reply::OK)
}

/// Some clients ignore a failed `SELECT`, as one before `AUTH` or inside `MULTI`.
pub(super) fn on_failed_select(session: &mut Session, args: &[Bytes]) {
    let databases = &session.shared.databases;
    if let [number] = args
        && let Ok(number) = database(number, databases.names().len())
    {
        let missed = Some(number).filter(|&it| it != session.database);
        if number < databases.count() {
            session.missed_database = missed;
        } else {
            session.future_database = missed;
        }
    }
}

/// Fails once the database exists that the connection could not select. Its client then reconnects and selects it, as
/// the application's new connections do.
pub(super) fn check_switch(session: &Session) -> Result<(), Error> {
    match session.future_database {
        Some(number) if number < session.shared.databases.count() => {
            let message = format!("SELECT {number} has failed, but would succeed now: reconnect");
            Err(Error::new(409, "WRONGDB", message))
        }
        _ => Ok(()),
    }
}

/// Refuses a write that may be meant for another database. Those of a transaction are refused when they are queued.
pub(super) fn check_database(session: &Session, command: &Command) -> Result<(), Error> {
    match (session.missed_database, command.access()) {
        (Some(missed), Some(Access::Write)) if !matches!(command.kind, Kind::Exec) => {
            let message = format!(
                "SELECT {missed} has failed, so this would write to database {}: send SELECT again",
                session.database
            );
            Err(Error::new(WRONGDB_STATUS, "WRONGDB", message))
        }
        _ => Ok(()),
    }
}

pub(super) fn auth(session: &mut Session, args: &[Bytes]) -> Result<Reply, Error> {
    match args {
        [secret] => log_in(session, None, secret)?,
        [user, secret] => log_in(session, Some(user), secret)?,
        _ => return Err(Error::SYNTAX),
    }
    Ok(Reply::OK)
}

/// A valid token is accepted with any user name. A failure keeps the connection's earlier identity.
fn log_in(session: &mut Session, user: Option<&[u8]>, secret: &[u8]) -> Result<(), Error> {
    let caller = session
        .keys()
        .log_in(Some(secret), session.shared.address, session.peer.ip());
    if !caller.has_policy {
        return Err(NotReady::NoConfig.into());
    }
    if caller.freshness == Freshness::CatchingUp {
        return Err(NotReady::StartCheck.into());
    }
    if let Err(denial @ (Denial::Throttled | Denial::Unverified(_))) = caller.authenticate() {
        return Err(denial.into());
    }
    match (caller.token(), caller.enforced, user) {
        (Some(_), ..) => {
            (session.caller, session.has_token) = (caller, true);
            Ok(())
        }
        // Like a Redis without a password.
        (None, false, Some(b"default")) => Ok(()),
        (None, false, None) => Err(Error::invalid(
            "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
        )),
        _ => Err(Error::new(
            401,
            "WRONGPASS",
            "invalid username-password pair or user is disabled.",
        )),
    }
}

pub(super) fn hello(session: &mut Session, args: &[Bytes]) -> Result<Reply, Error> {
    let protocol = match args.first().map(|version| integer(version)) {
        None => session.protocol,
        Some(Ok(2)) => Protocol::Resp2,
        Some(Ok(3)) => Protocol::Resp3,
        Some(Ok(_)) => return Err(Error::fixed("NOPROTO unsupported protocol version")),
        Some(Err(_)) => {
            return Err(Error::invalid(
                "Protocol version is not an integer or out of range",
            ));
        }
    };
    let (mut options, mut login, mut name) = (args.get(1..).unwrap_or_default(), None, None);
    loop {
        options = match options {
            [] => break,
            [option, user, secret, rest @ ..] if is(option, "auth") => {
                login = Some((user, secret));
                rest
            }
            [option, given, rest @ ..] if is(option, "setname") => {
                name = Some(label("Client names", given)?);
                rest
            }
            [option, ..] => {
                let message = format!("Syntax error in HELLO option '{}'", quoted(option));
                return Err(Error::invalid(message));
            }
        };
    }
    if let Some((user, secret)) = login {
        log_in(session, Some(user), secret)?;
    }
    session.caller.authenticate()?;
    if let Some(name) = name {
        session.client.name = name;
    }
    session.protocol = protocol;
    let fields = [
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(REDIS_VERSION)),
        ("proto", Reply::Integer(protocol as i64)),
        ("id", Reply::count(session.id)),
        ("mode", Reply::bulk("standalone")),
        ("role", Reply::bulk("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Ok(Reply::map(fields.map(|(name, value)| (name.into(), value))))
}

pub(super) fn client(session: &mut Session, args: &[Bytes]) -> Result<Reply, Error> {
    let subcommand = args[0].to_ascii_lowercase();
    let client = &mut session.client;
    match (&subcommand[..], &args[1..]) {
        (b"id", []) => return Ok(Reply::count(session.id)),
        (b"getname", []) if client.name.is_empty() => return Ok(Reply::Null),
        (b"getname", []) => return Ok(Reply::bulk(client.name.clone())),
        (b"info", []) => return Ok(describe(session)),
        (b"list", options) => return session.list_clients(options),
        (b"setname", [name]) => client.name = label("Client names", name)?,
        (b"setinfo", [field, value]) if is(field, "lib-name") => {
            client.library = label("lib-name", value)?;
        }
        (b"setinfo", [field, value]) if is(field, "lib-ver") => {
            client.version = label("lib-ver", value)?;
        }
        (b"setinfo", [field, _]) => {
            let message = format!("Unrecognized option '{}'", quoted(field));
            return Err(Error::invalid(message));
        }
        (b"id" | b"getname" | b"info" | b"setname" | b"setinfo", _) => {
            return Err(Error::arity(&format!("client|{}", quoted(&subcommand))));
        }
        _ => {
            let known = "CLIENT ID, INFO, LIST, GETNAME, SETNAME, SETINFO and REPLY";
            return Err(Error::subcommand(&args[0], known));
        }
    }
    Ok(Reply::OK)
}

fn describe(session: &Session) -> Reply {
    let ClientInfo {
        name,
        library,
        version,
    } = &session.client;
    let user = session
        .caller
        .token()
        .map_or("default", |token| &token.name);
    Reply::Text(format!(
        "id={} addr={} laddr={} name={name} db={} user={user} resp={} lib-name={library} lib-ver={version}\n",
        session.id, session.peer, session.shared.address, session.database, session.protocol as u8,
    ))
}

fn label(what: &str, given: &[u8]) -> Result<String, Error> {
    if !given.iter().all(u8::is_ascii_graphic) {
        let message = format!("{what} cannot contain spaces, newlines or special characters.");
        return Err(Error::invalid(message));
    }
    if given.len() > LABEL_BYTES_MAX {
        let message = format!("{what} cannot exceed {LABEL_BYTES_MAX} bytes");
        return Err(Error::limit(message));
    }
    Ok(String::from_utf8_lossy(given).into_owned())
}
