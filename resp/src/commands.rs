//! The table of all commands. Those on keys come from [`torc_redis`]. To add another, add its line here and in
//! `docs/reference/redis-commands.md`.

use std::sync::LazyLock;

use bytes::Bytes;
use torc_redis::{Error, Keys, Names, Reply, quoted};
use torc_shell::metrics::CommandClass;
use torc_shell::service::keys::Access;

use super::scripts::Call;
use super::session::Session;
use super::{client, info};

#[derive(Clone, Copy, Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    /// The number of arguments with the name, or its negated minimum.
    pub(super) arity: i8,
    pub(super) keys: Keys,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Key(Access, &'static torc_redis::Command),
    Eval(Call),
    Script,
    Publish,
    Pubsub,
    Subscribe {
        is_pattern: bool,
        adds: bool,
    },
    Info,
    /// Its reply depends only on its arguments.
    Pure(fn(&[Bytes]) -> Result<Reply, Error>),
    /// It uses only the connection's state.
    Local(fn(&mut Session, &[Bytes]) -> Result<Reply, Error>),
    Keyspace(Keyspace),
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Reset,
    Quit,
}

/// A command on a whole bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyspace {
    Scan,
    Keys,
    Size,
    Flush,
    FlushAll,
}

const fn command(name: &'static str, arity: i8, kind: Kind) -> Command {
    Command {
        name,
        arity,
        keys: Keys::None,
        kind,
    }
}

const fn eval(name: &'static str, has_source: bool, access: Access) -> Command {
    command(name, -3, Kind::Eval(Call { has_source, access }))
}

/// These take precedence over the commands of [`torc_redis`] with the same names, which need a `linearizable` bucket.
#[rustfmt::skip]
static OWN_COMMANDS: &[Command] = &[
    eval("eval", true, Access::Write),
    eval("eval_ro", true, Access::Read),
    eval("evalsha", false, Access::Write),
    eval("evalsha_ro", false, Access::Read),
    command("script", -2, Kind::Script),

    command("publish", 3, Kind::Publish),
    command("pubsub", -2, Kind::Pubsub),
    command("subscribe", -2, Kind::Subscribe { is_pattern: false, adds: true }),
    command("psubscribe", -2, Kind::Subscribe { is_pattern: true, adds: true }),
    command("unsubscribe", -1, Kind::Subscribe { is_pattern: false, adds: false }),
    command("punsubscribe", -1, Kind::Subscribe { is_pattern: true, adds: false }),

    command("scan", -2, Kind::Keyspace(Keyspace::Scan)),
    command("keys", 2, Kind::Keyspace(Keyspace::Keys)),
    command("dbsize", 1, Kind::Keyspace(Keyspace::Size)),
    command("flushdb", -1, Kind::Keyspace(Keyspace::Flush)),
    command("flushall", -1, Kind::Keyspace(Keyspace::FlushAll)),

    command("multi", 1, Kind::Multi),
    command("exec", 1, Kind::Exec),
    command("discard", 1, Kind::Discard),
    Command { keys: Keys::Range(1, -1, 1), ..command("watch", -2, Kind::Watch) },
    command("unwatch", 1, Kind::Unwatch),

    command("ping", -1, Kind::Pure(Reply::pong)),
    command("time", 1, Kind::Local(|session, _| Ok(Reply::time(session.keys().now_micros())))),
    command("echo", 2, Kind::Pure(|args| Ok(Reply::Bulk(args[0].clone())))),
    command("hello", -1, Kind::Local(client::hello)),
    command("auth", -2, Kind::Local(client::auth)),
    command("select", 2, Kind::Local(client::select)),
    command("quit", -1, Kind::Quit),
    command("reset", 1, Kind::Reset),
    command("client", -2, Kind::Local(client::client)),
    command("command", -1, Kind::Pure(info::command)),
    command("info", -1, Kind::Info),
    command("role", 1, Kind::Pure(|_| Ok(info::role()))),
    command("wait", 3, Kind::Local(|session, args| info::wait(session, args))),
    command("config", -2, Kind::Local(|session, args| info::config(session, args))),
];

pub(super) static COMMANDS: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let is_own = |name| OWN_COMMANDS.iter().any(|it| it.name == name);
    let on_keys = torc_redis::Command::all().filter(|it| !is_own(it.name));
    let on_keys = on_keys.map(|it| Command {
        name: it.name,
        arity: it.arity,
        keys: it.keys,
        kind: Kind::Key(
            if it.writes {
                Access::Write
            } else {
                Access::Read
            },
            it,
        ),
    });
    on_keys.chain(OWN_COMMANDS.iter().copied()).collect()
});

impl Command {
    pub(super) fn find(name: &[u8]) -> Option<&'static Self> {
        static NAMES: LazyLock<Names<Command>> =
            LazyLock::new(|| Names::new(COMMANDS.iter(), |it| it.name));
        NAMES.find(name)
    }

    pub(super) fn unknown(name: &[u8]) -> Error {
        Error::invalid(format!(
            "unknown command '{}', torc has only those in COMMAND LIST: no geo, HyperLogLog, functions, modules or cluster mode",
            quoted(name)
        ))
    }

    /// Checks the number of arguments, which here exclude the name.
    pub(super) fn check_arity(&self, args: &[Bytes]) -> Result<(), Error> {
        let is_valid = torc_redis::Command::accepts(self.arity, args.len());
        is_valid
            .then_some(())
            .ok_or_else(|| Error::arity(self.name))
    }

    pub(super) fn needs_token(&self) -> bool {
        !matches!(self.name, "auth" | "hello" | "quit" | "reset")
    }

    /// Returns the class in which its duration counts. Commands that go through a whole bucket are slow by design.
    pub(super) fn class(&self) -> Option<CommandClass> {
        match self.kind {
            Kind::Key(Access::Read, _) | Kind::Watch => Some(CommandClass::Read),
            Kind::Key(Access::Write, _) => Some(CommandClass::Write),
            Kind::Eval(_) => Some(CommandClass::Script),
            Kind::Exec => Some(CommandClass::Exec),
            Kind::Keyspace(Keyspace::Scan) => Some(CommandClass::Scan),
            _ => None,
        }
    }

    /// Returns whether running it twice can differ from running it once.
    pub(super) fn has_effects(&self) -> bool {
        self.access() == Some(Access::Write) || matches!(self.kind, Kind::Publish)
    }

    /// Returns how it uses the bucket, unless it is queued.
    pub(super) fn access(&self) -> Option<Access> {
        match self.kind {
            Kind::Key(access, _) | Kind::Eval(Call { access, .. }) => Some(access),
            Kind::Keyspace(Keyspace::Flush | Keyspace::FlushAll) | Kind::Exec => {
                Some(Access::Write)
            }
            Kind::Keyspace(_) | Kind::Watch => Some(Access::Read),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::COMMANDS;

    #[test]
    fn manual_lists_every_command() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/reference/redis-commands.md"
        );
        let manual = std::fs::read_to_string(path).unwrap();
        for command in &*COMMANDS {
            let name = command.name.to_uppercase();
            let is_listed = [format!("`{name}`"), format!("`{name} ")];
            assert!(is_listed.iter().any(|it| manual.contains(it)), "{name}");
        }
    }
}
