//! Compiles Lua 5.1 from the source in `lua-src`, with the changes that untrusted scripts need (ADR 0100).
//!
//! The flags are set here because `cargo install --git` ignores `.cargo/config.toml`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// A file of Lua, a text that occurs in it once, and its replacement. `lua/checks.c` has the new functions.
const PATCHES: &[(&str, &str, &str)] = &[
    // Converting a number that is out of range is undefined in C, and differs between processors.
    ("luaconf.h", "(int)(d))", "(int)torc_to_long(d))"),
    ("luaconf.h", "(lua_Integer)(d))", "torc_to_long(d))"),
    (
        "lstrlib.c",
        "(int)luaL_checknumber(L, arg)",
        "luaL_checkint(L, arg)",
    ),
    (
        "lstrlib.c",
        "(LUA_INTFRM_T)luaL_checknumber(L, arg)",
        "torc_to_long(luaL_checknumber(L, arg))",
    ),
    (
        "lstrlib.c",
        "(unsigned LUA_INTFRM_T)luaL_checknumber(L, arg)",
        "torc_to_unsigned_long(luaL_checknumber(L, arg))",
    ),
    // Library functions get all table lengths and `int` arguments through these three macros.
    ("lauxlib.h", "(int)lua_objlen(L, i)", "torc_length(L, i)"),
    (
        "lauxlib.h",
        "(int)luaL_checkinteger(L, (n))",
        "torc_clamp(luaL_checknumber(L, (n)))",
    ),
    (
        "lauxlib.h",
        "(int)luaL_optinteger(L, (n), (d))",
        "torc_clamp(luaL_optnumber(L, (n), (d)))",
    ),
    // Each loop of the table library reads an element, so this puts them all under the time limit.
    (
        "ltablib.c",
        "#define aux_getn",
        "#define lua_rawgeti(L, t, n) (torc_count_step(L), lua_rawgeti(L, t, n))\n\
         #define lua_next(L, t) (torc_count_step(L), lua_next(L, t))\n\
         #define aux_getn",
    ),
    // A function can get thousands of long strings as numbers.
    (
        "lauxlib.c",
        "lua_tonumber(L, narg)",
        "(torc_count_step(L), lua_tonumber(L, narg))",
    ),
    // Creating, reading, converting or comparing a long string counts as many instructions.
    (
        "lstring.c",
        "cast(unsigned int, l)",
        "(torc_count_bytes(L, l), torc_seed(str, l))",
    ),
    (
        "lapi.c",
        "return svalue(o);",
        "torc_count_bytes(L, tsvalue(o)->len); return svalue(o);",
    ),
    ("lvm.c", "*luaV_tonumber (", "*(luaV_tonumber) ("),
    (
        "lvm.h",
        "LUAI_FUNC int luaV_tostring",
        "#define luaV_tonumber(o, n) \
         (torc_count_bytes(L, ttisstring(o) ? tsvalue(o)->len : 0), luaV_tonumber(o, n))\n\
         LUAI_FUNC int luaV_tostring",
    ),
    (
        "lvm.c",
        "int luaV_lessthan",
        "#define l_strcmp(a, b) torc_compare(L, getstr(a), (a)->tsv.len, getstr(b), (b)->tsv.len)\n\
         int luaV_lessthan",
    ),
];

/// The argument with which this program runs itself to locate the source.
const PROBE: &str = "probe";

/// Returns the directory of Lua's source. `lua-src` does not export it, so this reads it from the dependency list of an
/// unoptimized build. That runs in a child process, because `lua-src` takes flags only from the environment.
fn locate_source(out: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let directory = out.join(PROBE);
    let probe = Command::new(env::current_exe()?)
        .arg(PROBE)
        .env("OUT_DIR", &directory)
        .env("CFLAGS", "-MD")
        .output()?;
    if !probe.status.success() {
        return Err(format!("failed to compile Lua: {probe:?}").into());
    }
    for entry in fs::read_dir(directory.join("lib"))? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with("lapi.d") {
            let rule = fs::read_to_string(path)?.replace("\\ ", "\0");
            let mut files = rule.split_ascii_whitespace();
            if let Some(source) = files.find_map(|file| file.strip_suffix("/lapi.c")) {
                fs::remove_dir_all(&directory)?;
                return Ok(source.replace('\0', " ").into());
            }
        }
    }
    Err("the C compiler did not list the source files of Lua".into())
}

fn main() -> Result<(), Box<dyn Error>> {
    if env::args().nth(1).as_deref() == Some(PROBE) {
        let mut build = lua_src::Build::new();
        return build.opt_level("0").try_build(lua_src::Lua51).map(drop);
    }
    println!("cargo::rerun-if-changed=lua");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let mut sources = Vec::new();
    for entry in fs::read_dir(locate_source(&out)?)? {
        let entry = entry?;
        let copy = out.join(entry.file_name());
        fs::write(&copy, fs::read(entry.path())?)?;
        if copy.extension().is_some_and(|extension| extension == "c") {
            sources.push(copy);
        }
    }
    sources.sort();
    for (file, old, new) in PATCHES {
        let text = fs::read_to_string(out.join(file))?;
        if text.matches(old).count() != 1 {
            return Err(format!("Lua's {file} does not contain {old:?} exactly once").into());
        }
        fs::write(out.join(file), text.replace(old, new))?;
    }
    cc::Build::new()
        .files(sources)
        .file("lua/checks.c")
        .includes([&out, Path::new("lua")])
        .define("LUA_USE_POSIX", None)
        .define("LUA_USER_H", "\"checks.h\"")
        // Lua detects signed overflow after it has happened. Without this flag, the compiler removes those checks.
        .flag("-fwrapv")
        .flag("-fstack-protector-strong")
        // With fused multiply-add, `%` would round differently on aarch64.
        .flag("-ffp-contract=off")
        .warnings(false)
        // mlua, which calls this library, comes after it on the linker's command line.
        .link_lib_modifier("+whole-archive")
        .try_compile("lua")?;
    Ok(())
}
