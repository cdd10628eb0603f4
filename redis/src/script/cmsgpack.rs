//! The `cmsgpack` library: MessagePack.

use std::rc::Rc;

use mlua::{Lua, LuaString, Table, Value};
use rmp::{Marker, decode, encode};

use super::budget::Budget;
use super::convert::{DEPTH_MAX, array_size};

/// Deeper tables are encoded as nil, as in Redis.
const PACKED_DEPTH_MAX: usize = 16;

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let own = Rc::clone(budget);
    let pack_all = move |lua: &Lua, (args, count): (Table, usize)| {
        if count == 0 {
            return Err(mlua::Error::runtime("MessagePack pack needs input."));
        }
        let mut out = Vec::new();
        for at in 1..=count {
            pack(&own, &mut out, &args.raw_get(at)?, 0)?;
        }
        Ok(([lua.create_string(out)?], 1))
    };
    library.set("pack", lua.create_function(pack_all)?)?;
    for name in ["unpack", "unpack_one", "unpack_limit"] {
        let own = Rc::clone(budget);
        let unpack = move |lua: &Lua, (args, _): (Table, usize)| {
            let number = |at: usize| {
                args.raw_get::<Option<usize>>(at)
                    .map(Option::unwrap_or_default)
            };
            let part = match name {
                "unpack_one" => Some((1, number(2)?)),
                "unpack_limit" => Some((number(2)?, number(3)?)),
                _ => None,
            };
            unpack_all(lua, &own, &args.raw_get(1)?, part)
        };
        library.set(name, lua.create_function(unpack)?)?;
    }
    Ok(library)
}

fn pack(budget: &Budget, out: &mut Vec<u8>, value: &Value, depth: usize) -> mlua::Result<()> {
    budget.check_size(out.len())?;
    let failed = mlua::Error::external;
    match value {
        Value::Boolean(flag) => encode::write_bool(out, *flag)?,
        Value::Integer(number) => drop(encode::write_sint(out, *number).map_err(failed)?),
        // The pattern matches negative zero too.
        Value::Number(0.0) => out.push(0),
        Value::Number(number)
            if !number.is_nan() && f64::from(*number as f32).to_bits() == number.to_bits() =>
        {
            encode::write_f32(out, *number as f32).map_err(failed)?;
        }
        Value::Number(number) => encode::write_f64(out, *number).map_err(failed)?,
        Value::String(text) => {
            encode::write_str_len(out, text.as_bytes().len() as u32).map_err(failed)?;
            out.extend_from_slice(&text.as_bytes());
        }
        Value::Table(table) if depth < PACKED_DEPTH_MAX => {
            if let Some((len, _)) = array_size(table)?.filter(|(count, highest)| count == highest) {
                encode::write_array_len(out, len as u32).map_err(failed)?;
                return (1..=len)
                    .try_for_each(|at| pack(budget, out, &table.raw_get(at)?, depth + 1));
            }
            let len = table.pairs::<Value, Value>().count();
            encode::write_map_len(out, len as u32).map_err(failed)?;
            table.for_each(|name: Value, value: Value| {
                pack(budget, out, &name, depth + 1)?;
                pack(budget, out, &value, depth + 1)
            })?;
        }
        _ => encode::write_nil(out)?,
    }
    Ok(())
}

/// Returns the values and their number. With a limit and an offset, they follow the next offset, or -1 at the end.
fn unpack_all(
    lua: &Lua,
    budget: &Budget,
    text: &LuaString,
    part: Option<(usize, usize)>,
) -> mlua::Result<(Table, usize)> {
    let (bytes, (limit, offset)) = (text.as_bytes(), part.unwrap_or((usize::MAX, 0)));
    let mut input = bytes.get(offset..).ok_or_else(|| missing(()))?;
    let (values, first) = (lua.create_table()?, usize::from(part.is_some()));
    let mut count = first;
    while !input.is_empty() && count - first < limit {
        count += 1;
        values.raw_seti(count, unpack(lua, budget, &mut input, 0)?)?;
    }
    if part.is_some() {
        let next = (bytes.len() - input.len()) as f64;
        values.raw_seti(1, if input.is_empty() { -1.0 } else { next })?;
    }
    Ok((values, count))
}

fn missing<T>(_: T) -> mlua::Error {
    mlua::Error::runtime("Missing bytes in input.")
}

fn unpack(lua: &Lua, budget: &Budget, input: &mut &[u8], depth: usize) -> mlua::Result<Value> {
    budget.check()?;
    if depth > DEPTH_MAX {
        return Err(budget.refuse("MessagePack data is nested too deeply"));
    }
    let string = |len: u32, input: &mut &[u8]| {
        let text = input.split_off(..len as usize).ok_or_else(|| missing(()))?;
        lua.create_string(text).map(Value::String)
    };
    let number = |number: Option<i128>| number.map(|it| Value::Number(it as f64));
    let marker = Marker::from_u8(*input.first().ok_or_else(|| missing(()))?);
    Ok(match marker {
        Marker::Null => decode::read_nil(input)
            .map(|()| Value::Nil)
            .map_err(missing)?,
        Marker::True | Marker::False => Value::Boolean(decode::read_bool(input).map_err(missing)?),
        Marker::F32 => Value::Number(decode::read_f32(input).map_err(missing)?.into()),
        Marker::F64 => Value::Number(decode::read_f64(input).map_err(missing)?),
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
            string(decode::read_str_len(input).map_err(missing)?, input)?
        }
        Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
            string(decode::read_bin_len(input).map_err(missing)?, input)?
        }
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
            let table = lua.create_table()?;
            for at in 1..=decode::read_array_len(input).map_err(missing)? {
                table.raw_set(at, unpack(lua, budget, input, depth + 1)?)?;
            }
            Value::Table(table)
        }
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
            let table = lua.create_table()?;
            for _ in 0..decode::read_map_len(input).map_err(missing)? {
                let name = unpack(lua, budget, input, depth + 1)?;
                table.raw_set(name, unpack(lua, budget, input, depth + 1)?)?;
            }
            Value::Table(table)
        }
        _ => number(decode::read_int(input).ok())
            .ok_or_else(|| mlua::Error::runtime("Bad data format in input."))?,
    })
}
