//! Converts between replies and Lua values, by the rules of Redis.

use bytes::Bytes;
use mlua::{IntoLua as _, Lua, LuaString, Table, Value};

use super::budget::Budget;
use crate::args::format_double;
use crate::{Db, Error, Protocol, Reply};

/// Maximum depth of the tables that a script encodes or decodes. Redis has the same limit for JSON.
pub(super) const DEPTH_MAX: usize = 1_000;
/// Maximum depth of the tables that a script returns.
const REPLY_DEPTH_MAX: usize = 128;

/// Returns the message of an error's cause, without a traceback.
pub(super) fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::CallbackError { cause, .. } => message(cause),
        mlua::Error::RuntimeError(text)
        | mlua::Error::MemoryError(text)
        | mlua::Error::SyntaxError { message: text, .. } => {
            let end = text.find("\nstack traceback:").unwrap_or(text.len());
            text[..end].to_owned()
        }
        other => other.to_string(),
    }
}

/// Returns the value of a Lua number.
pub(super) fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the number of a table's entries and its highest key, if all keys are positive integers.
pub(super) fn array_size(table: &Table) -> mlua::Result<Option<(usize, usize)>> {
    let mut size = Some((0, 0));
    table.for_each(|key: Value, _: Value| {
        let index = key.as_integer().and_then(|it| usize::try_from(it).ok());
        let both = size.zip(index.filter(|it| *it > 0));
        size = both.map(|((count, highest), index)| (count + 1, index.max(highest)));
        Ok(())
    })?;
    Ok(size)
}

pub(super) fn to_lua(
    lua: &Lua,
    budget: &Budget,
    reply: Reply,
    protocol: Protocol,
) -> mlua::Result<Value> {
    // Creating a string is slow if many others have its hash.
    budget.check()?;
    let is_resp3 = protocol == Protocol::Resp3;
    let tagged = |name: &str, value| lua.create_table_from([(name, value)]).map(Value::Table);
    match reply {
        Reply::Status(text) => tagged("ok", text.into_lua(lua)?),
        Reply::Line(text) => tagged("ok", text.into_lua(lua)?),
        Reply::Error(error) => tagged("err", (*error.text).into_lua(lua)?),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Double(number) if is_resp3 => tagged("double", Value::Number(number)),
        Reply::Double(number) => format_double(number).into_lua(lua),
        Reply::Boolean(flag) => Ok(Value::Boolean(flag)),
        Reply::Bulk(bytes) => LuaString::wrap(bytes).into_lua(lua),
        Reply::Text(text) => text.into_lua(lua),
        Reply::Null | Reply::NullArray if is_resp3 => Ok(Value::Nil),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Set(items) if is_resp3 => {
            let pairs = items.into_iter().flat_map(|it| [it, Reply::Boolean(true)]);
            tagged("set", to_map(lua, budget, pairs)?)
        }
        Reply::Map(items) if is_resp3 => tagged("map", to_map(lua, budget, items.into_iter())?),
        Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Push(items) => {
            to_list(lua, budget, items.into_iter(), protocol)
        }
    }
}

pub(super) fn to_list(
    lua: &Lua,
    budget: &Budget,
    items: impl ExactSizeIterator<Item = Reply>,
    protocol: Protocol,
) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(items.len(), 0)?;
    for (at, item) in (1..).zip(items) {
        table.raw_seti(at, to_lua(lua, budget, item, protocol)?)?;
    }
    Ok(Value::Table(table))
}

fn to_map(lua: &Lua, budget: &Budget, items: impl Iterator<Item = Reply>) -> mlua::Result<Value> {
    let table = lua.create_table()?;
    let mut values = items.map(|item| to_lua(lua, budget, item, Protocol::Resp3));
    while let Some((name, value)) = values.next().zip(values.next()) {
        table.raw_set(name?, value?)?;
    }
    Ok(Value::Table(table))
}

/// Converts the result of a script. `protocol` is the one that the script has chosen.
pub(super) fn to_reply(
    db: &mut Db<'_>,
    budget: &Budget,
    value: &Value,
    protocol: Protocol,
    depth: usize,
) -> mlua::Result<Reply> {
    // A small table can contain another many times.
    let bytes = value.as_string().map_or(0, |text| text.as_bytes().len());
    if !db.charge(size_of::<Reply>() + bytes) {
        return Err(mlua::Error::runtime("the reply is too large"));
    }
    Ok(match value {
        Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Boolean(flag) if protocol == Protocol::Resp3 => Reply::Boolean(*flag),
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) if number.abs() < i64::MAX as f64 => Reply::Integer(*number as i64),
        Value::Number(_) => Reply::Integer(i64::MIN),
        Value::Table(_) if depth >= REPLY_DEPTH_MAX => {
            Error::limit("reached lua stack limit").into()
        }
        Value::Table(table) => table_to_reply(db, budget, table, protocol, depth + 1)?,
        _ => Reply::Null,
    })
}

fn table_to_reply(
    db: &mut Db<'_>,
    budget: &Budget,
    table: &Table,
    protocol: Protocol,
    depth: usize,
) -> mlua::Result<Reply> {
    // Iterating a table takes time even if it has been emptied.
    budget.check()?;
    let mut items = Vec::new();
    let mut push = |value: Value| {
        items.push(to_reply(db, budget, &value, protocol, depth)?);
        Ok(())
    };
    let kind: fn(Vec<Reply>) -> Reply = if let Value::String(text) = table.raw_get("err")? {
        push(Value::String(text.clone()))?;
        return Ok(Error::verbatim(text.to_string_lossy()).into());
    } else if let Value::String(text) = table.raw_get("ok")? {
        push(Value::String(text.clone()))?;
        return Ok(Reply::Line(text.to_string_lossy()));
    } else if let Some(number) = number(&table.raw_get("double")?) {
        return Ok(Reply::Double(number));
    } else if let text @ Value::String(_) = table.raw_get("big_number")? {
        return to_reply(db, budget, &text, protocol, depth);
    } else if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
        && let text @ Value::String(_) = verbatim.raw_get("string")?
    {
        return to_reply(db, budget, &text, protocol, depth);
    } else if let Value::Table(map) = table.raw_get("map")? {
        map.for_each(|name, value| push(name).and_then(|()| push(value)))?;
        Reply::Map
    } else if let Value::Table(set) = table.raw_get("set")? {
        set.for_each(|member, _: Value| push(member))?;
        Reply::Set
    } else {
        table.sequence_values().try_for_each(|value| push(value?))?;
        Reply::Array
    };
    Ok(kind(items))
}
