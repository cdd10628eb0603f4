//! The functions of Lua's `string` library that take patterns, and `rep`.

use std::ops::Range;
use std::rc::Rc;

use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::budget::Budget;
use super::pattern::{Capture, Matcher};

/// The text, the pattern, and the position from which to search.
type Search = (LuaString, LuaString, Option<f64>);

pub(super) fn functions(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    let functions = lua.create_table()?;
    let own = Rc::clone(budget);
    let find = move |lua: &Lua, (text, pattern, from, is_plain): (_, _, _, bool)| {
        search(lua, &own, (text, pattern, from), Some(is_plain))
    };
    functions.set("find", lua.create_function(find)?)?;
    let own = Rc::clone(budget);
    functions.set(
        "match",
        lua.create_function(move |lua, it| search(lua, &own, it, None))?,
    )?;
    let own = Rc::clone(budget);
    functions.set(
        "match_from",
        lua.create_function(move |lua, it| match_from(lua, &own, it))?,
    )?;
    let own = Rc::clone(budget);
    functions.set(
        "gsub",
        lua.create_function(move |lua, it| substitute(lua, &own, it))?,
    )?;
    let own = Rc::clone(budget);
    // Lua's version needs three times the memory of its result.
    let repeat = move |lua: &Lua, (text, count): (LuaString, f64)| {
        let (text, count) = (text.as_bytes(), count as usize);
        own.check_size(text.len().saturating_mul(count))?;
        lua.create_string(text.repeat(count))
    };
    functions.set("rep", lua.create_function(repeat)?)?;
    Ok(functions)
}

fn position(at: usize) -> Value {
    Value::Number(at as f64)
}

/// Returns the captures of a match, or else the `whole` match if that is given.
fn captures(
    lua: &Lua,
    text: &[u8],
    found: &[Capture],
    whole: Option<Range<usize>>,
) -> mlua::Result<Vec<Value>> {
    let whole = whole.filter(|_| found.is_empty()).map(Capture::Text);
    let value = |capture: &Capture| match capture {
        Capture::Open(_) => Err(mlua::Error::runtime("unfinished capture")),
        Capture::Text(range) => lua.create_string(&text[range.clone()]).map(Value::String),
        Capture::Position(at) => Ok(position(at + 1)),
    };
    found.iter().chain(&whole).map(value).collect()
}

/// Returns a pattern without its anchor, and the positions at which it can match.
fn anchored(pattern: &[u8], start: usize, len: usize) -> (&[u8], Range<usize>) {
    let rest = pattern.strip_prefix(b"^");
    rest.map_or((pattern, start..len + 1), |rest| (rest, start..start + 1))
}

/// `string.find`, which has `is_plain`, and `string.match`.
fn search(
    lua: &Lua,
    budget: &Budget,
    (text, pattern, from): Search,
    is_plain: Option<bool>,
) -> mlua::Result<MultiValue> {
    let (text, pattern, from) = (
        text.as_bytes(),
        pattern.as_bytes(),
        from.unwrap_or(1.0).trunc(),
    );
    let start = from + if from < 0.0 { text.len() as f64 } else { -1.0 };
    let (start, mut matcher) = (
        (start as usize).min(text.len()),
        Matcher::new(&text, budget),
    );
    let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
    let found = if is_plain.is_some_and(|it| it || !pattern.iter().any(is_special)) {
        let at = memchr::memmem::find(&text[start..], &pattern);
        at.map(|at| start + at..start + at + pattern.len())
    } else {
        let (pattern, starts) = anchored(&pattern, start, text.len());
        matcher.find(pattern, starts)?
    };
    let Some(range) = found else {
        return Ok(vec![Value::Nil].into());
    };
    let ends = is_plain.map(|_| [position(range.start + 1), position(range.end)]);
    let values = captures(
        lua,
        &text,
        &matcher.captures,
        is_plain.is_none().then_some(range),
    )?;
    Ok(ends.into_iter().flatten().chain(values).collect())
}

/// One step of `string.gmatch`. Returns the position of the next step, and the captures.
fn match_from(
    lua: &Lua,
    budget: &Budget,
    (text, pattern, from): Search,
) -> mlua::Result<MultiValue> {
    let text = text.as_bytes();
    let (starts, mut matcher) = (
        from.unwrap_or(0.0) as usize..text.len() + 1,
        Matcher::new(&text, budget),
    );
    let Some(range) = matcher.find(&pattern.as_bytes(), starts)? else {
        return Ok(MultiValue::new());
    };
    let next = position(range.end + usize::from(range.is_empty()));
    let values = captures(lua, &text, &matcher.captures, Some(range))?;
    Ok([next].into_iter().chain(values).collect())
}

/// Appends a replacement in which `%1` to `%9` are captures and `%0` is the whole match.
fn expand(
    lua: &Lua,
    budget: &Budget,
    template: &[u8],
    (whole, values): (&[u8], &[Value]),
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let mut bytes = template.iter().copied();
    while let Some(byte) = bytes.next() {
        match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
            None => out.push(byte),
            Some(digit @ b'0'..=b'9') => {
                budget.check_size(out.len())?;
                let Some(index) = digit.checked_sub(b'1') else {
                    out.extend_from_slice(whole);
                    continue;
                };
                let value = values.get(usize::from(index)).cloned().unwrap_or_default();
                let text = lua.coerce_string(value)?;
                let text = text.ok_or_else(|| mlua::Error::runtime("invalid capture index"))?;
                out.extend_from_slice(&text.as_bytes());
            }
            Some(escaped) => out.push(escaped),
        }
    }
    Ok(())
}

/// `string.gsub` with a string as the replacement.
fn substitute(
    lua: &Lua,
    budget: &Budget,
    (text, pattern, template, limit): (LuaString, LuaString, LuaString, Option<f64>),
) -> mlua::Result<(LuaString, usize)> {
    let (text, pattern, template) = (text.as_bytes(), pattern.as_bytes(), template.as_bytes());
    let mut limit = limit.map_or(usize::MAX, |it| it as usize);
    if pattern.starts_with(b"^") {
        limit = limit.min(1);
    }
    let (mut matcher, mut out) = (Matcher::new(&text, budget), Vec::new());
    let (mut copied, mut from, mut count) = (0, 0, 0);
    while count < limit {
        let (pattern, starts) = anchored(&pattern, from, text.len());
        let Some(range) = matcher.find(pattern, starts)? else {
            break;
        };
        out.extend_from_slice(&text[copied..range.start]);
        (copied, from, count) = (
            range.end,
            range.end + usize::from(range.is_empty()),
            count + 1,
        );
        let values = captures(lua, &text, &matcher.captures, Some(range.clone()))?;
        expand(lua, budget, &template, (&text[range], &values), &mut out)?;
        budget.check_size(out.len())?;
    }
    out.extend_from_slice(&text[copied..]);
    Ok((lua.create_string(out)?, count))
}
