//! `INFO`, `CONFIG GET`, `ROLE`, `WAIT` and `COMMAND`: the facts about a server that clients ask for.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::join_all;
use torc_redis::args::{glob, integer, is};
use torc_redis::{Error, Keys, Reply, quoted};
use torc_shell::config::Durability;
use torc_shell::metrics::process_usage;
use torc_shell::service::keys::Access;

use super::commands::{COMMANDS, Command, Kind};
use super::session::Session;

/// The version by which clients choose their features.
pub(super) const REDIS_VERSION: &str = "7.2.0";
/// Maximum arguments of `COMMAND INFO` and `CONFIG GET`, whose replies or work far exceed their requests.
const NAMES_MAX: usize = 256;

/// Returns a line for each database that has keys, and whose keys the caller may all read.
async fn keyspace(session: &Session) -> String {
    let (shared, caller) = (&session.shared, &session.caller);
    let line = async |number: usize| {
        let name = &shared.databases.names()[number];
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
         tcp_port:{}\r\nuptime_in_seconds:{}\r\nuptime_in_days:{}\r\n",
        env!("CARGO_PKG_VERSION"),
        shared.address.port(),
        shared.started.elapsed().as_secs(),
        shared.started.elapsed().as_secs() / 86_400,
    );
    let clients = format!(
        "connected_clients:{}\r\nmaxclients:{}\r\nblocked_clients:{}\r\n",
        shared.metrics.resp_connections(),
        shared.keys.settings().limits.connections,
        shared.blocked.load(Ordering::Relaxed),
    );
    let resident = process_usage().map_or(0, |(_, bytes)| bytes);
    let memory = format!(
        "maxmemory:0\r\nmaxmemory_policy:noeviction\r\nused_memory:{resident}\r\nused_memory_human:{:.2}M\r\n\
         used_memory_rss:{resident}\r\n",
        resident as f64 / f64::from(1 << 20),
    );
    let persistence = format!(
        "loading:{}\r\nrdb_bgsave_in_progress:0\r\naof_rewrite_in_progress:0\r\n",
        u8::from(session.is_loading())
    );
    let stats = format!(
        "total_connections_received:{}\r\ntotal_commands_processed:{}\r\n",
        shared.accepted.load(Ordering::Relaxed),
        shared.metrics.resp_commands(),
    );
    let sections = [
        ("Server", &server[..]),
        ("Clients", &clients),
        ("Memory", &memory),
        ("Persistence", &persistence),
        ("Stats", &stats),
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

/// Every node takes writes, and has no replicas that a client should connect to.
pub(super) fn role() -> Reply {
    let (offset, replicas) = (Reply::Integer(0), Reply::Array(Vec::new()));
    Reply::Array(vec![Reply::bulk("master"), offset, replicas])
}

/// Returns the number of replicas, beyond the first, that had each write when it was acknowledged.
pub(super) fn wait(session: &Session, args: &[Bytes]) -> Result<Reply, Error> {
    let wanted = integer(&args[0])?;
    let waits_forever = match integer(&args[1]) {
        Ok(timeout @ 0..) => timeout == 0,
        Ok(_) => return Err(Error::invalid("timeout is negative")),
        Err(_) => return Err(Error::invalid("timeout is not an integer or out of range")),
    };
    let quorum = session.shared.databases.write_quorum(session.database);
    let replicas = quorum.unwrap_or(0).saturating_sub(1);
    // Such a client takes any number for a success.
    if waits_forever && usize::try_from(wanted).is_ok_and(|it| it > replicas) {
        return Err(Error::limit(format!(
            "WAIT can confirm at most {replicas} in this database, which is its write quorum less one"
        )));
    }
    Ok(Reply::count(replicas))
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
        ("databases", number(session.shared.databases.count())),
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
        Keys::Range(first, last, step) if !matches!(command.name, "xinfo" | "xgroup") => {
            (first, last, step)
        }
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
