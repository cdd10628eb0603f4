//! The `cjson` library, with the default settings of Lua CJSON.

mod decode;

use std::io::Write as _;
use std::rc::Rc;

use mlua::{Lua, LuaString, Table, Value};

use self::decode::decode;
use super::budget::Budget;
use super::convert::{DEPTH_MAX, array_size, number};

/// An array with holes may be up to this long, or twice as long as the number of its values.
const SPARSE_LEN_MAX: usize = 10;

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
