//! Lua scripts. `scripts/fuzz.sh` runs this target with the address and undefined-behaviour sanitizers.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::io::program::Draft;
use torc_redis::{Context, Db, Eval, Op, Reply, Script};

const KEY: Bytes = Bytes::from_static(b"k");
/// Checks that the previous script has left the interpreter intact.
const PROBE: &[u8] = b"return next(redis) or next(string) or #cjson.encode({('x'):rep(3)})";

fn compile(source: &[u8]) -> Option<Arc<Script>> {
    Script::compile(source).ok().map(Arc::new)
}

fn evaluate(script: &Arc<Script>, argument: &[u8], time: Duration, bytes: usize) -> Option<Reply> {
    let mut context = Context::DETACHED;
    context.limits.element_bytes = 1 << 16;
    context.limits.data_bytes = 1 << 20;
    context.limits.script_time = time;
    context.limits.script_bytes = bytes;
    let mut draft = Draft::empty(1, 1 << 16);
    draft.put_head(&KEY, Bytes::new());
    draft.delete(&KEY);
    let args = [Bytes::copy_from_slice(argument)];
    let op = Op::Eval(Eval::new(Arc::clone(script), (&[KEY], &args), true));
    let result = Db::run(&mut draft, context, |db| op.apply(db));
    result.ok().map(|(reply, _)| reply)
}

/// The first byte sets the memory limit, so that any allocation can fail. The rest runs as a script if it compiles, and
/// otherwise selects the library calls of `library_calls.lua`.
pub fn run(data: &[u8]) {
    static SCRIPTS: LazyLock<[Arc<Script>; 2]> = LazyLock::new(|| {
        [include_bytes!("library_calls.lua"), PROBE].map(|it| compile(it).expect("Lua"))
    });
    let [library_calls, probe] = &*SCRIPTS;
    let Some((&memory, input)) = data.split_first() else {
        return;
    };
    let script = compile(input);
    let script = script.as_ref().unwrap_or(library_calls);
    let bytes = 64 * usize::from(memory).pow(2);
    evaluate(script, input, Duration::from_millis(20), bytes);
    let reply = evaluate(probe, b"", Duration::from_secs(60), 64 << 20);
    assert!(matches!(reply, Some(Reply::Integer(7))), "{reply:?}");
}
