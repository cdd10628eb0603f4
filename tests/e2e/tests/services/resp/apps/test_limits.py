"""Crosses the limits of torc through redis-py, phpredis and redis-rb. Database 1 must be an `lww` bucket."""

import json
import subprocess

import pytest
from redis import Redis, RedisError
from support import DEADLINE, process, url

MEBIBYTE = "x" * (1 << 20)
LARGE = MEBIBYTE + "x"
MANY_KEYS = {f"key{number}": "v" for number in range(51_000)}


def transaction(*commands):
    return [["multi"], *commands, ["exec"]]


CASES = {
    "empty key": [["set", "", "v"]],
    "key length": [["set", "k" * 1_025, "v"]],
    "value": [["set", "k", LARGE]],
    "appended value": [["set", "k", MEBIBYTE], ["append", "k", "x"]],
    "list element": [["rpush", "list", LARGE]],
    "hash value": [["hset", "hash", "field", LARGE]],
    "message": [["publish", "channel", LARGE]],
    "channel": [["publish", "c" * 1_025, "text"]],
    "expiry": [["setex", "k", 9_999_999_999, "v"]],
    "command size": [["set", "k", MEBIBYTE * 40]],
    "keys of a command": [["mset", MANY_KEYS]],
    "lww bucket": [["select", 1], ["rpush", "list", "job"]],
    "value in a transaction": transaction(["set", "k", LARGE]),
    "element in a transaction": transaction(["rpush", "list", LARGE]),
    "keys of a transaction": transaction(["mset", MANY_KEYS]),
    "size of a transaction": transaction(*(["set", f"k{number}", MEBIBYTE] for number in range(130))),
    "databases of a transaction": transaction(["select", 2]),
    "script size": [["eval", f"return '{MEBIBYTE}'"]],
    "script time": [["eval", "while true do end"]],
    "script memory": [["eval", "local text = 'x' while true do text = text .. text end"]],
    "element in a script": [["eval", "return redis.call('rpush', 'list', string.rep('x', 1100000))"]],
    "key in a script": [["eval", "return redis.call('set', string.rep('k', 1025), 'v')"]],
    "keys of a script": [["eval", "for i = 1, 51000 do redis.call('del', 'key' .. i) end"]],
}


@pytest.mark.parametrize("case", CASES)
def test_redis_py(case):
    with Redis.from_url(url(), socket_timeout=DEADLINE) as client, pytest.raises(RedisError, match="LIMIT "):
        target = client
        for method, *arguments in CASES[case]:
            if method == "multi":
                target = client.pipeline()
            elif method == "exec":
                target.execute()
            else:
                getattr(target, method)(*arguments, *([0] if method == "eval" else []))


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("program", [("php", "limits.php"), ("ruby", "limits.rb")], ids=["phpredis", "redis-rb"])
def test_other_client(program, case, tmp_path):
    commands = tmp_path / "commands.json"
    commands.write_text(json.dumps(CASES[case]))
    with process(*program, commands, stdout=subprocess.PIPE) as child:
        message = json.loads(child.communicate(timeout=DEADLINE)[0])
    commands.unlink()
    assert message and message.startswith("LIMIT ")
