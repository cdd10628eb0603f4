//! The `bit` library: operations on signed 32-bit integers, with the interface of LuaBitOp.

use std::rc::Rc;

use mlua::{Lua, Table};

use super::budget::Budget;

/// Rounds a number, and wraps it into 32 bits.
fn bits(number: f64) -> i32 {
    (number.round_ties_even() % 2_f64.powi(32)) as i64 as i32
}

fn hex(number: f64, digits: Option<f64>) -> String {
    let digits = digits.map_or(8, bits);
    let mut text = format!("{:08x}", bits(number));
    if digits < 0 {
        text.make_ascii_uppercase();
    }
    text.split_off(8 - digits.unsigned_abs().min(8) as usize)
}

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    type Binary = fn(i32, i32) -> i32;
    let library = lua.create_table()?;
    let unary: [(_, Binary); 3] = [
        ("tobit", |a, _| a),
        ("bnot", |a, _| !a),
        ("bswap", |a, _| a.swap_bytes()),
    ];
    for (name, operation) in unary {
        library.set(
            name,
            lua.create_function(move |_, a| Ok(operation(bits(a), 0)))?,
        )?;
    }
    let shifts: [(_, Binary); 5] = [
        ("lshift", |a, by| a << by),
        ("rshift", |a, by| (a.cast_unsigned() >> by).cast_signed()),
        ("arshift", |a, by| a >> by),
        ("rol", |a, by| a.rotate_left(by.cast_unsigned())),
        ("ror", |a, by| a.rotate_right(by.cast_unsigned())),
    ];
    for (name, operation) in shifts {
        let shift = move |_: &Lua, (a, by)| Ok(operation(bits(a), bits(by) & 31));
        library.set(name, lua.create_function(shift)?)?;
    }
    let variadic: [(_, Binary); 3] = [
        ("band", |a, b| a & b),
        ("bor", |a, b| a | b),
        ("bxor", |a, b| a ^ b),
    ];
    for (name, operation) in variadic {
        let budget = Rc::clone(budget);
        let fold = move |_: &Lua, (args, count): (Table, usize)| {
            let mut result = bits(args.raw_get(1)?);
            for at in 2..=count {
                // An argument can be a long string.
                budget.check()?;
                result = operation(result, bits(args.raw_get(at)?));
            }
            Ok(([result], 1))
        };
        library.set(name, lua.create_function(fold)?)?;
    }
    library.set(
        "tohex",
        lua.create_function(|_, (a, digits)| Ok(hex(a, digits)))?,
    )?;
    Ok(library)
}
