//! `INFO`, `CONFIG GET` and `COMMAND`: the facts about a server that clients ask for.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::join_all;
use torc_redis::args::{glob, is};
use torc_redis::{Error, Keys, Reply, quoted};

use super::commands::{COMMANDS, Command, Kind};
use super::session::Session;
use crate::config::Durability;
use crate::service::keys::Access;

/// The version by which clients choose their features.
pub(super) const REDIS_VERSION: &str = "7.2.0";
/// Maximum arguments of `COMMAND INFO` and `CONFIG GET`, whose replies or work far exceed their requests.
const NAMES_MAX: usize = 256;

/// Returns a line for each database that has keys, and whose keys the caller may all read.
async fn keyspace(session: &Session) -> String {
    let (shared, caller) = (&session.shared, &session.caller);
    let line = async |number: usize| {
        let name = &shared.keys.settings().resp_buckets[number];
        let (keys, bucket) = (
            shared.keys.charged_to(caller, name),
            shared.keys.bucket(name).ok()?,
        );
        bucket.authorize(caller, Access::Read, b"").ok()?;
        let count = shared.counters[number].count(&keys, bucket).await?;
        let (all, expiring) = (count.all, count.expiring);
        (all > 0).then(|| format!("db{number}:keys={all},expires={expiring},avg_ttl=0\r\n"))
    };
    let lines: Vec<_> = (0..shared.counters.len()).map(line).collect();
    join_all(lines).await.into_iter().flatten().collect()
}

pub(super) async fn info(session: &Session, args: &[Bytes]) -> Reply {
    let is_wanted = |name| {
        let names = [name, "default", "all", "everything"];
        args.is_empty() || args.iter().any(|arg| names.iter().any(|it| is(arg, it)))
    };
    let keyspace = if is_wanted("Keyspace") {
        keyspace(session).await
    } else {
        String::new()
    };
    let shared = &session.shared;
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nserver_name:torc\r\ntorc_version:{}\r\n\
         tcp_port:{}\r\nuptime_in_seconds:{}\r\n",
        env!("CARGO_PKG_VERSION"),
        shared.address.port(),
        shared.started.elapsed().as_secs(),
    );
    let clients = format!(
        "connected_clients:{}\r\nmaxclients:{}\r\nblocked_clients:{}\r\n",
        shared.metrics.resp_connections(),
        shared.keys.settings().limits.connections,
        shared.blocked.load(Ordering::Relaxed),
    );
    let is_loading =
        !session.caller.has_policy || session.caller.require_current_tokens(Access::Read).is_err();
    let persistence = format!("loading:{}\r\n", u8::from(is_loading));
    let sections = [
        ("Server", &server[..]),
        ("Clients", &clients),
        ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n"),
        ("Persistence", &persistence),
        ("Replication", "role:master\r\nconnected_slaves:0\r\n"),
        ("Cluster", "cluster_enabled:0\r\n"),
        ("Keyspace", &keyspace),
    ];
    let mut text = String::new();
    for (name, fields) in sections {
        if is_wanted(name) {
            let separator = if text.is_empty() { "" } else { "\r\n" };
            let _ = write!(text, "{separator}# {name}\r\n{fields}");
        }
    }
    Reply::Text(text)
}

pub(super) fn config(session: &Session, args: &[Bytes]) -> Result<Reply, Error> {
    if !is(&args[0], "get") {
        return Err(Error::subcommand(&args[0], "CONFIG GET"));
    }
    if !(2..=NAMES_MAX).contains(&args.len()) {
        return Err(Error::arity("config|get"));
    }
    let settings = session.keys().settings();
    let fsync = match settings.durability {
        Durability::Fsync => "always",
        Durability::Interval(_) => "everysec",
        Durability::Os => "no",
    };
    let number = |number: usize| Reply::bulk(number.to_string());
    let parameters = [
        ("appendfsync", Reply::bulk(fsync)),
        ("appendonly", Reply::bulk("yes")),
        ("databases", number(settings.resp_buckets.len())),
        ("maxclients", number(settings.limits.connections)),
        ("maxmemory", number(0)),
        ("maxmemory-policy", Reply::bulk("noeviction")),
        ("notify-keyspace-events", Reply::bulk("")),
        ("proto-max-bulk-len", number(settings.limits.value_bytes)),
        ("save", Reply::bulk("")),
        ("timeout", number(0)),
    ];
    // One pattern at a time, because each takes 32 times its length in memory.
    let mut first_matches = parameters.each_ref().map(|_| None);
    for arg in &args[1..] {
        let pattern = glob(&arg.to_ascii_lowercase())?;
        for ((name, _), first) in parameters.iter().zip(&mut first_matches) {
            if first.is_none() && pattern.matches(name.as_bytes()) {
                *first = Some(arg);
            }
        }
    }
    let select = |((name, value), first): ((&'static str, Reply), Option<&Bytes>)| {
        // Redis repeats a name as it was spelled.
        let given = Some(first?).filter(|given| is(given, name));
        Some((given.map_or(name.into(), Bytes::clone), value))
    };
    let matched = parameters.into_iter().zip(first_matches);
    Ok(Reply::map(matched.filter_map(select)))
}

pub(super) fn command(args: &[Bytes]) -> Result<Reply, Error> {
    let subcommand = args.first().map(|name| name.to_ascii_lowercase());
    let names = args.get(1..).unwrap_or_default();
    let items = match (subcommand.as_deref(), names.len()) {
        (Some(b"count"), 0) => return Ok(Reply::count(COMMANDS.len())),
        (Some(b"list"), 0) => COMMANDS.iter().map(|it| Reply::bulk(it.name)).collect(),
        (None | Some(b"info"), 0) => COMMANDS.iter().map(describe).collect(),
        (Some(b"info"), ..=NAMES_MAX) => {
            let found = names.iter().map(|name| Command::find(name));
            found.map(|it| it.map_or(Reply::Null, describe)).collect()
        }
        (Some(name @ (b"count" | b"list" | b"info")), _) => {
            return Err(Error::arity(&format!("command|{}", quoted(name))));
        }
        // Without `COMMAND DOCS`, `redis-cli` uses its built-in help.
        _ => return Err(Error::subcommand(&args[0], "COMMAND COUNT, INFO and LIST")),
    };
    Ok(Reply::Array(items))
}

fn describe(command: &Command) -> Reply {
    let flags = match (command.kind, command.access()) {
        (Kind::Exec | Kind::Watch | Kind::Eval(_), _) | (_, None) => Vec::new(),
        (_, Some(Access::Read)) => vec![Reply::Status("readonly")],
        (_, Some(Access::Write)) => vec![Reply::Status("write")],
    };
    let (first, last, step) = match command.keys {
        Keys::Range(first, last, step) if command.name != "xinfo" => (first, last, step),
        Keys::TargetAndCounted => (1, 1, 1),
        _ => (0, 0, 0),
    };
    let mut fields = vec![
        Reply::bulk(command.name),
        Reply::count(command.arity),
        Reply::Set(flags),
        Reply::count(first),
        Reply::count(last),
        Reply::count(step),
    ];
    // No ACL categories, tips, key specifications or subcommands.
    fields.resize(10, Reply::Set(Vec::new()));
    Reply::Array(fields)
}
