"""The Python client's wheel, sync and async, against three nodes with TLS and tokens."""

import asyncio
import contextlib
import gc
import importlib
import inspect
import itertools
import multiprocessing
import os
import random
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pytest
import requests
import security

PACKAGE = Path(__file__).parents[4] / "client/python"
NODES = security.ported("127.0.0.1:8083,127.0.0.1:8081,127.0.0.1:8082")
FIRST = NODES.split(",")[0]
SEED = int(os.environ.get("TORC_SEED", "1"))
cluster = security.cluster


@pytest.fixture(scope="class")
def torc(cluster):
    pip, home = [sys.executable, "-m", "pip", "--quiet"], cluster.home
    subprocess.run([*pip, "wheel", "--no-deps", "-w", home, PACKAGE], check=True, timeout=120)
    subprocess.run([*pip, "install", "--no-deps", "-t", home / "lib", *home.glob("*.whl")], check=True, timeout=120)
    assert (home / "lib/torc/py.typed").exists()
    assert list((home / "lib").glob("torc_kv-*.dist-info"))
    sys.path[:0] = [str(home / "lib"), str(PACKAGE / "examples")]
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path[:2])
    token = cluster.run("torc token create python --role write")
    cluster.run("torc bucket create followed --changes 4KiB; torc bucket update default --changes 16MiB")
    cluster.run("torc bucket create atomic --conflict linearizable")
    cluster.run("torc bucket create carts --conflict siblings --no-ordered --changes 16MiB")
    security.until(lambda: all(cluster.status(f"808{n}/kv/carts", token) == 200 for n in (1, 2, 3)))
    os.environ.update(TORC_TOKEN=token, TORC_CA=str(home / "pki/ca.pem"))
    return importlib.import_module("torc")


class Driver:
    """Gives both clients a blocking interface."""

    def __init__(self, client, runner):
        self.bucket = client.bucket
        self.close = getattr(client, "aclose", None) or client.close
        self.loop = runner.get_loop()

    def __call__(self, result):
        return self.loop.run_until_complete(result) if inspect.isawaitable(result) else result

    def each(self, iterator):
        if not inspect.isasyncgen(iterator):
            yield from iterator
            return
        with contextlib.suppress(StopAsyncIteration):
            while True:
                yield self(anext(iterator))

    @contextlib.contextmanager
    def within(self, manager):
        stack = contextlib.AsyncExitStack()
        enter = stack.enter_async_context if hasattr(manager, "__aenter__") else stack.enter_context
        try:
            yield self(enter(manager))
        finally:
            self(stack.aclose())


@pytest.fixture(params=["Client", "AsyncClient"])
def connect(request, torc):
    with asyncio.Runner() as runner, contextlib.ExitStack() as clients:

        def connect(nodes=NODES, timeout=15, **options):
            client = getattr(torc, request.param)(nodes, timeout=timeout, **options)
            driver = Driver(client, runner)
            clients.enter_context(driver.within(client))
            return driver

        yield connect


@pytest.fixture
def do(connect):
    return connect()


@pytest.fixture
def atomic(torc):
    with torc.Client(NODES, timeout=15) as client:
        yield client.bucket("atomic")


@pytest.fixture
def pool():
    with ThreadPoolExecutor(32) as pool:
        yield pool


class Relay:
    """A TCP relay to the first node. Its `state` is "up", "down" (closes connections) or "hung"."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.state = "up"
        self.accepted = 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.relay, args=[self.listener.accept()[0]], daemon=True).start()
                self.accepted += 1

    def relay(self, client):
        with client, socket.create_connection(FIRST.split(":")) as node, contextlib.suppress(OSError):
            while self.state != "down":
                for source in select.select([client, node], [], [], 0.1)[0]:
                    if not (data := source.recv(65536)):
                        return
                    if self.state == "up":
                        (node if source is client else client).sendall(data)

    def outage(self, meanwhile):
        """Stays down for more connections than one operation attempts."""
        self.state, before = "down", self.accepted
        try:
            security.until(lambda: self.accepted > before + 4)
            meanwhile()
        finally:
            self.state = "up"


@pytest.fixture
def relay():
    relay = Relay()
    yield relay
    relay.state = "down"
    relay.listener.shutdown(socket.SHUT_RDWR)
    relay.listener.close()


@pytest.fixture
def no_leaks():
    """Fails the test if it leaves a socket open, even to the garbage collector."""
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        yield
        gc.collect()
    assert not [warning.message for warning in caught if warning.category is ResourceWarning]
    assert len(os.listdir("/proc/self/fd")) <= before


def in_child(work):
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    return child


def exit_codes(children):
    for child in children:
        child.join(60)
        child.kill()
    return [child.exitcode for child in children]


@pytest.fixture
def key():
    return uuid4().hex


class TestClient:
    @pytest.mark.parametrize("kind", ["Admin", "AsyncAdmin"])
    def test_admin_makes_a_bucket_read_only(self, torc, cluster, kind):
        name = f"by-{kind.lower()}"
        token = cluster.run(f"torc bucket create {name} > /dev/null; torc token create {name} --role admin")
        admin = getattr(torc, kind)(security.ported("127.0.0.1:9081"), token=token)
        security.until(lambda: cluster.status(f"9081/buckets/{name}", token) == 200)
        with asyncio.Runner() as runner, torc.Client(NODES, timeout=15) as client:

            def do(result):
                return runner.run(result) if inspect.isawaitable(result) else result

            do(admin.set_read_only(name))
            assert do(admin.is_read_only(name))
            with pytest.raises(torc.TorcError, match="read-only"):
                client.bucket(name).put("k", b"v")
            with pytest.raises(torc.TorcError, match="404"):
                do(admin.set_read_only("typo"))
            do(admin.set_read_only(name, False))
            client.bucket(name).put("k", b"v")
            snapshot = do(admin.create_snapshot(name, ttl=60))
            client.bucket(name).put("k", b"later")
            then = client.bucket(name).at(snapshot)
            assert (then.get("k").data, [entry.key for entry in then.scan()]) == (b"v", [b"k"])
            with pytest.raises(torc.TorcError, match="snapshot"):
                then.put("k", b"w")
            assert snapshot.id in [listed.id for listed in do(admin.snapshots())]
            do(admin.delete_snapshot(snapshot))
            with pytest.raises(torc.TorcError, match="410"):
                then.get("k")
            do(admin.set_changes(name, "8MiB"))
            security.until(lambda: "8MiB" in cluster.run(f"torc bucket list | grep ^{name}"))
            do((getattr(admin, "aclose", None) or admin.close)())

    @pytest.mark.parametrize("kind", ["Admin", "AsyncAdmin"])
    def test_admin_manages_buckets(self, torc, cluster, key, kind):
        cluster.run(f"torc token create {key} --role read --bucket {key}")
        admin = getattr(torc, kind)(security.ported("127.0.0.1:9081"), token=cluster.read("admin.token"))
        with asyncio.Runner() as runner, torc.Client(NODES, timeout=15, text_keys=True) as client:
            do = Driver(Mock(), runner)
            with pytest.warns(UserWarning, match="existing tokens"):
                do(admin.create_bucket(key, conflict="linearizable", ttl=timedelta(hours=1)))
            assert client.bucket(key).incr("k") == 1
            then = client.bucket(key).at(do(admin.create_snapshot(key)))
            assert [(entry.key, round(entry.value.ttl / 3600)) for entry in then.scan(values=True)] == [("k", 1)]
            with pytest.raises(torc.TorcError, match="already exists"):
                do(admin.create_bucket(key, ttl=1))
            with pytest.raises(torc.TorcError, match="conflict"):
                do(admin.create_bucket(key, conflict="lww", exist_ok=True))
            with pytest.raises(TypeError, match="tll"):
                do(admin.update_bucket(key, tll=1))
            do(admin.update_bucket(key, ttl=None, quota="1GiB"))
            settings = do(admin.buckets())[key]
            assert (settings["conflict"], settings["ttl"], settings["quota"]) == ("linearizable", None, "1GiB")
            do(admin.create_bucket(f"{key}-copy", **settings))
            assert do(admin.buckets())[f"{key}-copy"]["quota"] == "1GiB"
            do(admin.delete_bucket(f"{key}-copy"))
            do(admin.delete_bucket(key))
            with pytest.raises(torc.TorcError, match="404"):
                do(admin.update_bucket(key, ttl="1h"))
            assert key not in do(admin.buckets())
            do((getattr(admin, "aclose", None) or admin.close)())

    def test_keys(self, torc, do):
        keys = do.bucket()
        for key in ["..", "a/../ü ?#%2F+", b"\xff\0"]:
            written = do(keys.put(key, b"\xfe\r\n", ttl=600, content_type="x/y", w="all"))
            value = do(keys.get(key))
            assert (value.data, value.content_type, value.etag) == (b"\xfe\r\n", "x/y", written.etag)
            assert 500 < value.expires_ms / 1000 - time.time() < 601
            do(keys.delete(key))
            assert do(keys.get(key)) is None
        with pytest.raises(torc.TorcError, match="404"):
            do(do.bucket("missing").get("k"))
        with pytest.raises(TypeError, match="if_mach"):
            do(keys.put("k", "v", if_mach="*"))

    def test_empty_key_is_refused(self, torc, do):
        keys = do.bucket()
        for read in [keys.get, keys.siblings, lambda key: next(do.each(keys.watch(key)))]:
            with pytest.raises(torc.TorcError, match=r"400.*empty"):
                do(read(""))

    def test_batch_and_scan(self, torc, do, key):
        keys, prefix = do.bucket(), key.encode() + b"\xff+"
        names = [prefix + bytes([n]) for n in range(5)]
        assert not any(result.error for result in do(keys.batch(torc.Put(name, name) for name in names)))
        assert [entry.key for entry in do.each(keys.scan(prefix, page_size=2))] == names
        scan = keys.scan(prefix, start=names[1], end=names[4], reverse=True, values=True)
        assert [entry.values[0].data for entry in do.each(scan)] == names[3:0:-1]
        assert [(entry.key, entry.is_folder) for entry in do.each(keys.scan(key, delimiter="+"))] == [(prefix, True)]
        assert [entry.key for entry in do.each(keys.scan(prefix, start=None, end=None, r=None))] == names
        assert do(keys.delete_prefix(names[4])) == 1
        found, absent, bad = do(keys.batch([torc.Get(names[0]), torc.Get(key), torc.Delete("")]))
        assert (found.values[0].data, absent.values, absent.error, bad.error.status) == (names[0], [], None, 400)

    def test_text_keys(self, torc, connect, key):
        do = connect(text_keys=True)
        keys, raw, name = do.bucket(), key.encode() + b"/\xc3\xa9\xff/k", f"{key}/\u00e9\udcff/k"
        do(keys.put(raw, "v", w="all"))
        assert [entry.key for entry in do.each(keys.scan(key))] == [name]
        assert [entry.key for entry in do.each(keys.scan(name[:-2], start=name[:-2], delimiter="/"))] == [name[:-1]]
        assert [entry.key for entry in next(do.each(keys.watch_prefix(name)))] == [name]
        assert [change.key for change in itertools.islice(do.each(keys.follow(name)), 3)] == ["", name, ""]
        assert [(result.key, result.text) for result in do(keys.batch([torc.Get(raw)]))] == [(name, "v")]
        assert do(keys.get(name)).text == next(do.each(keys.watch(name))).text == "v"
        with do.within(keys.mirror(key)) as mirror:
            assert list(mirror) == list(mirror.snapshot()) == list(dict(mirror.items())) == [name]
            assert mirror[name].text == mirror[raw].text == "v"
            do(keys.delete(name))
            security.until(lambda: do(asyncio.sleep(0.01, name not in mirror)))
        for _ in ["first", "replay"]:
            assert do(do.bucket("atomic").transact([torc.Put(raw, "v")], idempotency_key=key))[0].key == name
        plain = connect()
        (entry,) = plain.each(plain.bucket("atomic").scan(name))
        assert (entry.key, entry.name) == (raw, name)

    def test_scan_limit(self, torc, do, key):
        keys = do.bucket()
        do(keys.batch(torc.Put(key + name, "") for name in ["a", "b/1", "b/2", "c", "d"]))

        def names(**options):
            return " ".join(entry.name.removeprefix(key) for entry in do.each(keys.scan(key, **options)))

        assert [names(limit=limit) for limit in (0, 1, 20_000)] == ["", "a", "a b/1 b/2 c d"]
        assert names(limit=3, page_size=2) == "a b/1 b/2"
        assert names(limit=3, delimiter="/", reverse=True) == "d c b/"
        with pytest.raises(ValueError, match="negative"):
            names(limit=-1)

    def test_incomplete_scan_warns_once(self, torc, do, key, monkeypatch):
        keys, response = do.bucket(), torc._http.Response
        do(keys.batch(torc.Put(key + name, "") for name in "abc"))

        def cut_off(status, headers, body):
            return response(status, headers | {"x-torc-warning": "region us is unreachable"}, body)

        monkeypatch.setattr("torc._http.Response", cut_off)
        with pytest.warns(torc.IncompleteWarning, match="region us") as caught:
            assert [len(list(do.each(keys.scan(key, page_size=1)))) for _ in range(2)] == [3, 3]
        assert [warning.category for warning in caught].count(torc.IncompleteWarning) == 2

    def test_quorum_without_effect_warns(self, do, atomic, key):
        with pytest.warns(UserWarning, match="higher w has no effect") as caught:
            do(do.bucket("atomic").put(key, "v", w="all"))
        assert UserWarning in [warning.category for warning in caught]

    def test_value_types(self, torc, do, atomic, key):
        keys = do.bucket("atomic")
        do(keys.put(key, 41))
        assert do(keys.incr(key, if_value=41)) == 42
        do(keys.update(key, lambda old: torc.to_json([old.json()])))
        assert (atomic.get(key).json(), atomic.get(key).content_type) == ([42], "application/json")
        do(keys.put_json(key, "\u00e9", ttl=timedelta(hours=1)))
        assert (atomic.get(key).json(), round(atomic.get(key).ttl / 3600)) == ("\u00e9", 1)
        atomic.transaction(lambda txn: (txn.put_json(key, None), txn.put(key + "2", 0.5, ttl=timedelta(hours=1))))
        found = [(result.text, result.value.content_type) for result in atomic.batch(map(torc.Get, [key, key + "2"]))]
        assert found == [("null", "application/json"), ("0.5", "text/plain; charset=utf-8")]
        for value in [{"a": 1}, [1], None, True]:
            with pytest.raises(TypeError, match=f"not {type(value).__name__}; for JSON"):
                do(keys.put(key, value))
        for call in [keys.get, keys.delete, lambda number: keys.batch([torc.Get(number)])]:
            with pytest.raises(TypeError, match="a key must be str or bytes, not int"):
                do(call(7))
        with pytest.raises(TypeError, match="number of seconds"):
            do(keys.put(key, "v", ttl="1h"))

    def test_missing_value_is_explained(self, torc, do, key):
        carts = do.bucket("carts")
        for keys in [do.bucket(), carts, carts]:
            do(keys.put(f"{key}/a", uuid4().hex))
        (entry,), (folder,) = (do.each(do.bucket().scan(key, delimiter=delimiter)) for delimiter in (None, "/"))
        absent, failed, several = do(carts.batch([torc.Get(key), torc.Get(""), torc.Get(f"{key}/a")]))
        for item, reason in [(entry, "values=True"), (folder, "folder"), (absent, "absent")]:
            assert item.value is None
            with pytest.raises(ValueError, match=reason):
                item.json()
        for item, reason in [(failed, "400"), (several, "2 values")]:
            with pytest.raises(torc.TorcError, match=reason):
                _ = item.value

    def test_batch_quorums(self, torc, do, key):
        def statuses(**quorums):
            operations = [torc.Put(key, "v"), torc.Get(f"{key}/absent"), torc.Delete(f"{key}/other")]
            return [result.status for result in do(do.bucket().batch(operations, **quorums))]

        assert statuses(r="local", w="each") == statuses(r="each", w="local") == [204, 404, 204]
        assert statuses(r=9, w=1) == [204, 400, 204]
        assert statuses(w=9) == [400, 404, 400]

    def test_watch(self, do, key):
        keys = do.bucket()
        changes = do.each(keys.watch(key))
        assert next(changes) is None
        do(keys.put(key, ""))
        assert next(changes).data == b""
        do(keys.delete(key))
        assert next(changes) is None

    def test_large_values(self, torc, do, key):
        keys, value = do.bucket(), random.Random(SEED).randbytes(900_000)
        do(keys.put(key, value))
        with pytest.raises(torc.TorcError, match="413"):
            do(keys.put(key, bytes(20 << 20)))
        assert do(keys.get(key)).data == value

    def test_watch_prefix(self, do, key):
        keys = do.bucket()
        changes = do.each(keys.watch_prefix(key))
        names = do.each(keys.watch_prefix(key, values=False))
        assert next(changes) == next(names) == []
        do(keys.put(key + "a", "1"))
        assert [entry.values[0].text for entry in next(changes)] == ["1"]
        assert [(entry.key.decode(), entry.values) for entry in next(names)] == [(key + "a", [])]
        do(keys.put(key + "a", "2", ttl=5))
        assert [entry.values[0].text for entry in next(changes)] == ["2"]
        # Neither a renewal nor, without values, a new value is a change. The expiry is.
        do(keys.put(key + "a", "2", ttl=1))
        assert next(changes) == next(names) == []

    def test_watch_prefix_beyond_one_page(self, do, key, monkeypatch):
        monkeypatch.setattr("torc._watch.PAGE_KEYS_MAX", 2)
        keys = do.bucket()
        for name in "abcde":
            do(keys.put(key + name, name))
        changes = do.each(keys.watch_prefix(key))
        assert [entry.values[0].text for entry in next(changes)] == list("abcde")
        do(keys.delete(key + "e"))
        assert [entry.values[0].text for entry in next(changes)] == list("abcd")

    def test_changes_guide(self, torc, capsys):
        guide = (PACKAGE.parents[1] / "docs/guides/changes.md").read_text()
        exec(security.ported(guide.split("```python\n")[1].split("```")[0]), {})
        assert capsys.readouterr().out.startswith("on\nscan-start \nput flags/dark-mode\nscan-end")

    def test_transactions_guide(self, torc, atomic):
        guide = (PACKAGE.parents[1] / "docs/guides/transactions.md").read_text()
        atomic.batch([torc.Put("accounts/ada", "100"), torc.Put("accounts/bob", "0")])
        with torc.Client(NODES) as client:
            exec(guide.split("```python\n")[1].split("```")[0], {"torc": torc, "client": client})
        assert [atomic.get(f"accounts/{name}").text for name in ["ada", "bob"]] == ["70", "30"]

    def test_follow_resumes_and_scans_again_after_a_gap(self, torc, do, key):
        keys = do.bucket("followed")

        def catch_up(cursor):
            seen = []
            for change in do.each(keys.follow(key, cursor=cursor)):
                if change.is_caught_up:
                    return seen, change.cursor
                if change.op != "checkpoint":
                    seen.append((change.op, change.key.removeprefix(key.encode()), [v.data for v in change.values]))

        do(keys.put(key + "a", b"\xff", w="all"))
        seen, cursor = catch_up(None)
        assert seen == [("scan-start", b"", []), ("put", b"a", [b"\xff"]), ("scan-end", b"", [])]
        do(keys.delete(key + "a", w="all"))
        seen, cursor = catch_up(cursor)
        assert seen == [("delete", b"a", [])]
        do(keys.batch(torc.Put(f"{number:0200}", "") for number in range(200)))
        security.until(lambda: catch_up(cursor)[0] == [("scan-start", b"", []), ("scan-end", b"", [])])
        with pytest.raises(torc.TorcError, match="damaged"):
            catch_up(cursor[:-1])
        with pytest.raises(torc.TorcError, match="--changes"):
            next(do.each(do.bucket("atomic").follow()))

    def test_scan_starts_again_in_another_region(self, torc):
        operations = torc._operations.Operations(torc._nodes.Nodes(FIRST, None, None, 1), "b")
        follower = torc._follow.Follower(operations, "", None, False, 0)

        def step(region, body):
            steps = follower.step()
            next(steps)
            with pytest.raises(StopIteration) as stop:
                steps.send(torc._http.Response(200, {"x-torc-region": region}, body))
            return [change.op for change in stop.value.value]

        first, keys = b'{"cursor":"c","r":"local"}', b'{"keys":[],"cursor":null}'
        assert [step("ap", first), step("eu", keys)] == [["scan-start"], []]
        assert [step("eu", first), step("eu", keys)] == [["scan-start"], ["scan-end", "checkpoint"]]

    def test_mirror(self, torc, connect, relay, key):
        do = connect(relay.address)
        direct = connect()
        carts = direct.bucket("carts")

        def until(condition):
            # The async mirror runs only while its event loop does.
            security.until(lambda: do(asyncio.sleep(0.01)) or condition())

        for name, value in [("a", "1"), ("b", "2"), ("b", "3")]:
            direct(carts.put(key + name, value))
        with do.within(do.bucket("carts").mirror(key)) as mirror:
            assert (len(mirror), mirror[key + "a"].text, key + "c" in mirror) == (2, "1", False)
            assert [value.text for value in mirror.siblings(key + "b")] == ["2", "3"]
            with pytest.raises(torc.Conflict):
                mirror[key + "b"]
            relay.state = "down"
            direct(carts.delete(key + "b"))
            relay.state = "up"
            until(lambda: list(mirror) == [key.encode() + b"a"])
            direct(carts.put(key + "c", "4", ttl=2))
            until(lambda: [value.text for value in mirror.values()] == ["1", "4"])
            until(lambda: mirror.get(key + "c") is None)
        with pytest.raises(RuntimeError, match="closed"):
            len(mirror)

    def test_mirror_fails_after_a_revocation_or_a_fork(self, torc, cluster, key):
        token = cluster.run(f"torc token create mirror --role read --prefix {key}")
        security.until(lambda: cluster.status(f"8083/kv/default?prefix={key}", token) == 200)
        with torc.Client(NODES, token=token) as client, client.bucket().mirror(key) as mirror:
            if (child := os.fork()) == 0:
                with contextlib.suppress(RuntimeError):
                    os._exit(1 + len(mirror))
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
            cluster.run("torc token revoke mirror --yes")
            with pytest.raises(torc.TorcError, match="revoked"):
                security.until(lambda: len(mirror))

    def test_outage(self, torc, connect, atomic, relay, key, pool):
        do = connect(relay.address)
        keys = do.bucket("atomic")
        values, lists = do.each(keys.watch(key)), do.each(keys.watch_prefix(key))
        impatient = do.each(keys.watch(key, retry_for=0))
        assert (next(values), next(lists), next(impatient)) == (None, [], None)
        relay.state = "down"
        with pytest.raises(torc.Unavailable):
            next(impatient)
        pool.submit(relay.outage, lambda: atomic.put(key, "1"))
        assert next(values).text == "1"
        relay.state = "down"
        pool.submit(relay.outage, lambda: atomic.put(key, "2"))
        assert next(lists)[0].values[0].text == "2"
        relay.state = "down"
        pool.submit(relay.outage, lambda: atomic.delete(key))
        with do.within(keys.lock(key, ttl=30, wait=100)) as lease:
            assert lease.held

    def test_expiry(self, torc, do, key):
        atomic = do.bucket("atomic")
        assert do(atomic.expire(key, 60)) is None
        assert do(atomic.incr(key, ttl=600, keep_ttl=True)) == 1
        first = do(atomic.get(key))
        do(atomic.incr(key, ttl=9000, keep_ttl=True))
        do(atomic.put(key, "7", ttl=9000, keep_ttl=True))
        assert do(atomic.get(key)).expires_ms == first.expires_ms
        with pytest.raises(torc.ConditionFailed):
            do(atomic.expire(key, None, if_match=first.etag))
        do(atomic.expire(key, 9000))
        assert do(atomic.get(key)).expires_ms > first.expires_ms + 8_000_000
        written, value = do(atomic.expire(key, None)), do(atomic.get(key))
        assert (value.text, value.expires_ms, value.etag) == ("7", None, written.etag)
        with pytest.raises(torc.TorcError, match="linearizable"):
            do(do.bucket().expire(key, 60))

    def test_update(self, do, atomic, key):
        keys, seen = do.bucket("atomic"), []
        assert do(keys.update(key, lambda value: None)) is None
        do(keys.update(key, lambda value: "a", ttl=600, content_type="x/y"))
        first = atomic.get(key)

        def append(value):
            if not seen:
                atomic.put(key, "b", content_type="x/y", keep_ttl=True)
            seen.append(value.text)
            return value.text + "c"

        do(keys.update(key, append))
        last = atomic.get(key)
        assert (seen, last.text, last.content_type, last.expires_ms) == (["a", "b"], "bc", "x/y", first.expires_ms)

    def test_atomic_batch(self, torc, do, key):
        atomic = do.bucket("atomic")
        operations = [
            torc.Expire(key, 60),
            torc.Put(key, "1", ttl=600, if_absent=True),
            torc.Put(key, "9", if_absent=True),
            torc.Incr(key, 4, ttl=9000, keep_ttl=True, idempotency_key=key),
            torc.Incr(key, 4, ttl=9000, keep_ttl=True, idempotency_key=key),
            torc.Delete(key, if_match='"stale"'),
            torc.Get(key),
            torc.Expire(key, None),
            torc.Get(key),
        ]
        results = do(atomic.batch(operations))
        assert [result.status for result in results] == [404, 204, 412, 200, 200, 412, 200, 204, 200]
        assert isinstance(results[2].error, torc.ConditionFailed) and results[2].etag == results[1].etag
        assert results[3].values[0].text == results[8].values[0].text == "5"
        assert results[6].values[0].expires_ms / 1000 < time.time() + 601 and results[8].values[0].expires_ms is None
        assert do(atomic.batch([torc.Delete(key, if_match=results[7].etag)]))[0].status == 204
        with pytest.raises(TypeError):
            do(atomic.batch([key]))

    def test_transact(self, torc, do, key):
        atomic, other = do.bucket("atomic"), key + "2"
        operations = [torc.Incr(key, 5), torc.Check(other, if_absent=True), torc.Put(other, b"\xff"), torc.Get(other)]
        results = do(atomic.transact(operations, idempotency_key=key))
        assert [[value.data for value in result.values] for result in results] == [[b"5"], [], [], [b"\xff"]]
        replay = do(atomic.transact(operations, idempotency_key=key))
        assert replay == results and replay[0].replayed and not results[0].replayed
        large = [torc.Incr(key + "4"), torc.Put(key + "5", bytes(20_000)), torc.Get(key + "5")]
        do(atomic.transact(large, idempotency_key=key))
        assert do(atomic.transact(large, idempotency_key=key)) is None
        total, _, read = do(atomic.transact(large, idempotency_key=key, partial=True))
        assert (total.values[0].text, read.error.kind) == ("1", "value-not-kept")
        absent = [torc.Incr(key), torc.Expire(key + "3", 1)]
        for failing, kind in [(operations, "condition-failed"), (absent, "no-such-key")]:
            with pytest.raises(torc.TorcError) as raised:
                do(atomic.transact(failing))
            assert (raised.value.kind, raised.value.index) == (kind, 1)
        assert do(atomic.get(key)).text == "5"

    def test_value_conditions(self, torc, do, key):
        atomic, other = do.bucket("atomic"), key + "2"
        assert do(atomic.incr(key, 30, max=30)) == 30
        do(atomic.put(other, b"\xff +"))
        for failing in [
            lambda: atomic.incr(key, -31, min=0),
            lambda: atomic.incr(key, if_value="3"),
            lambda: atomic.delete(other, if_value=""),
            lambda: atomic.transact([torc.Delete(other), torc.Incr(key, -31, min=0)]),
            lambda: atomic.transact([torc.Check(key, if_value="3"), torc.Delete(other)]),
        ]:
            with pytest.raises(torc.ConditionFailed):
                do(failing())
        do(atomic.put(other, "", if_value=b"\xff +"))
        results = do(atomic.batch([torc.Delete(other, if_value=""), torc.Incr(key, 1, max=30)]))
        assert [result.status for result in results] == [204, 412]

    def test_transaction(self, torc, do, atomic, key):
        bucket, other, seen = do.bucket("atomic"), key + "2", []

        def transaction(steps):
            """Runs a generator function, which yields the reads that the async client must await."""

            def blocking(txn):
                with contextlib.suppress(StopIteration):
                    running, value = steps(txn), None
                    while True:
                        value = running.send(value)

            async def awaiting(txn):
                with contextlib.suppress(StopIteration):
                    running, value = steps(txn), None
                    while True:
                        value = await running.send(value)

            return do(bucket.transaction(blocking if isinstance(bucket, torc.Bucket) else awaiting))

        def copy(txn):
            source, _ = yield txn.get_many([key, other])
            if not seen:
                atomic.put(key, "40")
            txn.put(other, source.data if source else "0")
            txn.incr(other, 2)
            seen.append((yield txn.get(other)).text)

        transaction(copy)
        assert (seen, atomic.get(other).text) == (["2", "42"], "42")

        def compare(txn):
            first = yield txn.get(key)
            if first.text == "40":
                atomic.put(key, "41")
            txn.delete(key)
            raise LookupError(int((yield txn.get(other)).text) - int(first.text))

        # The first run's exception stems from a stale read.
        with pytest.raises(LookupError, match="1"):
            transaction(compare)
        assert atomic.get(key).text == "41"

    def test_transaction_sees_its_own_expire(self, torc, atomic, key):
        def extend(txn):
            before = txn.get(key).expires_ms
            txn.write(torc.Expire(key, 7200))
            assert txn.get(key).expires_ms > before + 3_000_000
            txn.write(torc.Expire(key, None))
            assert (txn.get(key).text, txn.get(key).expires_ms) == ("v", None)

        atomic.put(key, "v", ttl=3600)
        atomic.transaction(extend)

    def test_transaction_sees_the_expiry_of_its_own_writes(self, atomic, key):
        def write(txn):
            txn.put(key, "1", keep_ttl=True)
            assert txn.get(key).expires_ms == stored
            txn.incr(key)
            assert (txn.get(key).text, txn.get(key).expires_ms) == ("2", stored)
            txn.put(key, "3", ttl=7200)
            assert txn.get(key).expires_ms > stored + 3_000_000
            txn.put(key, "4")
            assert txn.get(key).expires_ms is None

        atomic.put(key, "0", ttl=3600)
        stored = atomic.get(key).expires_ms
        atomic.transaction(write)

    def test_transaction_copies_buffers(self, atomic, key):
        def fill(txn):
            name, value = bytearray(f"{key}0".encode()), bytearray(b"0")
            for digit in b"12":
                name[-1] = value[0] = digit
                txn.put(name, value)

        atomic.transaction(fill)
        assert [atomic.get(key + digit).text for digit in "12"] == ["1", "2"]

    def test_transaction_refuses_generators(self, atomic, key):
        def blocking(txn):
            yield txn.put(key, "1")

        async def awaiting(txn):
            yield txn.put(key, "1")

        for function in (blocking, awaiting):
            with pytest.raises(TypeError, match="must not yield"):
                atomic.transaction(function)

    def test_transaction_survives_a_lost_response(self, torc, atomic, key, monkeypatch):
        send, lost = torc._http.Transport.send, []

        def lossy(transport, request):
            response = send(transport, request)
            if request.method == "POST" and len(lost) < limit:
                lost.append(request)
                return torc._http.Response(502, {}, b"")
            return response

        monkeypatch.setattr(torc._http.Transport, "send", lossy)
        limit = 2
        atomic.transaction(lambda txn: txn.incr(key))
        limit = 100
        with pytest.raises(torc.OutcomeUnknown):
            atomic.transaction(lambda txn: txn.incr(key))
        assert atomic.get(key).text == "2"

    def test_compare_and_set(self, torc, do, key):
        atomic = do.bucket("atomic")
        first = do(atomic.put(key, "1", if_absent=True))
        assert do(atomic.put(key, "5", if_match=first.etag)).revision > first.revision
        with pytest.raises(torc.ConditionFailed):
            do(atomic.delete(key, if_match=first.etag))
        assert do(atomic.incr(key, -2)) == 3

    def test_siblings(self, torc, do, key):
        carts = do.bucket("carts")
        do(carts.put(key, "tea"))
        do(carts.put(key, "milk"))
        with pytest.raises(torc.Conflict):
            do(carts.get(key))
        found = do(carts.siblings(key))
        do(carts.put(key, ",".join(sorted(value.text for value in found.values)), context=found.context))
        assert do(carts.get(key)).text == "milk,tea"

    def test_lock(self, torc, do, key):
        atomic = do.bucket("atomic")
        # The second client waits beyond the TTL, so only renewals keep it out.
        with (
            do.within(atomic.lock(key, ttl=5)) as first,
            pytest.raises(torc.LockTimeout),
            do.within(atomic.lock(key, wait=5.5)),
        ):
            pass
        assert do(atomic.get(key)) is None
        with pytest.raises(torc.LockLost), do.within(atomic.lock(key, ttl=5)) as second:
            do(atomic.put(key, "another holder"))
            security.until(lambda: do(asyncio.sleep(0.2, not second.held)))
        assert second.token > first.token
        assert do(atomic.get(key)).text == "another holder"

    def test_update_takes_decimals_and_values_compare_with_their_data(self, torc, do, key):
        atomic = do.bucket("atomic")
        do(atomic.put(key, Decimal("19.99")))

        def double(value):
            return Decimal(value.text) * 2

        async def double_later(value):
            await asyncio.sleep(0)
            return double(value)

        do(atomic.update(key, double_later if isinstance(atomic, torc.AsyncBucket) else double))
        value = do(atomic.get(key))
        assert value == b"39.98"
        assert value == "39.98"
        assert value != "39"
        assert value == Decimal("39.980")
        assert value == 39.98 == float(value)
        assert value != 39
        assert value in {do(atomic.get(key))}
        do(atomic.put(key, "39.98"))
        assert value != do(atomic.get(key))

    @pytest.mark.parametrize(("is_claimed", "ttl"), [(False, None), (True, None), (False, 86_400)])
    def test_lock_refuses_a_key_with_data(self, torc, do, key, is_claimed, ttl, monkeypatch):
        atomic = do.bucket("atomic")
        written = do(atomic.put(key, "data", ttl=ttl))
        if is_claimed:
            do(atomic.put(f"{key}.torc-waiter", f"0 {uuid4().hex}", ttl=600))
        monkeypatch.setattr("torc._lock.wait_for_change", lambda *_: pytest.fail("the lock waited"))
        with pytest.raises(torc.NotALock, match="holds data and is not a lock"), do.within(atomic.lock(key)):
            pass
        assert do(atomic.get(key)).etag == written.etag

    def test_lock_taken_just_before_the_end(self, torc, do, key):
        atomic = do.bucket("atomic")
        with pytest.raises(torc.LockLost), do.within(atomic.lock(key, ttl=600)):
            do(atomic.put(key, "another holder"))

    def test_lock_is_lost_with_its_bucket(self, torc, cluster, do, key):
        def all_respond(status):
            return all(cluster.status(f"808{n}/kv/{key}", os.environ["TORC_TOKEN"]) == status for n in (1, 2, 3))

        cluster.run(f"torc bucket create {key} --conflict linearizable")
        security.until(lambda: all_respond(200))
        with pytest.raises(torc.LockLost), do.within(do.bucket(key).lock("job", ttl=600)):
            cluster.run(f"torc bucket delete {key} --yes")
            security.until(lambda: all_respond(404))

    def test_closed_client_releases_its_lock(self, do, atomic, key):
        keys = do.bucket("atomic")
        with do.within(keys.lock(key, ttl=600)):
            do(do.close())
        assert atomic.get(key) is None
        with pytest.raises(RuntimeError, match="closed"):
            do(keys.get(key))

    def test_locks_avoid_a_hung_node(self, connect, relay, key):
        do = connect(f"{relay.address},{FIRST}")
        atomic = do.bucket("atomic")
        with do.within(atomic.lock(key, ttl=60)):
            relay.state, before = "hung", relay.accepted
        assert do(atomic.get(key)) is None
        for _ in range(8):
            with do.within(atomic.lock(key, ttl=60)):
                pass
        # On a slow machine, a read of the healthy node may time out too.
        assert relay.accepted - before < 4

    def test_lock_is_fair(self, atomic, key, pool):
        turns = []

        def work(worker):
            while len(turns) < 60:
                with atomic.lock(key, ttl=60):
                    turns.append(worker)

        list(pool.map(work, range(4)))
        assert min(turns.count(worker) for worker in range(4)) >= len(turns) / 8, turns

    def test_cli_takes_its_turn_with_a_scoped_token(self, torc, cluster, key):
        token = cluster.run(f"torc token create {key} --role write --bucket atomic --prefix {key}")
        cli = f"TORC_TOKEN={token} torc lock -b atomic {key}"
        with torc.Client(NODES, token=token, timeout=15) as client:
            atomic = client.bucket("atomic")
            security.until(lambda: all(cluster.status(f"808{n}/kv/atomic/{key}", token) == 404 for n in (1, 2, 3)))
            with atomic.lock(key, ttl=60) as first:
                assert "is held" in cluster.run(f"{cli} --no-wait -- true", code=1)
                waiter = cluster.start(f"{cli} -- printenv TORC_FENCING_TOKEN", stdout=subprocess.PIPE)
                security.until(lambda: atomic.get(f"{key}.torc-waiter"))
            with atomic.lock(key, ttl=60) as third:
                assert first.token < int(waiter.communicate(timeout=30)[0]) < third.token

    def test_fork(self, torc, atomic, key):
        shared = torc.AsyncClient(NODES, timeout=15)

        def read_own(name):
            for _ in range(15):
                assert atomic.get(key + name).text == asyncio.run(shared.bucket("atomic").get(key + name)).text == name

        for name in "abcd":
            atomic.put(key + name, name)
        read_own("a")
        children = [in_child(lambda name=name: read_own(name)) for name in "bcd"]
        read_own("a")
        assert exit_codes(children) == [0, 0, 0]
        asyncio.run(shared.aclose())

    def test_forked_child_leaves_the_lock_alone(self, atomic, key):
        with contextlib.ExitStack() as block:
            block.enter_context(atomic.lock(key, ttl=60))
            assert exit_codes([in_child(block.close)]) == [0]
            assert atomic.get(key)

    def test_gunicorn_preload(self, torc, tmp_path, key, pool):
        (tmp_path / "app.py").write_text(f"""
import torc
keys = torc.Client("{NODES}", timeout=15).bucket()
for name in range(8):
    keys.put(f"{key}/{{name}}", str(name))
def app(environ, respond):
    respond("200 OK", [])
    return [keys.get("{key}" + environ["PATH_INFO"]).data]
""")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
            command = f"-m gunicorn --preload --workers 4 --threads 2 --bind fd://{fd} app:app"
            env = os.environ | {"HOME": str(tmp_path)}
            server = subprocess.Popen([sys.executable, *command.split()], cwd=tmp_path, pass_fds=[fd], env=env)
        try:
            names = [str(n % 8) for n in range(120)]
            options = {"timeout": 60, "proxies": {"no_proxy": "127.0.0.1"}}
            assert list(pool.map(lambda name: requests.get(f"{url}/{name}", **options).text, names)) == names
        finally:
            server.terminate()
            server.wait(60)

    def test_concurrent_reads_are_combined(self, torc, key, pool, monkeypatch):
        names = [f"{key}/{name}" for name in ["a", "a", "..\n\u00e9", "large", "deleted", "absent", *"bcdefghijklm"]]
        with torc.Client(NODES, timeout=60, combine_reads=False) as client:
            atomic = client.bucket("atomic")
            for name in names[:5] + names[6:]:
                atomic.put(name, name * (1000 if name.endswith("large") else 1), ttl=3600)
            atomic.delete(f"{key}/deleted")
            expected = [atomic.get(name) for name in names]
        decode, answered = torc._combine.decode, []

        def counting(body, members):
            decode(body, members)
            answered.extend(member for member in members if member.is_answered)

        monkeypatch.setattr(torc._combine, "decode", counting)

        async def read_all():
            async with torc.AsyncClient(NODES, timeout=60) as client:
                reads = [asyncio.create_task(client.bucket("atomic").get(name)) for name in names]
                assert await asyncio.gather(*reads) == expected
                assert answered
                # The third read leads the group.
                reads = [asyncio.create_task(client.bucket("atomic").get(name)) for name in names]
                await asyncio.sleep(0)
                reads.pop(2).cancel()
                assert await asyncio.gather(*reads) == expected[:2] + expected[3:]
                reads = [asyncio.create_task(client.bucket("atomic").get(names[0])) for _ in range(4)]
                await asyncio.sleep(0)
            assert await asyncio.gather(*reads) == [expected[0]] * 4

        asyncio.run(read_all())
        answered.clear()
        with torc.Client(NODES, timeout=60) as client:

            def is_combined():
                assert list(pool.map(client.bucket("atomic").get, names * 5)) == expected * 5
                return answered

            security.until(is_combined)

    def test_interrupted_leader_releases_its_group(self, torc, key, monkeypatch):
        join, groups = torc._combine.Combiner.join, []

        def interrupted(combiner, member, *name):
            groups.append(join(combiner, member, *name))
            raise KeyboardInterrupt

        monkeypatch.setattr(torc._combine, "CONCURRENT_MIN", 0)
        monkeypatch.setattr(torc._combine.Combiner, "join", interrupted)
        with torc.Client(NODES, timeout=60) as client, pytest.raises(KeyboardInterrupt):
            client.bucket("atomic").get(key)
        assert groups[0].is_closed
        assert not client._reads.groups

    def test_threads(self, torc, key, pool, no_leaks, monkeypatch):
        # More threads than idle connections, so that some are being closed all the time.
        monkeypatch.setattr("torc._http.IDLE_CONNECTIONS_MAX", 8)
        with torc.Client(NODES, timeout=15) as client:
            keys = client.bucket()

            def work(thread):
                for turn in range(10):
                    keys.put(f"{key}/{thread}", f"{thread}/{turn}")
                    assert keys.get(f"{key}/{thread}").text == f"{thread}/{turn}"

            list(pool.map(work, range(32)))

    def test_cancellation(self, no_leaks, torc, atomic, key):
        print("seed", SEED)
        rng = random.Random(SEED)

        async def work(keys, name):
            async with keys.lock(f"{key}/locks/{name}", ttl=600):
                assert (await keys.get(f"{key}/values/{name}")).text == name

        async def cancel_at_random(keys, name):
            await keys.put(f"{key}/values/{name}", name)
            started = time.monotonic()
            await work(keys, name)
            longest = time.monotonic() - started
            for _ in range(12):
                task = asyncio.create_task(work(keys, name))
                # The second cancellation interrupts the cleanup.
                for pause in (longest, longest / 10):
                    await asyncio.sleep(rng.uniform(0, pause))
                    task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
                assert await keys.get(f"{key}/locks/{name}") is None

        async def hold(keys, held):
            async with keys.lock(f"{key}/locks/at-exit", ttl=600):
                held.set()
                await asyncio.Event().wait()

        async def main(keys):
            await asyncio.gather(*(cancel_at_random(keys, name) for name in "abcdef"))
            held = asyncio.Event()
            holder = asyncio.create_task(hold(keys, held))
            await held.wait()
            return holder

        client = torc.AsyncClient(NODES, timeout=15)
        assert asyncio.run(main(client.bucket("atomic"))).cancelled()
        asyncio.run(client.aclose())
        assert list(atomic.scan(f"{key}/locks/")) == []

    @pytest.mark.parametrize(
        ("name", "output"),
        [
            ("rate_limiter", "allowed\n" * 3 + "refused\n" * 2),
            ("service_discovery", "['10.0.0.1:80']\n[]\n"),
            ("job_queue", "resize\nupload\nnotify\n"),
            ("session_store", "{'user': 'ada', 'theme': 'dark'}\nNone\n"),
            ("transactions", "70 30\nTrue False\n"),
        ],
    )
    def test_example_runs(self, torc, cluster, name, output):
        example = PACKAGE / f"examples/{name}.py"
        assert subprocess.check_output([sys.executable, "-B", example, NODES], text=True, timeout=60) == output

        # Again, on the bucket that its recipe creates.
        recipes = (PACKAGE.parents[1] / "docs/guides/recipes.md").read_text().split("\n## ")
        (recipe,) = (text for text in recipes if f"examples/{name}.py" in text)
        create = re.search(r"^torc bucket create (\S+).*", recipe, re.MULTILINE)
        cluster.run(create[0])
        token = os.environ["TORC_TOKEN"]
        security.until(lambda: all(cluster.status(f"808{n}/kv/{create[1]}", token) == 200 for n in (1, 2, 3)))
        source, count = re.subn(r"client\.bucket\(.*?\)", f"client.bucket({create[1]!r})", example.read_text())
        assert count > 0
        assert subprocess.check_output([sys.executable, "-Bc", source, NODES], text=True, timeout=60) == output

    def test_rate_limiter(self, atomic, key, pool):
        allow = importlib.import_module("rate_limiter").allow
        assert sum(pool.map(lambda _: allow(atomic, key, 5, 600), range(20))) == 5
        # Refused requests must not extend the window.
        assert allow(atomic, key + "x", 1, 1)
        security.until(lambda: allow(atomic, key + "x", 1, 1))

    def test_service_discovery(self, torc, atomic, key, monkeypatch):
        pages = Mock(wraps=torc._watch.parse_page)
        monkeypatch.setattr(torc._watch, "parse_page", pages)
        discovery = importlib.import_module("service_discovery")
        changes = discovery.instances(atomic, key)

        def crash():
            with discovery.registered(atomic, key, "b", ttl=4):
                time.sleep(60)

        with discovery.registered(atomic, key, "a", ttl=6):
            assert next(changes) == ["a"]
            child = in_child(crash)
            assert next(changes) == ["a", "b"]
            child.kill()
            assert next(changes) == ["a"]
        assert (next(changes), exit_codes([child])) == ([], [-signal.SIGKILL])
        assert pages.call_count == 4, "heartbeats woke the watcher"

    def test_service_discovery_outlasts_refused_heartbeats(self, torc):
        registry = Mock()
        refusal = torc.TorcError("423", {"status": 423})
        registry.put.side_effect = itertools.chain([None, refusal], itertools.repeat(None))
        with importlib.import_module("service_discovery").registered(registry, "api", "a", ttl=0.03):
            security.until(lambda: registry.put.call_count > 2)

    def test_job_queue(self, atomic, pool):
        queue, done = importlib.import_module("job_queue"), []
        for job in range(12):
            queue.submit(atomic, str(job))
        crashed = in_child(lambda: queue.run_next(atomic, lambda job: os._exit(9), ttl=3))
        assert exit_codes([crashed]) == [9]

        def consume(_):
            security.until(lambda: not queue.run_next(atomic, done.append) and not list(atomic.scan("jobs/")))

        list(pool.map(consume, range(3)))
        assert Counter(done) == Counter(map(str, range(12)))

    def test_failing_job_blocks_no_other(self, atomic):
        queue = importlib.import_module("job_queue")
        for job in ["not a number", "1"]:
            queue.submit(atomic, job)
        assert [queue.run_next(atomic, int) for _ in range(2)] == [True, False]
        assert [entry.values[0].text for entry in atomic.scan("jobs/", values=True)] == ["not a number"]
        atomic.delete_prefix("jobs/")

    def test_session_store(self, atomic, pool):
        sessions = importlib.import_module("session_store").Sessions(atomic)
        session = sessions.login("ada")
        first = atomic.get(f"sessions/{session}")
        assert all(pool.map(lambda field: sessions.save(session, **{field: 1}), "abcdef"))
        assert atomic.get(f"sessions/{session}").expires_ms == first.expires_ms
        assert sessions.load(session) == {"user": "ada"} | dict.fromkeys("abcdef", 1)
        assert atomic.get(f"sessions/{session}").expires_ms > first.expires_ms
        racing = [pool.submit(sessions.load, session), pool.submit(sessions.save, session, late=1)]
        sessions.logout(session)
        for request in racing:
            request.result()
        assert (sessions.load(session), sessions.save(session, late=2)) == (None, False)

    def test_only_safe_requests_are_repeated(self, torc, key, monkeypatch):
        transport = torc._http.Transport
        send = transport.send

        def lose_response(self, request):
            monkeypatch.undo()
            send(self, request)
            raise torc._http.TransportError(ConnectionResetError(), sent=True)

        def lossy(operation, *args, **options):
            monkeypatch.setattr(transport, "send", lose_response)
            return operation(key, *args, **options)

        with torc.Client(NODES, timeout=15) as client:
            atomic = client.bucket("atomic")
            with pytest.raises(torc.OutcomeUnknown):
                lossy(atomic.incr)
            assert lossy(atomic.incr, idempotency_key=key) == 2
            assert lossy(atomic.get).text == "2"
            with pytest.raises(torc.OutcomeUnknown):
                lossy(client.bucket().put, "v", idempotency_key=key)

    def test_refused_retry_is_unknown(self, torc, key, monkeypatch):
        transport = torc._http.Transport
        with torc.Client(NODES, token="wrong") as client:
            with pytest.raises(torc.OutcomeUnknown, match="401"):
                client.bucket("atomic").incr(key, idempotency_key=key)
            with pytest.raises(torc.TorcError, match="401") as raised:
                client.bucket("atomic").transaction(lambda txn: txn.incr(key))
            assert not isinstance(raised.value, torc.OutcomeUnknown)

        def refuse_connection(self, request):
            raise torc._http.TransportError(ConnectionRefusedError(), sent=False)

        monkeypatch.setattr(transport, "send", refuse_connection)
        with torc.Client(NODES) as client, pytest.raises(torc.OutcomeUnknown):
            client.bucket("atomic").batch([torc.Incr(key, idempotency_key=key)])

    def test_credentials(self, torc, monkeypatch):
        with torc.Client(NODES, token="wrong") as client, pytest.raises(torc.TorcError, match="401"):
            client.bucket().get("k")
        monkeypatch.delenv("TORC_CA")
        with torc.Client(f"https://{NODES}") as client, pytest.raises(torc.Unavailable, match="CERTIFICATE"):
            client.bucket().get("k")

    @pytest.fixture(scope="class")
    @staticmethod
    def first_node_down(cluster):
        os.kill(int(cluster.read("pids").split()[2]), signal.SIGKILL)

    def test_failover(self, first_node_down, do, key):
        do(do.bucket().put(key, "v"))
        assert do(do.bucket().get(key)).text == "v"
