//! The parsers of collections, of their commands, and of the libraries of scripts.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::io::program::Draft;
use torc_redis::document::Document;
use torc_redis::{Command, Context, Db, Eval, Limits, Op, PageSizes, Reply, Script, delegation};

const KEY: Bytes = Bytes::from_static(b"k");
const SCRIPT: &str = "
    local a, b = ARGV[1], ARGV[2]
    pcall(string.find, a, b)
    pcall(string.gsub, a, b, a)
    pcall(cmsgpack.unpack, a)
    pcall(function() return cjson.encode(cjson.decode(a)) end)
    assert(cmsgpack.unpack(cmsgpack.pack(a)) == a and cjson.decode(cjson.encode(a)) == a)
    return 1";

fn context() -> Context<'static> {
    Context {
        limits: Limits {
            element_bytes: 1 << 16,
            data_bytes: 1 << 20,
            script_time: Duration::from_millis(200),
            script_bytes: 1 << 20,
        },
        sizes: PageSizes::new(64),
        ..Context::DETACHED
    }
}

fn to_json(document: &Document) -> serde_json::Value {
    serde_json::to_value(document).expect("JSON")
}

/// Takes the input as a head, as delegated commands or their replies, and as a document. A valid document survives storing.
pub fn stored(data: &[u8]) {
    let _ = Document::of_head(Bytes::copy_from_slice(data));
    let _ = (
        delegation::Request::decode(data, |_, _| None),
        delegation::decode_replies(data),
    );
    let parsed = serde_json::from_slice::<Document>(data).ok();
    if let Some(head) = parsed.and_then(|it| it.to_head().ok()) {
        let first = Document::of_head(head).expect("a valid head");
        let second = Document::of_head(first.to_head().expect("a valid document"));
        assert_eq!(second.as_ref().map(to_json), Some(to_json(&first)));
    }
}

/// Runs each line as a command. The key `k` always has as many items as it reports.
pub fn commands(data: &[u8]) {
    let mut draft = Draft::empty(1, 1 << 16);
    draft.put_head(&KEY, Bytes::new());
    draft.delete(&KEY);
    for line in data.split(|byte| *byte == b'\n') {
        let args: Vec<_> = line
            .split(|it| *it == b' ')
            .map(Bytes::copy_from_slice)
            .collect();
        let command =
            Command::find(&args[0]).filter(|it| Command::accepts(it.arity, args.len() - 1));
        let Some(op) = command.and_then(|it| it.parse(&args[1..]).ok()) else {
            continue;
        };
        let run = Db::run(&mut draft, context(), |db| {
            op.apply(db);
            Document::read(db, &KEY, None, usize::MAX)
        });
        let (Ok((document, _)), false) = (run, draft.is_incomplete()) else {
            return;
        };
        if let Some(json) = document
            .as_ref()
            .map(to_json)
            .filter(|it| it["cursor"].is_null())
        {
            assert_eq!(
                json["length"],
                json["items"].as_array().expect("items").len()
            );
        }
    }
}

/// Passes a text and a pattern, separated by a newline, to the libraries of a script.
pub fn libraries(data: &[u8]) {
    static COMPILED: LazyLock<Arc<Script>> =
        LazyLock::new(|| Arc::new(Script::compile(SCRIPT.as_bytes()).expect("Lua")));
    let args: Vec<_> = data
        .splitn(2, |it| *it == b'\n')
        .map(Bytes::copy_from_slice)
        .collect();
    let op = Op::Eval(Eval::new(Arc::clone(&COMPILED), (&[], &args), false));
    if let Ok((reply, _)) = Db::run(&mut Draft::empty(1, 0), context(), |db| op.apply(db)) {
        assert!(matches!(reply, Reply::Integer(1)), "{reply:?}");
    }
}
