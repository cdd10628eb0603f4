//! The sandbox and the limits of scripts, and the scope of tokens in scripts and channels.

mod backlogs;
mod numbers;

use serde_json::{Value, json};
use torc_e2e::cluster::READY_MAX;

use torc_e2e::redis::Client;
use torc_e2e::wait;

use super::Nodes;
use super::access::{admin, create_token, require_tokens};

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
    let nodes = Nodes::start(
        1,
        "memory = \"1GiB\"\ndeadline = \"4s\"\ndeadline_max = \"4s\"",
    );
    let bodies = [
        "while true do pcall(function() while true do end end) end",
        "string.find(string.rep('a', 99), string.rep('a*', 30) .. 'b')",
        "local text = 'x' while true do text = text .. text end",
    ];
    for body in bodies {
        let (mut client, mut other) = (nodes.client(), nodes.client());
        let script = format!("redis.call('hset', KEYS[1], 'a', 1) {body}");
        client
            .send(&torc_e2e::redis::encode(&["EVAL", &script, "1", "k"]))
            .expect("send");
        other.expect("RPUSH other a => :1\nLPOP other => a");
        let reply = client.receive().expect("a reply").text();
        assert!(
            reply.starts_with("-LIMIT nothing was written: the script was stopped"),
            "{body}: {reply}"
        );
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
    let cause = "-LIMIT nothing was written: the deadline passed after";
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

#[test]
fn time_limit_covers_all_runs_of_a_script() {
    let nodes = Nodes::start(1, "deadline = \"4s\"\ndeadline_max = \"4s\"");
    // Each run lacks one key and is cut short, long before the limit.
    let script = "for i = 1, 1e9 do
        while not redis.call('get', i) do end
    end";
    let (mut client, keys) = (nodes.client(), (1..999).map(|key| format!("{key} 1")));
    client.expect(&format!(
        "MSET {} => +OK",
        keys.collect::<Vec<_>>().join(" ")
    ));
    let reply = client.call(&["EVAL", script, "0"]).text();
    let rounds = reply.split(' ').find_map(|word| word.parse::<u32>().ok());
    // Each takes at least 50 ms of the 2 s.
    assert!(reply.starts_with("-LIMIT") && rounds <= Some(41), "{reply}");
}

#[test]
fn random_choices_name_keys_and_ignore_the_page_cache() {
    let mut nodes = Nodes::start(1, "collection_page_bytes = \"256B\"\n");
    let fill = "for i = 1, 4000 do redis.call('sadd', 'set', i) end return 1";
    assert_eval(&mut nodes.client(), fill, ":1");
    nodes.cluster.kill_all();
    nodes.cluster.restart_all();
    let mut client = nodes.client();
    let page = client.inline("SSCAN set 0 COUNT 200");
    let is_cached = |_: &u32| {
        page.items()[1]
            .items()
            .contains(&client.inline("SRANDMEMBER set"))
    };
    // The mean is 3. A fair choice exceeds 18 less than once in a billion runs.
    let cached = (0..60).filter(is_cached).count();
    assert!(cached <= 18, "{cached} of 60 members were cached");
    for name in ["redis.call('spop', 'set')", "math.random()"] {
        let script = format!(
            "local sum = 0 for _ = 1, 20 do sum = sum + redis.call('incr', 'n' .. {name}) end return sum"
        );
        assert_eval(&mut client, &script, ":20");
    }
    client.expect("SCARD set => :3980\nDBSIZE => :41");
}

#[test]
fn status_names_a_script_that_keeps_exceeding_a_limit() {
    let nodes = Nodes::start(1, "memory = \"128MiB\"\n");
    let mut client = nodes.client();
    let sha = client
        .call(&["SCRIPT", "LOAD", "return #('x'):rep(1e7)"])
        .text();
    client.expect(&format!("EVALSHA {sha} 0 => -LIMIT...\n").repeat(3));
    nodes.cluster.nodes[0].wait_command("status", &format!("Script {sha} in bucket `atomic`"));
}

#[test]
fn scripts_are_stored_in_their_own_bucket_and_found_from_any() {
    let mut nodes = Nodes::with_buckets(1, "", "atomic,second");
    let root = require_tokens(&nodes.cluster.nodes[0]);
    let scope = json!({"name": "reader", "role": "read", "bucket": "second"});
    let token = create_token(&nodes.cluster.nodes[0], &root, &scope);
    let connect = |nodes: &Nodes, token: &str| {
        let mut client = nodes.client();
        client.expect(&format!("AUTH {token} => +OK"));
        client
    };
    let load = |client: &mut Client, number: usize| {
        client
            .call(&["SCRIPT", "LOAD", &format!("return {number}")])
            .text()
    };
    let kept = load(&mut connect(&nodes, &root), 999);
    let mut reader = connect(&nodes, &token);
    let flood: Vec<_> = (0..=512).map(|number| load(&mut reader, number)).collect();
    // A restart empties the caches.
    nodes.cluster.nodes[0].kill();
    nodes.cluster.nodes[0].start(&torc_e2e::cluster::Formation::Known);
    let (evicted, last) = (&flood[0], &flood[512]);
    connect(&nodes, &root).expect(&format!(
        "SCRIPT EXISTS {kept} {evicted} {last} => [:1 :0 :1]
        SELECT 1 => +OK
        EVALSHA {kept} 0 => :999
        SCRIPT FLUSH => +OK
        SCRIPT EXISTS {kept} {last} => [:0 :0]"
    ));
}

#[test]
fn a_script_catches_the_limit_of_a_command_or_writes_nothing() {
    Nodes::start(1, "").client().expect(
        r#"EVAL "redis.call('incr', 'n') redis.call('set', 'k', 1, 'ex', 1e10)" 0 => -LIMIT invalid expire time...
        EVAL "redis.call('incr', 'n') return redis.pcall('set', 'k', 1, 'ex', 1e10)" 0 => -LIMIT invalid expire time...
        EXISTS n k => :0
        EVAL "redis.call('incr', 'n') if redis.pcall('set', 'k', 1, 'ex', 1e10).err then redis.call('set', 'k', 2) end" 0 => $-1
        MGET n k => [1 2]"#,
    );
}

#[test]
fn a_script_without_keys_runs_in_any_database_at_the_cost_of_its_token() {
    let nodes = Nodes::with_buckets(1, "memory = \"128MiB\"\n", "atomic,second");
    let node = &nodes.cluster.nodes[0];
    nodes
        .client()
        .expect("SET k other => +OK\nSELECT 1 => +OK\nSET k own => +OK");
    let root = require_tokens(node);
    for role in ["read", "write"] {
        let scope = json!({"name": role, "role": role, "bucket": "second"});
        let token = create_token(node, &root, &scope);
        let mut client = nodes.client();
        client.expect(&format!(
            r#"AUTH {token} => +OK
            EVAL "return ARGV[1]" 0 a => a
            EVAL_RO "return ARGV[1]" 0 b => b
            MULTI => +OK
            EVAL "return 1" 0 => +QUEUED
            EXEC => [:1]
            EVAL "return redis.pcall('get', KEYS[1])" 1 k => -NOPERM...
            EVAL "return redis.pcall('get', 'k')" 0 => -NOPERM...
            EVAL "return redis.pcall('del', 'k')" 0 => -NOPERM...
            EVAL "return redis.pcall('keys', '*')" 0 => -NOPERM...
            EVAL "return redis.pcall('publish', 'news', 1)" 0 => -NOPERM..."#
        ));
        let source = format!("return #('{role}'):rep(1e7)");
        let sha = client.call(&["SCRIPT", "LOAD", &source]).text();
        client.expect(&format!("EVALSHA {sha} 0 => -LIMIT...\n").repeat(3));
        wait::until("a note that names the token's bucket", READY_MAX, || {
            let status = admin(node, "GET", "/cluster", &root, &Value::Null).to_string();
            let is_named = status.contains(&format!("Script {sha} in bucket `second`"));
            is_named.then_some(()).ok_or(status)
        });
    }
}
