//! The `cjson` library, with the default settings of Lua CJSON.

use std::io::Write as _;
use std::rc::Rc;

use mlua::{Lua, LuaString, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use super::budget::Budget;
use super::convert::{DEPTH_MAX, array_size, message, number};

/// An array with holes may be up to this long, or twice as long as the number of its values.
const SPARSE_LEN_MAX: usize = 10;
/// The parser needs UTF-8, but Lua strings hold any bytes. So an invalid byte passes as this private-use code point plus
/// its value.
const RAW_BYTE: u32 = 0x10_FF00;

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set("null", Value::NULL)?;
    let own = Rc::clone(budget);
    let encode = move |lua: &Lua, value: Value| {
        let (budget, out) = (&*own, Vec::new());
        let mut encoder = Encoder { lua, budget, out };
        encoder.value(&value, 0)?;
        lua.create_string(encoder.out)
    };
    library.set("encode", lua.create_function(encode)?)?;
    let own = Rc::clone(budget);
    let decode = move |lua: &Lua, text: LuaString| decode(lua, &own, &text.as_bytes());
    library.set("decode", lua.create_function(decode)?)?;
    Ok(library)
}

struct Encoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    out: Vec<u8>,
}

fn refusal(value: &Value, reason: &str) -> mlua::Error {
    let name = number(value).map_or(value.type_name(), |_| "number");
    mlua::Error::runtime(format!("Cannot serialise {name}: {reason}"))
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.budget.check_size(self.out.len())?;
        match value {
            _ if value.is_nil() || value.is_null() => self.out.extend(b"null"),
            Value::Boolean(flag) => self.out.extend(flag.to_string().bytes()),
            Value::Number(number) if !number.is_finite() => {
                return Err(refusal(value, "must not be NaN or Inf"));
            }
            Value::Integer(_) | Value::Number(_) => {
                let text = self.lua.coerce_string(value.clone())?;
                self.out
                    .extend(text.iter().flat_map(|it| it.as_bytes().to_vec()));
            }
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(_) if depth >= DEPTH_MAX => {
                return Err(refusal(value, "excessive nesting"));
            }
            Value::Table(table) => match array_size(table)? {
                Some((count, len)) if len > SPARSE_LEN_MAX.max(2 * count) => {
                    return Err(refusal(value, "excessively sparse array"));
                }
                Some((_, len @ 1..)) => self.array(table, len, depth + 1)?,
                _ => self.object(table, depth + 1)?,
            },
            _ => return Err(refusal(value, "type not supported")),
        }
        Ok(())
    }

    fn array(&mut self, table: &Table, len: usize, depth: usize) -> mlua::Result<()> {
        for at in 1..=len {
            self.out.push(if at == 1 { b'[' } else { b',' });
            self.value(&table.raw_get(at)?, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.out.push(b'{');
        let start = self.out.len();
        table.for_each(|key: Value, value: Value| {
            self.out.extend((self.out.len() > start).then_some(b','));
            let name = self.lua.coerce_string(key.clone())?;
            let name = name.ok_or_else(|| refusal(&key, "table key must be a number or string"))?;
            self.string(&name.as_bytes())?;
            self.out.push(b':');
            self.value(&value, depth)
        })?;
        self.out.push(b'}');
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        self.out.push(b'"');
        for part in text.chunks(64 << 10) {
            self.budget.check_size(self.out.len())?;
            for &byte in part {
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                    8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                    ..32 | 127 => write!(self.out, "\\u{byte:04x}")?,
                    _ => self.out.push(byte),
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }
}

fn decode(lua: &Lua, budget: &Budget, bytes: &[u8]) -> mlua::Result<Value> {
    let (mut text, mut has_raw_bytes) = (String::with_capacity(bytes.len()), false);
    for chunk in bytes.utf8_chunks() {
        budget.check_size(text.len())?;
        text.push_str(chunk.valid());
        let raw = chunk.invalid().iter().map(|it| RAW_BYTE + u32::from(*it));
        text.extend(raw.filter_map(char::from_u32));
        has_raw_bytes |= !chunk.invalid().is_empty();
    }
    let decoder = Decoder {
        lua,
        budget,
        has_raw_bytes,
    };
    let mut parser = serde_json::Deserializer::from_str(&text);
    let value = decoder
        .deserialize(&mut parser)
        .and_then(|it| parser.end().map(|()| it));
    value.map_err(|error| mlua::Error::runtime(format!("Expected valid JSON: {error}")))
}

/// Builds Lua values directly, so that the script's memory limit applies.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    has_raw_bytes: bool,
}

impl Decoder<'_> {
    fn checked<T, E: de::Error>(self, result: mlua::Result<T>) -> Result<T, E> {
        if matches!(result, Err(mlua::Error::MemoryError(_))) {
            self.budget.exhaust_memory();
        }
        self.budget
            .check()
            .and(result)
            .map_err(|it| E::custom(message(&it)))
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(Value::Boolean(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        if !self.has_raw_bytes {
            return self.checked(self.lua.create_string(text).map(Value::String));
        }
        let mut bytes = Vec::with_capacity(text.len());
        for character in text.chars() {
            match u32::from(character).checked_sub(RAW_BYTE) {
                Some(byte @ 0x80..) => bytes.push(byte as u8),
                _ => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        self.checked(self.lua.create_string(bytes).map(Value::String))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let (table, mut len) = (self.checked(self.lua.create_table())?, 0);
        while let Some(item) = items.next_element_seed(self)? {
            len += 1;
            self.checked(table.raw_seti(len, item))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let table = self.checked(self.lua.create_table())?;
        while let Some((name, value)) = members.next_entry_seed(self, self)? {
            self.checked(table.raw_set(name, value))?;
        }
        Ok(Value::Table(table))
    }
}
