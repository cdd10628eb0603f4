"""The Python client's wheel, sync and async, against three nodes with TLS and tokens."""

import asyncio
import contextlib
import importlib
import inspect
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
import security

PACKAGE = Path(__file__).parents[3] / "client/python"
NODES = security.ported("127.0.0.1:8083,127.0.0.1:8081,127.0.0.1:8082")
cluster = security.cluster


@pytest.fixture(scope="class")
def torc(cluster):
    pip, home = [sys.executable, "-m", "pip", "--quiet"], cluster.home
    subprocess.run([*pip, "wheel", "--no-deps", "-w", home, PACKAGE], check=True, timeout=120)
    subprocess.run([*pip, "install", "--no-deps", "-t", home / "lib", *home.glob("*.whl")], check=True, timeout=120)
    assert (home / "lib/torc/py.typed").exists()
    sys.path.insert(0, str(home / "lib"))
    token = cluster.run("torc token create python --role write")
    cluster.run("torc bucket create atomic --conflict linearizable; torc bucket create carts --conflict siblings")
    security.until(lambda: all(cluster.status(f"808{n}/kv/carts", token) == 200 for n in (1, 2, 3)))
    os.environ.update(TORC_TOKEN=token, TORC_CA=str(home / "pki/ca.pem"))
    return importlib.import_module("torc")


class Driver:
    """Gives both clients a blocking interface."""

    def __init__(self, client, runner):
        self.bucket = client.bucket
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
def do(request, torc):
    client = getattr(torc, request.param)(NODES, timeout=15)
    with asyncio.Runner() as runner:
        driver = Driver(client, runner)
        with driver.within(client):
            yield driver


@pytest.fixture
def key():
    return uuid4().hex


class TestClient:
    def test_readme(self, torc, capsys):
        exec(security.ported((PACKAGE / "README.md").read_text().split("```python")[1].split("```")[0]), {})
        assert capsys.readouterr().out.startswith("Ada\n[b'users/2']\n")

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

    def test_batch_and_scan(self, torc, do, key):
        keys, prefix = do.bucket(), key.encode() + b"\xff+"
        names = [prefix + bytes([n]) for n in range(5)]
        assert not any(result.error for result in do(keys.batch(torc.Put(name, name) for name in names)))
        assert [entry.key for entry in do.each(keys.scan(prefix, page_size=2))] == names
        scan = keys.scan(prefix, start=names[1], end=names[4], reverse=True, values=True)
        assert [entry.values[0].data for entry in do.each(scan)] == names[3:0:-1]
        assert [(entry.key, entry.is_folder) for entry in do.each(keys.scan(key, delimiter="+"))] == [(prefix, True)]
        assert do(keys.delete_prefix(names[4])) == 1
        found, absent, bad = do(keys.batch([torc.Get(names[0]), torc.Get(key), torc.Delete("")]))
        assert (found.values[0].data, absent.values, absent.error, bad.error.status) == (names[0], [], None, 400)

    def test_watch(self, do, key):
        keys = do.bucket()
        changes = do.each(keys.watch(key))
        assert next(changes) is None
        do(keys.put(key, ""))
        assert next(changes).data == b""
        do(keys.delete(key))
        assert next(changes) is None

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

    def test_only_safe_requests_are_repeated(self, torc, key, monkeypatch):
        send = httpx.Client.send

        def lose_response(client, request):
            monkeypatch.undo()
            send(client, request)
            raise httpx.ReadError("lost")

        def lossy(operation, *args, **options):
            monkeypatch.setattr(httpx.Client, "send", lose_response)
            return operation(key, *args, **options)

        with torc.Client(NODES, timeout=15) as client:
            atomic = client.bucket("atomic")
            with pytest.raises(torc.OutcomeUnknown):
                lossy(atomic.incr)
            assert lossy(atomic.incr, idempotency_key=key) == 2
            assert lossy(atomic.get).text == "2"
            with pytest.raises(torc.OutcomeUnknown):
                lossy(client.bucket().put, "v", idempotency_key=key)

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
