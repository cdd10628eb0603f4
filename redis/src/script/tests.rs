//! Scripts that have crashed, stalled or escaped an embedded Lua 5.1. A test's comment names the fix in Redis or Valkey.

use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use mlua::{HookTriggers, Lua, LuaOptions, StdLib};
use torc_protocol::io::program::Draft;

use super::{Eval, SCRIPT_BYTES_MAX, Script};
use crate::{Context, Db, Output, Protocol, Reply};

const BYTES: usize = 64 << 20;
/// For scripts that end by themselves.
const AMPLE_TIME: Duration = Duration::from_secs(60);

/// Returns the encoded reply of a script, or the limit that stopped it.
fn run_within(source: &str, time: Duration, bytes: usize) -> String {
    let mut context = Context::DETACHED;
    context.limits.script_time = time;
    context.limits.script_bytes = bytes;
    let result = match Script::compile(source.as_bytes()) {
        Ok(script) => {
            let eval = Eval::new(Arc::new(script), (&[], &[]), true);
            let mut draft = Draft::empty(1, BYTES);
            draft.put_head(&"k".into(), "".into());
            draft.delete(&"k".into());
            Db::run(&mut draft, context, |db| eval.run(db)).map(|(reply, _)| reply)
        }
        Err(error) => Ok(Reply::Error(error)),
    };
    let mut output = Output::default();
    match result {
        Ok(reply) => output.push(reply, Protocol::Resp2),
        Err(stop) => return format!("{stop:?}"),
    }
    let mut first = [IoSlice::new(&[])];
    output.unsent(&mut first);
    String::from_utf8_lossy(&first[0]).into_owned()
}

#[track_caller]
fn check(source: &str, expected: &str) {
    let reply = run_within(source, AMPLE_TIME, BYTES);
    assert!(reply.contains(expected), "{source:.300}: {reply:.300}");
}

#[track_caller]
fn check_absent(globals: &[&str]) {
    for name in globals {
        check(&format!("return {name}"), "nonexistent global variable");
    }
}

/// Returns a statement that defines `t`, a table with few keys and the length `3 << doublings`.
fn sparse_table(doublings: u32) -> String {
    let keys = (0..=doublings).map(|shift| format!("[{}] = 1", 3_u64 << shift));
    let keys = keys.collect::<Vec<_>>().join(", ");
    format!("local t = {{1, 1, {keys}}} assert(#t == 3 * 2^{doublings})")
}

/// Like [`sparse_table`], with a length that is close to the largest `int`.
fn longest_table() -> String {
    let (array, end) = (511, 511_u64 << 22);
    let doubling = (0..22).map(|shift| array << shift);
    let halving = std::iter::successors(Some(end / 2), |key| Some(key.midpoint(end))).take(32);
    let keys = doubling.chain(halving).map(|key| format!("[{key}] = 1"));
    let keys = keys.collect::<Vec<_>>().join(", ");
    format!("local t = {{{keys}, ('x'):rep({array} - 1):byte(1, -1)}} assert(#t == {end} - 1)")
}

/// CVE-2025-46817.
#[test]
fn unpack_refuses_ranges_that_overflow() {
    let table = longest_table();
    check(&format!("{table} return unpack(t, -2^22)"), "out of range");
    let table = sparse_table(27);
    check(
        &format!("{table} return unpack(t, -2^22)"),
        "too many results",
    );
    for range in ["0, 2^31 - 1", "-2^31, 1", "-2^31, 2^31 - 1", "0/0, 1/0"] {
        check(&format!("return unpack({{}}, {range})"), "out of range");
    }
    check("return unpack({}, -2^22, 2^31 - 2)", "too many results");
    check("return {unpack({1, 2, 3}, 2)}", "*2\r\n:2\r\n:3\r\n");
}

/// CVE-2025-46817, without the sandbox's checks.
#[test]
fn lua_is_compiled_with_defined_overflow() {
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).expect("an interpreter");
    for range in ["0, 2^31 - 1", "-2^31, 1", "-2^31, 2^31 - 1"] {
        let error = lua.load(format!("unpack({{}}, {range})")).exec();
        let error = error.expect_err(range).to_string();
        assert!(error.contains("too many results"), "{range}: {error}");
    }
    check("local t = {1} t[-2^31] = 7 return t[-2^31]", ":7");
}

#[test]
fn table_functions_check_the_length() {
    let table = longest_table();
    for call in [
        "concat(t)",
        "foreachi(t, type)",
        "getn(t)",
        "insert(t, 1)",
        "remove(t)",
        "sort(t)",
    ] {
        check(
            &format!("{table} table.{call}"),
            "table length out of range",
        );
    }
}

#[test]
fn sort_accepts_false_for_the_default_order() {
    check("local t = {7, 5} table.sort(t, false) return t[1]", ":5");
}

#[test]
fn large_arguments_do_not_wrap_around() {
    check("local t = {5} table.remove(t, 2^32 + 1) return t[1]", ":5");
    check("return table.concat({5}, '', 1, 2^32 + 1)", "invalid value");
    check("return string.char(2^32 + 65)", "invalid value");
    check("return select(2^32 + 1, 5)", "$-1");
    let reply = run_within("return ('x'):rep(2^32 + 1)", AMPLE_TIME, 1 << 20);
    assert_eq!(reply, "ScriptMemory");
}

#[test]
fn numbers_convert_as_on_x86_64() {
    check(
        "return ('%x %x %x'):format(-1, 2^63, 2^64)",
        "\nffffffffffffffff 8000000000000000 0\r",
    );
    check("return ('%d'):format(1/0)", "-9223372036854775808");
    check("return ('%d'):format(0/0)", "-9223372036854775808");
    check("return tostring(1 % 0.1)", "\n0\r");
}

/// Each of these would run for many seconds in a single call, without executing a Lua instruction.
#[test]
fn the_time_limit_interrupts_library_functions() {
    let table = sparse_table(27);
    let emptied = "local e = {} for i = 1, 1e5 do e[i] = i end for i = 1, 1e5 do e[i] = nil end";
    let numbers = "local t, s = {}, (' '):rep(1e3):rep(4e3) .. 1 for i = 1, 7000 do t[i] = s end";
    for source in [
        format!("{numbers} math.max(unpack(t))"),
        format!("{numbers} bit.bor(unpack(t))"),
        format!("{table} table.insert(t, 1, 1)"),
        format!("{table} table.remove(t, 1)"),
        format!("{table} table.foreachi(t, getmetatable)"),
        "local t, s = {}, (' '):rep(1e5) .. 10 for i = 1, 1e5 do t[i] = s end table.sort(t, select)".to_owned(),
        format!("{emptied} local t, s = {{}}, {{set = e}} for i = 1, 2e5 do t[i] = s end return t"),
    ] {
        let reply = run_within(&source, Duration::from_millis(200), BYTES);
        assert_eq!(reply, "ScriptTime", "{source}");
    }
}

#[test]
fn nested_substitutions_keep_to_the_memory_limit() {
    let source = "local long, depth = ('x'):rep(2^20), 0
         local function f(c)
           depth = depth + 1
           return c == 'a' and long .. depth or assert(depth < 80) and ('ab'):gsub('.', f)
         end
         f()";
    assert_eq!(run_within(source, AMPLE_TIME, 8 << 20), "ScriptMemory");
}

#[test]
fn gsub_with_a_function_or_table_behaves_as_in_lua() {
    let source = "local out = {}
         local function join(...) return table.concat({...}, '+') end
         for _, text in ipairs({'', 'abc', 'a b  ab', 121}) do
           for _, pattern in ipairs({'', '.', '^a', '^', '$', 'b*', 'ab', 1, '()(%a)', '(a?)', '%f[%a]'}) do
             for _, new in ipairs({join, type, function() end, {a = 1.5, b = false, 'one'}}) do
               for _, limit in ipairs({-1, 0, '1', 2.5, 99}) do
                 out[#out + 1] = join(string.gsub(text, pattern, new, limit))
               end
             end
           end
         end
         local hash = select(2, pcall(string.gsub, 'a', 'a', function() error({code = 7}) end)).code
         for c in (join(unpack(out)) .. ('ab'):rep(2500):gsub('()a', join)):gmatch('.') do
           hash = (hash * 31 + c:byte()) % 1000000007
         end
         return hash";
    let expected: i64 = Lua::new().load(source).eval().expect("a hash");
    check(source, &format!(":{expected}\r"));
    check("('a'):gsub('a', {a = {}})", "invalid replacement value");
}

#[test]
fn the_hook_runs_after_each_operation_on_a_long_string() {
    for operation in [
        "s < s",
        "s <= s",
        "s + 1",
        "s .. 1",
        "tonumber(s)",
        "s:find('x')",
    ] {
        for (length, is_stopped) in [(10, false), (1 << 20, true)] {
            let lua = Lua::new();
            lua.globals().set("s", "0".repeat(length)).expect("set");
            let triggers = HookTriggers::new().every_nth_instruction(128);
            lua.set_hook(triggers, |_, _| Err(mlua::Error::runtime("stop")))
                .expect("a hook");
            let result = lua.load(format!("local _ = {operation}")).exec();
            assert_eq!(result.is_err(), is_stopped, "{operation}: {result:?}");
        }
    }
    check(
        r"return '' < 'a' and 'a' < 'a\0' and 'a\0b' < 'a\0c' and 'z' < '\200' and 'a' <= 'a'",
        ":1",
    );
}

#[test]
fn garbage_does_not_exhaust_the_memory_limit() {
    check(
        "local kept = {}
         for i = 1, 50 do kept[i] = ('x'):rep(1e6) .. i end
         for i = 1, 100 do local _ = kept[1] .. i end
         return #kept",
        ":50",
    );
    check(
        "return #('x'):rep(5e7) + #(''):rep(1/0) + #('x'):rep(-1)",
        ":50000000",
    );
}

#[test]
fn json_numbers_are_rounded_correctly() {
    check(
        "return cjson.decode('3.6620785452708677') == 3.6620785452708677",
        ":1",
    );
}

#[test]
fn the_limit_of_one_call_stops_a_script_unless_it_is_caught() {
    for call in [
        "redis.call('set', 'k', 1, 'ex', 1e10)",
        "string.find(('x'):rep(999), ('x?'):rep(999))",
    ] {
        let caught = format!("local _, e = pcall(function() {call} end)");
        check(&format!("{caught} return 1"), ":1");
        check(&format!("{caught} error('other')"), "-ERR");
        check(&format!("{caught} error(e)"), "LIMIT");
        check(&format!("{call} return 1"), "LIMIT");
    }
}

#[test]
fn a_position_may_lie_far_beyond_a_list() {
    check(
        "local t = {} table.insert(t, 2e9, 7) return unpack(t, 2e9, 2e9)",
        ":7",
    );
}

/// Both differ from Redis 7, and scripts written for torc 0.4.0 may rely on them.
#[test]
fn a_handler_gets_the_error_text_and_an_empty_string_needs_no_count() {
    check(
        "return select(2, xpcall(function() redis.call('incr') end, function(e) return 'got ' .. e end))",
        "\ngot ERR Wrong number of args",
    );
    check("return #string.rep('')", ":0");
}

#[test]
fn big_numbers_and_verbatim_strings_are_returned_as_strings() {
    check("return {big_number = '12'}", "$2\r\n12\r\n");
    check(
        "return {verbatim_string = {format = 'txt', string = 'ab'}}",
        "$2\r\nab\r\n",
    );
}

#[test]
fn setresp_applies_to_the_result_without_a_later_call() {
    check("redis.setresp(3) return false", ":0");
}

/// Redis 9449 and Valkey 1168. If the keys had one hash, their order would not depend on their contents.
#[test]
fn every_byte_of_a_long_string_affects_its_hash() {
    check(
        "local function order(at, first)
           local t, values = {}, {}
           for i = 1, 32 do t[('x'):rep(at) .. string.char(first + i) .. ('x'):rep(100 - at)] = i end
           for _, i in pairs(t) do values[#values + 1] = i end
           return table.concat(values, ' ')
         end
         for at = 0, 100 do assert(order(at, 0) ~= order(at, 77), at) end
         return 'different'",
        "different",
    );
}

/// CVE-2014-5461.
#[test]
fn a_variadic_function_with_many_missing_arguments_has_enough_stack() {
    let names: Vec<_> = (0..190).map(|number| format!("p{number}")).collect();
    let source = format!(
        "local function f({}, ...) return p189 == nil and 1 end
         local function deep(n) return n == 0 and 0 or f() + deep(n - 1) end
         return deep(2000)",
        names.join(", ")
    );
    check(&source, ":2000");
}

/// CVE-2015-4335.
#[test]
fn bytecode_cannot_be_loaded() {
    let script = Script::compile(b"return 1").expect("a script");
    assert!(Script::compile(&script.bytecode).is_err());
    assert!(Script::compile(&[b"#!lua\n", &script.bytecode[..]].concat()).is_err());
    check_absent(&["load", "loadstring", "loadfile", "dofile"]);
    check("return type(string.dump)", "nil");
}

/// CVE-2015-8080, CVE-2018-11219 and CVE-2020-14147 are in `struct`, and CVE-2022-0543 is in `package`.
#[test]
fn unsafe_libraries_are_absent() {
    check_absent(&["struct", "package", "require", "os", "io", "debug"]);
}

/// CVE-2021-32672, and the later faults of the script debugger.
#[test]
fn there_is_no_debugger() {
    check("return type(redis.debug or redis.breakpoint)", "nil");
}

/// CVE-2018-11218 and Redis 9832.
#[test]
fn msgpack_handles_many_values_and_deep_nesting() {
    check(
        "return #cmsgpack.pack(('x'):rep(7000):byte(1, -1))",
        ":7000",
    );
    check(
        "return cmsgpack.unpack(('x'):rep(9000))",
        "too many results",
    );
    check(
        "return cmsgpack.unpack(('\\145'):rep(1e5))",
        "LIMIT nothing was written: MessagePack",
    );
    check("local t = {} t.k = t return #cmsgpack.pack(t)", ":49");
    check(
        "return cmsgpack.unpack('\\221\\255\\255\\255\\255')",
        "Missing bytes",
    );
    check(
        "return cmsgpack.unpack_limit('x', 1, 2^31)",
        "Missing bytes",
    );
    check("return cmsgpack.unpack_one('x', -1)", "-ERR");
}

/// CVE-2021-32626 and Redis 9809.
#[test]
fn deep_replies_and_wide_calls_do_not_overflow_the_stack() {
    check("local t = {} t[1] = t return t", "reached lua stack limit");
    check(
        "local t = {} t.map = {t} return t",
        "reached lua stack limit",
    );
    check(
        "redis.call('rpush', 'k', ('x'):rep(7900):byte(1, -1)) return #redis.call('lrange', 'k', 0, -1)",
        ":7900",
    );
}

/// CVE-2022-24834 and Redis 12456.
#[test]
fn encoders_keep_to_the_memory_limit() {
    for encode in ["cjson.encode", "cmsgpack.pack"] {
        let source = format!(
            "local t, s = {{}}, ('\\0'):rep(2^20) for i = 1, 5000 do t[i] = s end {encode}(t)"
        );
        assert_eq!(run_within(&source, AMPLE_TIME, 8 << 20), "ScriptMemory");
    }
    check("return cjson.encode({[2^31] = 1})", "excessively sparse");
    check("return cjson.decode(('['):rep(1e5))", "too many nested");
}

/// CVE-2022-24735, CVE-2022-24736 and CVE-2025-46818. The scripts of one thread share an interpreter.
#[test]
fn a_script_cannot_affect_the_next() {
    check_absent(&["getfenv", "setfenv"]);
    for change in [
        "redis = nil",
        "redis.call = nil",
        "rawset(cjson, 'encode', 1)",
        "table.insert(string, 1)",
        "setmetatable(redis, nil)",
        "setmetatable(_G, nil)",
        "setmetatable(cjson.null, {})",
        "setmetatable(1, {})",
        "getmetatable('').__index = nil",
        "getmetatable(select(2, pcall(cjson.decode, ''))).__gc = type",
    ] {
        check(change, "-ERR");
    }
    check("rawset(_G, 'redis', 5) return redis", ":5");
    check(
        "return cjson.encode({type(redis.call), ('x'):len(), #string})",
        r#"["function",1,0]"#,
    );
}

/// CVE-2024-31449.
#[test]
fn tohex_takes_any_number_of_digits() {
    check("return bit.tohex(255, -2^31)", "\n000000FF\r");
    check("return bit.tohex(255, 2^31 - 1)", "\n000000ff\r");
}

/// CVE-2024-46981.
#[test]
fn a_script_cannot_control_the_collector() {
    check_absent(&["collectgarbage", "gcinfo", "newproxy"]);
    check(
        "local calls = 0
         for i = 1, 1e5 do setmetatable({}, {__gc = function() calls = calls + 1 end}) end
         return calls",
        ":0",
    );
}

/// CVE-2025-49844.
#[test]
fn the_chunk_name_survives_parsing() {
    let strings: Vec<_> = (0..9000).map(|it| format!("type('{it:012}')")).collect();
    let source = strings.join("\n");
    check(&format!("{source} error('end')"), "user_script:9000: end");
    check(&format!("{source} )"), "user_script:9000:");
}

/// CVE-2025-46819. The overflow needs a delimiter of gigabytes, which the limit on a script's size prevents.
#[test]
fn long_string_delimiters_are_bounded() {
    let level = "=".repeat(SCRIPT_BYTES_MAX / 2 - 16);
    check(&format!("return [{level}[x]{level}]"), "$1\r\nx\r\n");
    check(&format!("return [{level}[x]"), "unfinished long string");
    check(&format!("return [{level}{level}{level}["), "at most");
}

/// CVE-2025-67733.
#[test]
fn a_script_cannot_inject_a_reply() {
    for statement in [
        "return redis.error_reply(text)",
        "return redis.status_reply(text)",
        "return {err = text}",
        "error(text)",
        "error({err = text})",
        "redis.call(text)",
    ] {
        let source = format!(r"local text = 'a\0\r\n+OK\r\nb' {statement}");
        let reply = run_within(&source, AMPLE_TIME, BYTES);
        assert_eq!(reply.find(['\r', '\n']), Some(reply.len() - 2), "{reply}");
    }
}

/// A test's thread has as much stack as a node's.
#[test]
fn endless_recursion_is_an_error() {
    for call in [
        "f()",
        "('x'):gsub('.', f)",
        "('x'):gsub('.', setmetatable({}, {__index = f}))",
        "table.sort({1, 2}, f)",
        "tostring(setmetatable({}, {__tostring = f}))",
        "cjson.encode(cjson.decode(('{\"a\":'):rep(1000) .. 1 .. ('}'):rep(1000))), table.sort({1, 2}, f)",
        "cmsgpack.unpack(('\\129a'):rep(1000) .. 'a'), ('x'):rep(199):find(('x?'):rep(199)), table.sort({1, 2}, f)",
    ] {
        let source = format!("local function f() local _ = {call} end f()");
        check(&source, "stack overflow");
    }
    check(&"(".repeat(100_000), "too many syntax levels");
}
