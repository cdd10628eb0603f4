"""redis-py's Lock, Flask-Limiter, RQ and huey against the server at TORC_TEST_URL, or the nodes at TORC_TEST_URLS."""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import huey_tasks
import pytest
import rq
import rq_tasks
from flask import Flask
from flask_limiter import Limiter
from huey.exceptions import TaskException
from redis import Redis
from redis.exceptions import LockNotOwnedError
from support import DEADLINE, name, process, url, wait_for


@pytest.fixture
def client():
    with Redis.from_url(url(0)) as client:
        yield client


@pytest.fixture
def other():
    with Redis.from_url(url(1)) as client:
        yield client


def test_lock_excludes_other_threads(client):
    counter = name("lock-counter")

    def increment(number):
        with Redis.from_url(url(number)) as own:
            for _ in range(5):
                with own.lock(name("lock-mutex"), timeout=600, sleep=0.005, blocking_timeout=DEADLINE):
                    own.set(counter, int(own.get(counter) or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(4)))
    assert client.get(counter) == b"20"


def test_lock_is_extended(client, other):
    key = name("lock-extend")
    with client.lock(key, timeout=600, blocking=False) as lock:
        assert not other.lock(key).acquire(blocking=False)
        assert lock.extend(6000)
        assert 6000 < other.ttl(key) <= 6600
        assert lock.reacquire()
        assert 0 < other.ttl(key) <= 600
    assert not other.lock(key).locked()


def test_lock_times_out(client, other):
    key = name("lock-timeout")
    expired = client.lock(key, timeout=0.05)
    assert expired.acquire(blocking=False)
    with other.lock(key, timeout=600, sleep=0.01, blocking_timeout=DEADLINE) as successor:
        with pytest.raises(LockNotOwnedError):
            expired.extend(600)
        with pytest.raises(LockNotOwnedError):
            expired.release()
        assert successor.owned()


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window"])
def test_flask_limiter_allows_exactly_the_limit(strategy):
    def create_app(number):
        app = Flask(__name__)
        limiter = Limiter(lambda: name(strategy), app=app, storage_uri=url(number), strategy=strategy)

        @app.get("/")
        @limiter.limit("15 per hour")
        def index():
            return "ok"

        return app

    def serve(app):
        return [app.test_client().get("/").status_code for _ in range(10)]

    # Adding a route calls `ast.parse`, which is not thread-safe in Python 3.11.7.
    apps = [create_app(number) for number in range(4)]
    with ThreadPoolExecutor(4) as pool:
        statuses = Counter(status for batch in pool.map(serve, apps) for status in batch)
    assert statuses == {200: 15, 429: 25}


def test_rq(client):
    queue = rq.Queue(name("rq"), connection=client)
    first = queue.enqueue(rq_tasks.add, 2, 3)
    dependent = queue.enqueue(rq_tasks.double_dependency, depends_on=first)
    failed = queue.enqueue(rq_tasks.fail)
    assert dependent.get_status() == "deferred"

    with process(sys.executable, "-m", "rq.cli", "worker", "--url", url(1), queue.name):
        wait_for(lambda: dependent.is_finished and failed.is_failed)
        # The worker is idle now, so this job ends its blocking wait.
        late = queue.enqueue(rq_tasks.add, 4, 5)
        assert late.latest_result(timeout=DEADLINE).return_value == 9
        assert rq.Worker.count(queue=queue) == 1

    assert (first.return_value(), dependent.return_value()) == (5, 10)
    assert "ValueError: failed on purpose" in failed.latest_result().exc_string
    assert queue.failed_job_registry.get_job_ids() == [failed.id]
    assert set(queue.finished_job_registry.get_job_ids()) == {first.id, dependent.id, late.id}
    assert (queue.count, rq.Worker.count(queue=queue)) == (0, 0)


def test_huey():
    def result(task):
        return task.get(blocking=True, timeout=DEADLINE, max_delay=0.05)

    scheduled = huey_tasks.add.schedule((20, 22), delay=0.5)
    with process(sys.executable, "-m", "huey.bin.huey_consumer", "huey_tasks.huey", "--workers", "2"):
        sums = [huey_tasks.add(number, 1) for number in range(5)]
        assert [result(task) for task in sums] == [1, 2, 3, 4, 5]
        pipeline = huey_tasks.huey.enqueue(huey_tasks.add.s(1, 2).then(huey_tasks.add, 10))
        assert [result(task) for task in pipeline] == [3, 13]
        with pytest.raises(TaskException, match="failed on purpose"):
            result(huey_tasks.fail())
        assert result(scheduled) == 42
    assert (huey_tasks.huey.pending_count(), huey_tasks.huey.scheduled_count()) == (0, 0)
