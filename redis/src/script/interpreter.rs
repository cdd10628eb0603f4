//! The interpreter of a thread, and the commands that its scripts call.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, VmState};
use torc_protocol::rng::Rng;

use super::budget::Budget;
use super::guesses::Guesses;
use super::stopwatch::Stopwatch;
use super::{CHUNK_NAME, Eval, Script, bit, cjson, cmsgpack, convert, keyspace, strings};
use crate::args::{format_double, is};
use crate::{Command, Db, Error, Protocol, Reply, Stop, quoted};

/// The budget is checked after this many instructions. Work on a long string counts as many.
const CHECK_INSTRUCTIONS: u32 = 128;
/// Maximum number of loaded scripts in one interpreter.
const FUNCTIONS_MAX: usize = 128;
/// An interpreter that holds more memory than this after a run is replaced.
const IDLE_BYTES_MAX: usize = 4 << 20;
/// The least time that a script goes on to find further keys, once it is known that it must run again.
const SPECULATION_TIME: Duration = Duration::from_millis(50);
/// The error of Lua when an allocation fails.
const NO_MEMORY: &str = "not enough memory";

struct Interpreter {
    lua: Lua,
    /// The result of `sandbox.lua`.
    sandbox: Function,
    functions: HashMap<String, Function>,
    budget: Rc<Budget>,
    random: Rc<RefCell<Rng>>,
}

thread_local! {
    static IDLE: RefCell<Option<Interpreter>> = const { RefCell::new(None) };
}

/// Runs a script for at most `time`. A script that fails keeps its earlier writes, as in Redis, unless it fails at a
/// limit of torc: one that was written for Redis does not expect that.
pub(super) fn run(eval: &Eval, db: &mut Db<'_>, watch: Stopwatch, time: Duration) -> Reply {
    let result = IDLE
        .take()
        .map_or_else(Interpreter::new, Ok)
        .and_then(|mut it| {
            let result = it.run(eval, db, watch, time);
            if let Some(stop) = it.budget.exceeded() {
                let is_incomplete = db.draft().is_incomplete();
                db.stop(if is_incomplete {
                    Stop::Incomplete
                } else {
                    stop
                });
            } else if let Ok(reply) = &result
                && let Some(limit) = it.budget.unhandled_refusal(reply)
            {
                db.stop(Stop::Refused(limit));
            }
            if it.lua.used_memory() <= IDLE_BYTES_MAX && it.functions.len() < FUNCTIONS_MAX {
                IDLE.set(Some(it));
            }
            result
        });
    result.unwrap_or_else(|error| {
        db.stop(match convert::message(&error) {
            message if message == NO_MEMORY => Stop::ScriptMemory,
            message => Stop::Refused(Error::invalid(format!("the script failed: {message}"))),
        });
        Reply::Null
    })
}

/// Returns an error as a script catches it, or fails if the script must end.
fn caught(lua: &Lua, budget: &Budget, error: Value) -> mlua::Result<Value> {
    let error = match error {
        Value::Error(error) => Value::String(lua.create_string(convert::message(&error))?),
        Value::Table(table) => match table.raw_get("err")? {
            text @ Value::String(_) => text,
            _ => Value::Table(table),
        },
        other => other,
    };
    if error
        .as_string()
        .is_some_and(|it| it.as_bytes() == NO_MEMORY.as_bytes())
    {
        budget.exhaust_memory();
    }
    budget.check().map(|()| error)
}

/// Returns the text of an error that ends a script, and its line. It runs before the stack unwinds.
fn describe(lua: &Lua, budget: &Budget, error: Value) -> mlua::Result<Table> {
    let line_at = |level| {
        lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.as_deref() == Some(CHUNK_NAME);
            frame.current_line().filter(|_| is_script)
        })
    };
    let line = (0..8).map_while(line_at).flatten().next().unwrap_or(1);
    let (code, is_from_rust) = (if error.is_table() { "" } else { "ERR " }, error.is_error());
    let text = match lua.coerce_string(caught(lua, budget, error).unwrap_or_default())? {
        Some(text) if is_from_rust => format!("ERR user_script:{line}: {}", text.display()),
        Some(text) => format!("{code}{}", text.display()),
        None => "ERR unknown error".to_owned(),
    };
    lua.create_sequence_from([text, line.to_string()])
}

/// Gives the text of an error a code, unless its first word can be one.
fn error_reply(lua: &Lua, text: &LuaString) -> mlua::Result<Table> {
    let text = text.to_string_lossy();
    let text = text
        .strip_prefix('-')
        .unwrap_or(&text)
        .trim_end_matches(['\r', '\n']);
    let code = if text.contains(' ') { "" } else { "ERR " };
    lua.create_table_from([("err", format!("{code}{text}"))])
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let (budget, random) = (Rc::new(Budget::new()), Rc::new(RefCell::new(Rng::new(0))));
        let host = strings::functions(&lua, &budget)?;
        host.set("bit", bit::library(&lua, &budget)?)?;
        host.set("cjson", cjson::library(&lua, &budget)?)?;
        host.set("cmsgpack", cmsgpack::library(&lua, &budget)?)?;
        let own = Rc::clone(&budget);
        host.set(
            "caught",
            lua.create_function(move |lua, it| caught(lua, &own, it))?,
        )?;
        let own = Rc::clone(&budget);
        host.set(
            "describe",
            lua.create_function(move |lua, it| describe(lua, &own, it))?,
        )?;
        host.set(
            "error_reply",
            lua.create_function(|lua, it| error_reply(lua, &it))?,
        )?;
        let sha = |_: &Lua, text: LuaString| Ok(Script::sha_of(&text.as_bytes()));
        host.set("sha1hex", lua.create_function(sha)?)?;
        let own = Rc::clone(&random);
        let fraction =
            move |_: &Lua, ()| Ok((own.borrow_mut().next_u64() >> 11) as f64 / 2_f64.powi(53));
        host.set("random", lua.create_function(fraction)?)?;
        let own = Rc::clone(&random);
        let seed = move |_: &Lua, seed: f64| {
            own.replace(Rng::new(seed.to_bits()));
            Ok(())
        };
        host.set("seed", lua.create_function(seed)?)?;
        let sandbox = lua
            .load(include_str!("sandbox.lua"))
            .set_name("@sandbox")
            .call(host)?;
        let (own, triggers) = (Rc::clone(&budget), HookTriggers::new());
        lua.set_hook(
            triggers.every_nth_instruction(CHECK_INSTRUCTIONS),
            move |lua, _| {
                own.check()?;
                own.collect_garbage(lua).map(|()| VmState::Continue)
            },
        )?;
        Ok(Self {
            lua,
            sandbox,
            functions: HashMap::new(),
            budget,
            random,
        })
    }

    fn run(
        &mut self,
        eval: &Eval,
        db: &mut Db<'_>,
        watch: Stopwatch,
        time: Duration,
    ) -> mlua::Result<Reply> {
        let (lua, budget, script) = (&self.lua, &*self.budget, &eval.script);
        budget.begin(lua, watch, time, db.context.limits.script_bytes)?;
        if !self.functions.contains_key(&script.sha) {
            let chunk = lua.load(&script.bytecode).set_mode(ChunkMode::Binary);
            self.functions
                .insert(script.sha.clone(), chunk.into_function()?);
        }
        self.random.replace(Rng::new(db.random.next_u64()));
        let strings = |all: &[Bytes]| {
            let items = all.iter().cloned().map(Reply::Bulk);
            convert::to_list(lua, budget, items, Protocol::Resp2)
        };
        let (keys, args) = (strings(&eval.keys)?, strings(&eval.args)?);
        let (protocol, mut began) = (db.context.protocol, Some(Instant::now()));
        let mut guesses = Guesses::new(eval.failed_runs.load(Ordering::Relaxed));
        if guesses.are_possible() {
            db.draft().require_rerun();
        }
        let result = lua.scope(|scope| {
            let call = |lua: &Lua, (args, count, version): (Table, usize, u8)| {
                let script_protocol = protocol_of(version);
                db.context.protocol = script_protocol;
                let reply = match arguments(budget, &args, count)? {
                    Some(args) => call(db, eval, &mut guesses, &args).unwrap_or_else(Reply::Error),
                    None => Error::fixed(
                        "ERR Lua redis lib command arguments must be strings or integers",
                    )
                    .into(),
                };
                let reply = match reply {
                    Reply::Error(it) if it.is_over_limit => budget.refuse_command(it).into(),
                    other => other,
                };
                if db.has_stopped() {
                    budget.stop();
                } else if db.draft().is_incomplete()
                    && let Some(began) = began.take()
                {
                    budget.shorten(speculation_time(eval, began.elapsed(), time));
                }
                let has_failed = matches!(reply, Reply::Error(_));
                Ok((
                    convert::to_lua(lua, budget, reply, script_protocol)?,
                    has_failed,
                ))
            };
            let call = scope.create_function_mut(call)?;
            self.sandbox
                .call((&self.functions[&script.sha], keys, args, call))
        });
        (db.context.protocol, db.effects.blocked) = (protocol, None);
        Ok(match result? {
            (true, value, version) => {
                convert::to_reply(db, budget, &value, protocol_of(version), 0)?
            }
            (false, Value::Table(error), _) => {
                let (text, line): (String, String) = (error.raw_get(1)?, error.raw_get(2)?);
                let sha = &script.sha;
                Error::verbatim(format!("{text} script: {sha}, on @user_script:{line}.")).into()
            }
            // Lua calls no handler when it is out of memory or stack.
            (false, error, _) => return Err(mlua::Error::runtime(error.to_string()?)),
        })
    }
}

/// Returns how long a script goes on that has lacked a key after `elapsed` of its `time`. That grows quickly with its
/// progress, so that a loop over many keys needs few runs.
fn speculation_time(eval: &Eval, elapsed: Duration, time: Duration) -> Duration {
    let millis = elapsed.as_millis() as u32;
    let longest = eval
        .progress_ms
        .fetch_max(millis, Ordering::Relaxed)
        .max(millis);
    let grown = Duration::from_millis(4 * u64::from(longest));
    grown.min(time / 3).max(SPECULATION_TIME)
}

fn protocol_of(version: u8) -> Protocol {
    if version == 3 {
        Protocol::Resp3
    } else {
        Protocol::Resp2
    }
}

/// Returns the arguments of `redis.call`, unless one is neither a string nor a number.
fn arguments(budget: &Budget, args: &Table, count: usize) -> mlua::Result<Option<Vec<Bytes>>> {
    let (mut all, mut bytes) = (Vec::with_capacity(count), 0);
    for at in 1..=count {
        all.push(match args.raw_get(at)? {
            Value::String(text) => Bytes::copy_from_slice(&text.as_bytes()),
            Value::Integer(number) => format_double(number as f64).into(),
            Value::Number(number) => format_double(number).into(),
            _ => return Ok(None),
        });
        bytes += all[at - 1].len();
        budget.check_size(bytes)?;
    }
    Ok(Some(all))
}

fn call(
    db: &mut Db<'_>,
    eval: &Eval,
    guesses: &mut Guesses,
    args: &[Bytes],
) -> Result<Reply, Error> {
    let (name, args) = args.split_first().ok_or(Error::fixed(
        "ERR Please specify at least one argument for this redis lib call",
    ))?;
    if is(name, "keys") {
        return keyspace::keys(db, args);
    } else if is(name, "scan") {
        return keyspace::scan(db, args);
    } else if is(name, "select") {
        return Err(Error::limit("a script can use only its caller's database"));
    }
    let command = Command::find(name).ok_or_else(|| {
        let name = quoted(name);
        Error::invalid(format!(
            "Unknown Redis command called from script: torc has no '{name}' that scripts can call"
        ))
    })?;
    if !Command::accepts(command.arity, args.len()) {
        return Err(Error::fixed(
            "ERR Wrong number of args calling Redis command from script",
        ));
    }
    if command.writes && !eval.may_write {
        return Err(Error::fixed(
            "ERR Write commands are not allowed from read-only scripts.",
        ));
    }
    // The draft may keep the arguments.
    db.charge(args.iter().map(Bytes::len).sum());
    let op = command.parse(args)?;
    op.for_each_key(|key, key_use| db.declare(key, key_use));
    let reply = op.apply(db);
    Ok(guesses.apply(command.name, reply, db.draft().is_incomplete()))
}
