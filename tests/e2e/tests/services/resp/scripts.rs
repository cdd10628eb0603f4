//! The sandbox and the limits of scripts, and the scope of tokens in scripts and channels.

use serde_json::json;

use super::Nodes;
use super::access::{create_token, require_tokens};
use super::client::Client;

#[track_caller]
fn assert_eval(client: &mut Client, script: &str, expected: &str) {
    let reply = client.call(&["EVAL", script, "0"]).text();
    assert!(reply.contains(expected), "{script}: {reply}");
}

#[test]
fn script_cannot_leave_the_sandbox_or_change_it() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    for name in [
        "os",
        "io",
        "debug",
        "require",
        "loadstring",
        "dofile",
        "setfenv",
        "getfenv",
    ] {
        assert_eval(&mut client, &format!("return {name}"), "nonexistent global");
    }
    let changes = [
        "redis.call = nil",
        "rawset(string, 'len', 1)",
        "table.insert(math, 1)",
        "getmetatable('').__index.len = 1",
        "setmetatable(_G, {})",
    ];
    for script in changes {
        assert_eval(&mut client, script, "-ERR");
    }
    assert_eval(&mut client, "\x1bLua", "Error compiling");
    assert_eval(&mut client, "rawset(_G, 'left', 1) return left", ":1");
    assert_eval(&mut client, "return left", "nonexistent global");
    assert_eval(&mut client, "return redis.call('flushdb')", "-ERR");
    assert_eval(
        &mut client,
        "return select('#', pcall(unpack, {}, 1, 99))",
        ":100",
    );
    assert_eval(&mut client, "return string.len('abc')", ":3");
    client.expect("SCRIPT DEBUG YES => -ERR...");
}

#[test]
fn endless_or_greedy_script_is_stopped_and_writes_nothing() {
    let nodes = Nodes::start(1, "deadline = \"4s\"\ndeadline_max = \"4s\"");
    let bodies = [
        "while true do pcall(function() while true do end end) end",
        "string.find(string.rep('a', 99), string.rep('a*', 30) .. 'b')",
        "local text = 'x' while true do text = text .. text end",
    ];
    for body in bodies {
        let (mut client, mut other) = (nodes.client(), nodes.client());
        let script = format!("redis.call('hset', KEYS[1], 'a', 1) {body}");
        client
            .send(&super::client::encode(&["EVAL", &script, "1", "k"]))
            .expect("send");
        other.expect("RPUSH other a => :1\nLPOP other => a");
        let reply = client.receive().expect("a reply").text();
        assert!(reply.contains("the script was stopped"), "{body}: {reply}");
        other.expect("EXISTS k => :0");
    }
}

#[test]
fn script_can_name_an_undeclared_key_after_the_time() {
    let nodes = Nodes::start(1, "");
    // The loop keeps two runs from falling into the same millisecond.
    let script =
        "for _ = 1, 1e6 do end return redis.call('incr', table.concat(redis.call('time')))";
    assert_eval(&mut nodes.client(), script, ":1");
}

#[test]
fn script_with_a_chain_of_undeclared_keys_sees_the_time_of_its_last_run() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    let links: Vec<_> = (0..40).map(|key| format!("{key} {}", key + 1)).collect();
    client.expect(&format!("MSET {} => +OK", links.join(" ")));
    // A TTL always counts from the current time. The first loop keeps the runs in different milliseconds.
    let script = "for _ = 1, 1e6 do end
        local time, key = redis.call('time'), 0
        while key do key = redis.call('get', key) end
        redis.call('set', 'probe', redis.call('incr', 'calls'), 'px', 60000)
        return redis.call('pexpiretime', 'probe') - (time[1] * 1000 + time[2] / 1000)";
    assert_eval(&mut client, script, ":60000");
    client.expect("GET calls => 1");
}

#[test]
fn timeout_in_a_chain_of_undeclared_keys_names_its_cause() {
    let nodes = Nodes::start(1, "deadline = \"4s\"\ndeadline_max = \"4s\"");
    let mut client = nodes.client();
    for batch in 0..50 {
        let keys = batch * 100..(batch + 1) * 100;
        let links: Vec<_> = keys.map(|key| format!("{key} {}", key + 1)).collect();
        client.expect(&format!("MSET {} => +OK", links.join(" ")));
    }
    let script = "local key = 0 while key do key = redis.call('get', key) end";
    let cause = "-TRYAGAIN nothing was written: the deadline passed after";
    assert_eval(&mut client, script, cause);
}

#[test]
fn scoped_token_reaches_only_its_keys_and_channels() {
    let nodes = Nodes::start(1, "");
    let (node, mut admin) = (&nodes.cluster.nodes[0], nodes.client());
    admin.expect("SET secret 3 => +OK\nRPUSH app/list secret => :1");
    let root = require_tokens(node);
    let scope = json!({"name": "app", "role": "write", "bucket": "atomic", "prefix": "app/"});
    let app = create_token(node, &root, &scope);
    let reader = create_token(node, &root, &json!({"name": "reader", "role": "read"}));
    let mut client = nodes.client();
    client.expect(&format!(
        r#"AUTH {reader} => +OK
        EVAL_RO "return redis.call('get', 'secret')" 0 => 3
        EVAL_RO "return redis.call('del', 'secret')" 0 => -ERR Write commands are not allowed...
        EVAL "return redis.call('del', 'secret')" 0 => -NOPERM...
        PUBLISH app/news 1 => -NOPERM...
        AUTH {app} => +OK
        EVAL "return redis.call('incr', 'app/n')" 0 => :1
        EVAL "return redis.call('get', KEYS[1])" 1 secret => -NOPERM...
        EVAL "return redis.call('get', 'secret')" 0 => -NOPERM...
        EVAL "return redis.call('publish', 'news', 1)" 0 => -NOPERM...
        EVAL "return redis.call('keys', '*')" 0 => [app/list app/n]
        SORT app/list BY nosort GET * => -NOPERM...
        COPY secret app/copy => -NOPERM...
        BLMOVE app/list other LEFT LEFT 0 => -NOPERM...
        SUBSCRIBE news => -NOPERM...
        PSUBSCRIBE app/* => [psubscribe app/* :1]"#
    ));
    admin.expect(&format!("AUTH {root} => +OK\nPUBLISH app/news 1 => :1"));
    assert_eq!(
        client.receive().expect("a message").text(),
        "[pmessage app/* app/news 1]"
    );
}
