//! The large scripts and transactions with which job queues and caches handle a backlog.

use torc_e2e::redis::{Client, Reply, encode};

use crate::resp::Nodes;

/// Starts nodes with the default `memory` of a machine with 4 GiB.
fn start() -> Nodes {
    let size = if std::env::var_os("TORC_LONG").is_some() {
        3
    } else {
        1
    };
    Nodes::start(size, "memory = \"2GiB\"\n")
}

#[track_caller]
fn eval(client: &mut Client, script: &str) -> Reply {
    client
        .send(&encode(&["EVAL", script, "1", "queue"]))
        .expect("send");
    client.skim().expect("a reply")
}

#[track_caller]
fn transact(client: &mut Client, commands: &[Vec<u8>]) {
    client.expect("MULTI => +OK");
    client.send(&commands.concat()).expect("send");
    for _ in commands {
        assert_eq!(client.receive().expect("a reply").text(), "+QUEUED");
    }
    assert_eq!(client.inline("exec").items().len(), commands.len());
}

mod heavy {
    use super::*;

    /// Like Laravel before each pop.
    #[test]
    fn script_moves_1400_due_jobs_of_50_kb() {
        let nodes = start();
        let mut client = nodes.client();
        let add = |job: u32| encode(&["ZADD", "delayed", "1", &format!("{job:<50000}")]);
        for first in [0, 700] {
            transact(
                &mut client,
                &(first..first + 700).map(add).collect::<Vec<_>>(),
            );
        }
        let script = "local due = redis.call('zrangebyscore', 'delayed', 0, 1)
            redis.call('zremrangebyrank', 'delayed', 0, #due - 1)
            for _, job in ipairs(due) do redis.call('rpush', 'queue', job) end
            return due";
        assert_eq!(eval(&mut client, script).items().len(), 1_400);
        client.expect("LLEN queue => :1400\nEXISTS delayed => :0");
    }

    /// Like RQ's `empty()`, BullMQ's `drain()` and the invalidation of a cache's tag.
    #[test]
    fn script_deletes_jobs_with_over_10000_keys() {
        let jobs = std::env::var_os("TORC_LONG").map_or(3_500, |_| 11_000);
        let mut nodes = start();
        let add = |job| {
            let id = format!("{job:060}");
            [
                encode(&["HSET", &id, "data", "x"]),
                encode(&["RPUSH", "queue", &id]),
            ]
        };
        transact(
            &mut nodes.client(),
            &(0..jobs).flat_map(add).collect::<Vec<_>>(),
        );
        // The script must find the list's pages too. The commit record may have to be read from the disk.
        nodes.cluster.kill_all();
        nodes.cluster.restart_all();
        let script = "local count = 0
            for id in function() return redis.call('lpop', 'queue') or nil end do
              count = count + redis.call('del', id, id .. ':result', id .. ':dependents')
            end
            return count";
        let mut client = nodes.client();
        assert_eq!(eval(&mut client, script).text(), format!(":{jobs}"));
        client.expect(&format!("EXISTS queue {:060} => :0", jobs - 1));
    }

    /// Like Laravel's `bulk()` and Django's `set_many()`.
    #[test]
    fn transaction_takes_20001_scripts_or_20_mb_of_values() {
        let nodes = start();
        let mut client = nodes.client();
        let push = "redis.call('rpush', KEYS[1], ARGV[1])";
        let push = encode(&["EVAL", push, "1", "queue", &"j".repeat(700)]);
        transact(&mut client, &vec![push; 20_001]);
        let set = |key: u32| encode(&["SET", &key.to_string(), &"v".repeat(500_000)]);
        transact(&mut client, &(0..40).map(set).collect::<Vec<_>>());
        client.expect("LLEN queue => :20001\nSTRLEN 39 => :500000");
    }
}
