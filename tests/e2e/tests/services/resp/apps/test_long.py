"""Job queues, caches, locks and sessions in Python, PHP and Ruby.

They use the server at TORC_TEST_URL, or the nodes at TORC_TEST_URLS, and need the packages of requirements.txt and
debian-packages.txt in this directory.
"""

import asyncio
import json
import subprocess
import sys
import time
from contextlib import ExitStack

import bullmq
import celery
import celery_tasks
import dramatiq
import dramatiq_tasks
import pytest
from dramatiq.results import ResultFailure
from support import DEADLINE, name, process, url, wait_for


def run_all(copies, *command):
    """Runs copies of a program at the same time, spread over the nodes, and returns the JSON value that each prints."""
    with ExitStack() as stack:
        children = [stack.enter_context(process(*command, node=node, stdout=subprocess.PIPE)) for node in range(copies)]
        outputs = [child.communicate(timeout=2 * DEADLINE)[0] for child in children]
        assert [child.returncode for child in children] == [0] * copies, outputs
    return [json.loads(output) for output in outputs]


def run(*command):
    return run_all(1, *command)[0]


def assert_no_increment_is_lost(*command):
    """The program increments a counter 25 times under a lock, and prints the values that it wrote."""
    assert sorted(value for values in run_all(4, *command) for value in values) == list(range(1, 101))


@pytest.fixture(scope="class")
def celery_worker():
    hostname = f"{name('celery')}@test"
    arguments = ["--app", "celery_tasks", "worker", "--concurrency", "2", "--hostname", hostname]
    with process(sys.executable, "-m", "celery", *arguments):
        assert celery_tasks.add.delay(0, 0).get(timeout=DEADLINE) == 0
        yield hostname


@pytest.mark.usefixtures("celery_worker")
class TestCelery:
    def test_group(self):
        group = celery.group(celery_tasks.add.s(number, 1) for number in range(10))
        assert group().get(timeout=DEADLINE) == list(range(1, 11))

    def test_chord(self):
        chord = celery.chord(celery_tasks.add.s(number, number) for number in range(10))
        assert chord(celery_tasks.total.s()).get(timeout=DEADLINE) == 90

    def test_retry(self):
        assert celery_tasks.succeed_on_retry.delay().get(timeout=DEADLINE) == 1

    def test_failure(self):
        with pytest.raises(ValueError, match="failed on purpose"):
            celery_tasks.fail.delay().get(timeout=DEADLINE)

    def test_ping(self, celery_worker):
        # A broadcast is lost if the worker has not subscribed yet.
        replies = wait_for(lambda: celery_tasks.app.control.ping([celery_worker], timeout=5))
        assert replies == [{celery_worker: {"ok": "pong"}}]


def test_dramatiq():
    def result(message):
        return message.get_result(block=True, timeout=DEADLINE * 1000)

    add = dramatiq_tasks.add
    with process(sys.executable, "-m", "dramatiq", "dramatiq_tasks", "--processes", "1", "--threads", "2"):
        callback = add.message(20, 22)
        group = dramatiq.group(add.message(number, 1) for number in range(10))
        group.add_completion_callback(callback)
        group.run()
        assert list(group.get_results(block=True, timeout=DEADLINE * 1000)) == list(range(1, 11))
        assert result(callback) == 42
        assert result(add.send_with_options(args=(1, 2), delay=200)) == 3
        assert result(dramatiq_tasks.succeed_on_retry.send()) == 1
        with pytest.raises(ResultFailure, match="failed on purpose"):
            result(dramatiq_tasks.fail.send())
        dramatiq_tasks.broker.join(dramatiq_tasks.QUEUE, timeout=DEADLINE * 1000)


def test_bullmq():
    async def finished(queue, job, state="completed"):
        end = time.monotonic() + DEADLINE
        while (current := await queue.getJobState(job.id)) != state:
            assert time.monotonic() < end, f"the job {job.name} is {current}, not {state}"
            await asyncio.sleep(0.02)
        return await bullmq.Job.fromId(queue, job.id)

    async def produce(queue, flows):
        retry = {"attempts": 3, "backoff": {"type": "fixed", "delay": 50}}
        plain = await queue.add("plain", {"numbers": [1, 2]})
        urgent = await queue.add("urgent", {"numbers": [3, 4]}, {"priority": 1})
        delayed = await queue.add("delayed", {"numbers": [5, 6]}, {"delay": 300})
        retried = await queue.add("retried", {"numbers": [7, 8], "failures": 2}, retry)
        failed = await queue.add("failed", {"failures": 3}, retry)
        future = await queue.add("future", {"numbers": [9, 10]}, {"delay": 3_600_000})

        for job, total, attempts in [(plain, 3, 1), (urgent, 7, 1), (delayed, 11, 1), (retried, 15, 3)]:
            job = await finished(queue, job)
            assert (job.returnvalue, job.attemptsMade, job.progress) == ({"sum": total}, attempts, 100)
        failed = await finished(queue, failed, "failed")
        assert "failed on purpose" in failed.failedReason
        assert failed.attemptsMade == 3

        assert await queue.getJobState(future.id) == "delayed"
        await future.promote()
        assert (await finished(queue, future)).returnvalue == {"sum": 19}

        children = [{"name": "child", "queueName": queue.name, "data": {"numbers": [n, n]}} for n in (1, 2)]
        flow = await flows.add({"name": "parent", "queueName": queue.name, "data": {}, "children": children})
        assert (await finished(queue, flow["job"])).returnvalue == {"sum": 6}

        counts = {"completed": 8, "failed": 1, "delayed": 0, "active": 0}
        assert await queue.getJobCounts(*counts) == counts

    async def main():
        queue = bullmq.Queue(name("bullmq"), {"connection": url()})
        flows = bullmq.FlowProducer(url())
        try:
            await produce(queue, flows)
        finally:
            await flows.close()
            await queue.close()

    with process(sys.executable, "bullmq_worker.py", name("bullmq")):
        asyncio.run(main())


def test_php_sessions():
    assert_no_increment_is_lost("php", "session.php", name("session"))


def test_laravel_cache():
    assert run("php", "laravel.php", name("laravel-cache"), "cache") == {
        "get": {"name": "Ada"},
        "add": [True, False],
        "increment": 3,
        "many": {"a": "x", "b": "y", "c": None},
        "remember": ["first", "first"],
        "forget": [True, None],
        "tags": ["red", None, "blue"],
    }


def test_laravel_queue():
    assert run("php", "laravel_queue.php", name("laravel-queue")) == {
        "after clearing the cache": [1, None],
        "large job": "LIMIT",
        "bulk with a large job": "LIMIT",
        "after a refused transaction": ["LIMIT", True, False],
        "bulk": 20_001,
        "due jobs": [True, 1_400],
    }


def test_laravel_lock():
    assert_no_increment_is_lost("php", "laravel.php", name("laravel-lock"), "lock")


def test_laravel_rate_limiter():
    assert run("php", "laravel.php", name("laravel-limiter"), "limiter") == {
        "attempts": [True, True, True, False, False],
        "remaining": 0,
        "cleared": 3,
    }


def test_laravel_throttle():
    assert sum(run_all(4, "php", "laravel.php", name("laravel-throttle"), "throttle")) == 15


def test_symfony_cache():
    assert run("php", "symfony.php", name("symfony-cache"), "cache") == {
        "computed": ["first", "first"],
        "saved": {"a": [1], "b": [2], "c": None},
        "deleted": {"a": None, "b": [2], "c": None},
        "cleared": {"a": None, "b": None, "c": None},
    }


def test_symfony_tag_aware_cache():
    assert run("php", "symfony.php", name("symfony-tags"), "tags") == {
        "saved": {"a": "A", "b": "B", "c": "C"},
        "invalidated": {"a": None, "b": None, "c": "C"},
        "deleted": {"a": None, "b": None, "c": None},
    }


def test_symfony_lock():
    assert_no_increment_is_lost("php", "symfony.php", name("symfony-lock"), "lock")


def test_symfony_shared_lock():
    assert run("php", "symfony.php", name("symfony-shared"), "shared") == {
        "readers": [True, True],
        "writer among readers": False,
        "writer alone": True,
        "refreshed": True,
        "reader beside writer": False,
    }


def test_rails_cache():
    assert run("ruby", "rails_cache.rb", name("rails")) == {
        "read": {"name": "Ada"},
        "unless_exist": [True, False],
        "fetch": ["first", "first"],
        "counter": [5, 3],
        "multi": {"item/a": 1, "item/b": 2},
        "delete_matched": [{}, True],
        "expired": None,
        "clear": False,
    }


def test_sidekiq():
    queue = name("sidekiq")
    with process("sidekiq", "--require", "./sidekiq_jobs.rb", "--queue", queue, "--concurrency", "2"):
        assert run("ruby", "sidekiq_client.rb", queue) == {
            "results": {"plain": "3", "bulk-1": "2", "bulk-2": "4", "scheduled": "42", "retried": "2"},
            "dead": ["failed on purpose"],
            "concurrency": 2,
            "queued": 0,
        }
