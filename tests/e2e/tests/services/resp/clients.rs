//! Unchanged Redis clients.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use torc_e2e::{lacks, process, skip};

use super::Nodes;

/// The exit code of `scripts/python.sh` when it cannot install its packages.
const UNAVAILABLE: i32 = 69;
const REQUIREMENTS: &str = "../../scripts/requirements.txt";
pub(super) const APP_REQUIREMENTS: &str = "tests/services/resp/apps/requirements.txt";
/// Where Debian installs Node's packages.
pub(super) const NODE_PATH: &str = "/usr/share/nodejs";

const NODE: &str = r"
const assert = require('assert');
const { createClient, WatchError } = require('redis');
(async () => {
  const client = createClient({ url: process.argv[1], name: 'node' });
  await client.connect();
  const keys = Array.from({ length: 30 }, (_, number) => `node:${number + 10}`);
  await Promise.all(keys.map(key => client.set(key, key, { EX: 600, NX: true })));
  assert.deepEqual(await Promise.all(keys.map(key => client.get(key))), keys);
  const scanned = [];
  for await (const key of client.scanIterator({ MATCH: 'node:*', COUNT: 4 })) scanned.push(key);
  assert.deepEqual(scanned, keys);
  assert.deepEqual(await client.multi().incrBy('js', 5).get('js').exec(), [5, '5']);
  await client.watch('js');
  await client.incr('js');
  await assert.rejects(client.multi().set('js', 0).exec(), WatchError);
  console.log(await client.get('js'));
  await client.quit();
})();
";

const RUBY: &str = r#"
redis = Redis.new(url: ARGV[0], id: "ruby", timeout: 30)
redis.mset("ruby:a", 1, "ruby:b", 2)
p redis.pipelined { |pipeline| pipeline.incr("ruby:a"); pipeline.mget("ruby:a", "ruby:b") }
p redis.watch("ruby:a") { redis.multi { |multi| multi.incrbyfloat("ruby:a", 0.5); multi.expire("ruby:a", 60) } }
p redis.set("ruby:a", 0, nx: true), redis.scan_each(match: "ruby:*", count: 1).to_a, redis.info["server_name"]
"#;

#[track_caller]
pub(super) fn output(command: &mut Command) -> String {
    let output = command.output().expect("run a client");
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(super) fn client(program: &str) -> Command {
    process::bound(Path::new(program))
}

#[test]
fn redis_cli_and_benchmark_work() {
    if lacks(&["redis-cli", "redis-benchmark"]) {
        return;
    }
    let nodes = Nodes::start(1, "");
    let port = nodes.resp[0].port().to_string();
    let run =
        |program, words: &str| output(client(program).args(["-p", &port]).args(words.split(' ')));
    assert_eq!(run("redis-cli", "-3 SET greeting hello"), "OK\n");
    assert_eq!(run("redis-cli", "--scan --pattern greet*"), "greeting\n");
    let piped = format!("printf 'SET p 1\\r\\nINCR p\\r\\n' | redis-cli -p {port} --pipe");
    assert!(output(client("sh").args(["-c", &piped])).contains("errors: 0, replies: 2"));
    let report = run(
        "redis-benchmark",
        "-t ping,set,get,incr,mset -n 96 -c 4 -P 4 --csv",
    );
    assert_eq!(report.lines().count(), 7, "{report}");
    let count = run("redis-cli", "GET counter:__rand_int__");
    assert!(
        count.trim().parse::<u32>().is_ok_and(|count| count >= 96),
        "{count}"
    );
}

#[test]
fn node_and_ruby_clients_work() {
    if lacks(&["node", "ruby"]) {
        return;
    }
    let has_ruby_redis = client("ruby").args(["-rredis", "-e", ""]).status();
    if !has_ruby_redis.is_ok_and(|it| it.success()) || !Path::new(NODE_PATH).join("redis").exists()
    {
        return skip("node-redis or ruby-redis is not installed (make services)");
    }
    let nodes = Nodes::start(1, "");
    let url = format!("redis://{}/0", nodes.resp[0]);
    let node = output(
        client("node")
            .env("NODE_PATH", NODE_PATH)
            .args(["-e", NODE, &url]),
    );
    assert_eq!(node, "6\n");
    let ruby = output(client("ruby").args(["-rredis", "-e", RUBY, &url]));
    let expected = "[2, [\"2\", \"2\"]]\n[2.5, true]\nfalse\n[\"ruby:a\", \"ruby:b\"]\n\"torc\"\n";
    assert_eq!(ruby, expected);
}

/// Returns the command that runs a file of this directory with pytest, in the environment that `requirements` describes.
pub(super) fn pytest_command(servers: &[SocketAddr], file: &str, requirements: &str) -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let urls: Vec<_> = servers.iter().map(|it| format!("redis://{it}/0")).collect();
    let mut command = process::bound(&root.join("../../scripts/python.sh"));
    command
        .args(["-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"])
        .arg(root.join("tests/services/resp").join(file))
        .env("REQUIREMENTS", root.join(requirements))
        .env("TORC_TEST_URL", &urls[0])
        .env("TORC_TEST_URLS", urls.join(","));
    command
}

fn pytest(nodes: &Nodes, file: &str, requirements: &str) {
    let status = pytest_command(&nodes.resp, file, requirements).status();
    let status = status.expect("run pytest");
    if status.code() == Some(UNAVAILABLE) {
        return skip("the Python packages cannot be installed");
    }
    assert!(status.success(), "{status}");
}

#[test]
fn redis_py_and_django_work() {
    pytest(&Nodes::start(1, ""), "python_clients.py", REQUIREMENTS);
}

mod heavy {
    use super::*;

    #[test]
    fn applications_work_unchanged() {
        let nodes = Nodes::start(2, "");
        pytest(&nodes, "apps/test_quick.py", REQUIREMENTS);
        if std::env::var_os("TORC_LONG").is_some() {
            pytest(&nodes, "apps/test_long.py", APP_REQUIREMENTS);
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn limits_raise_exceptions_in_three_clients() {
        let nodes = Nodes::with_buckets(1, "", "redis,default");
        pytest(&nodes, "apps/test_limits.py", APP_REQUIREMENTS);
    }
}
