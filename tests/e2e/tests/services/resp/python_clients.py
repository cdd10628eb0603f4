"""redis-py, and Django's cache and sessions, against the node at TORC_TEST_URL. Run by clients.rs."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
import redis
import redis.asyncio
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

URL = os.environ["TORC_TEST_URL"]

settings.configure(
    SECRET_KEY="test",
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}},
)
django.setup()


@pytest.fixture(params=[2, 3])
def protocol(request):
    return request.param


@pytest.fixture
def client(protocol):
    with redis.Redis.from_url(URL, protocol=protocol, client_name="python") as client:
        client.flushdb()
        yield client


def test_commands(client):
    assert client.set("a", b"\0\xff", ex=600, nx=True)
    assert client.set("a", "other", nx=True) is None
    assert client.mget("a", "b") == [b"\0\xff", None]
    assert 500 < client.ttl("a") <= 600
    assert client.incrbyfloat("f", 0.1) + 0.2 != client.incrbyfloat("f", 0.2) == 0.3
    assert list(client.scan_iter(count=1)) == [b"a", b"f"]
    assert client.delex("f", ifeq="0.3") == 1
    assert client.info()["server_name"] == "torc"
    assert client.config_get("databases") == {"databases": "16"}
    assert client.client_info()["name"] == "python"
    assert client.command()["mset"]["step_count"] == 2
    with pytest.raises(redis.ResponseError, match="no geo, HyperLogLog"):
        client.pfadd("h", "v")


@pytest.mark.parametrize("transaction", [False, True])
def test_pipeline(client, transaction):
    pipeline = client.pipeline(transaction=transaction).set("a", "x").incr("a").append("a", "y").get("a")
    written, error, length, value = pipeline.execute(raise_on_error=False)
    assert (written, type(error), length, value) == (True, redis.ResponseError, 2, b"xy")


def test_transaction(client):
    def increment(pipeline):
        value = int(pipeline.get("n") or 0)
        pipeline.multi()
        pipeline.set("n", value + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: client.transaction(increment, "n"), range(20)))
    assert client.get("n") == b"20"


def test_async(client, protocol):
    async def run():
        async with redis.asyncio.Redis.from_url(URL, protocol=protocol) as other:
            assert sorted(await asyncio.gather(*(other.incr("n") for _ in range(10)))) == list(range(1, 11))
            async with other.pipeline() as pipeline:
                assert await pipeline.decr("n").getdel("n").execute() == [9, b"9"]

    asyncio.run(run())
    assert not client.exists("n")


def test_django_cache():
    cache.set("user", {"name": "Ada"}, 600)
    assert cache.get("user") == {"name": "Ada"}
    assert not cache.add("user", 1)
    assert cache.add("hits", 1)
    assert cache.incr("hits", 2) == 3
    cache.set_many({"a": 1, "b": [2]}, 600)
    assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": [2]}
    assert cache.touch("a", None)
    assert cache.touch("a", 0)
    assert not cache.has_key("a")
    cache.delete_many(["b", "hits"])
    assert cache.get_or_set("b", "new") == "new"
    cache.clear()
    assert cache.get("user") is None


def test_django_sessions():
    session = SessionStore()
    session["cart"] = ["milk"]
    session.save()
    first_key = session.session_key
    session.cycle_key()
    assert SessionStore(session.session_key)["cart"] == ["milk"]
    assert not session.exists(first_key)
    last_key = session.session_key
    session.flush()
    assert "cart" not in SessionStore(last_key)
