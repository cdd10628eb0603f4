"""Producers and workers of job queues, while stalls.rs disturbs the nodes behind TORC_TEST_URL.

The faults begin once the file `ready` exists in TORC_TEST_DIR, and have ended once `done` does.
"""

import asyncio
import itertools
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import bullmq
import celery_tasks
import kombu.exceptions
import redis
from support import name, process, shared_file, url, wait_for

# BullMQ returns a job to its queue after its lock has expired and two checks have passed, each after 30 s.
DRAIN_SECONDS = 150
FAULT_SECONDS_MAX = 600
LOST_CONNECTION = (redis.ConnectionError, redis.TimeoutError, kombu.exceptions.OperationalError)


def worker_command(kind, worker):
    if kind == "sidekiq":
        return ["sidekiq", "--require", "./sidekiq_jobs.rb", "--queue", name(kind), "--concurrency", "3"]
    if kind == "celery":
        options = ["--concurrency", "1", "--hostname", f"{worker}@test"]
        return [sys.executable, "-m", "celery", "--app", "celery_tasks", "worker", *options]
    if kind == "bullmq":
        return [sys.executable, "bullmq_worker.py", name(kind)]
    return [sys.executable, "reliable_worker.py", kind, worker]


def enqueuer(kind):
    """Returns a function that adds the job with a given number."""
    client, queue = redis.Redis.from_url(url()), name(kind)
    if kind == "sidekiq":
        job = {"class": "NoteJob", "queue": queue, "retry": True}
        return lambda number: client.lpush(f"queue:{queue}", json.dumps(job | {"args": [number], "jid": str(number)}))
    if kind == "celery":
        return celery_tasks.note.delay
    if kind == "bullmq":
        loop, jobs = asyncio.new_event_loop(), bullmq.Queue(queue, {"connection": url()})
        return lambda number: loop.run_until_complete(jobs.add("note", {"number": number}))
    if kind == "blmove":
        return lambda number: client.rpush(queue, number)
    return lambda number: client.xadd(queue, {"number": number})


def produce(kind, stop):
    """Adds jobs until `stop`, and returns those that were acknowledged. An error reply fails the test."""
    enqueue, acknowledged = enqueuer(kind), set()
    for number in itertools.takewhile(lambda _: not stop.wait(0.05), itertools.count()):
        with suppress(*LOST_CONNECTION):
            enqueue(number)
            acknowledged.add(number)
    return acknowledged


def finished(kind):
    file = shared_file(kind)
    return [int(line) for line in file.read_text().split()] if file.exists() else []


def poll(condition, seconds):
    end = time.monotonic() + seconds
    while not condition() and time.monotonic() < end:
        time.sleep(0.5)
    return condition()


def run_queues(lossless):
    kinds, stop = ["sidekiq", "celery", "bullmq", "blmove", "group"], threading.Event()
    redis.Redis.from_url(url()).xgroup_create(name("group"), "workers", mkstream=True)
    with ExitStack() as stack:
        commands = [worker_command(kind, worker) for kind in kinds for worker in ("a", "b")]
        workers = [stack.enter_context(process(*command)) for command in commands]
        pool = stack.enter_context(ThreadPoolExecutor(len(kinds)))
        stack.callback(stop.set)
        producers = {kind: pool.submit(produce, kind, stop) for kind in kinds}
        wait_for(lambda: all(len(finished(kind)) >= 50 for kind in kinds))
        shared_file("ready").touch()
        assert poll(shared_file("done").exists, FAULT_SECONDS_MAX)
        stop.set()
        acknowledged = {kind: producer.result() for kind, producer in producers.items()}

        def lost(kind):
            return sorted(acknowledged[kind].difference(finished(kind)))

        poll(lambda: not any(map(lost, lossless)), DRAIN_SECONDS)
        for kind in kinds:
            repeated = len(finished(kind)) - len(set(finished(kind)))
            print(f"{kind}: {len(acknowledged[kind])} acknowledged, {len(lost(kind))} not run, {repeated} run again")
        assert [worker.args for worker in workers if worker.poll() is not None] == []
        assert {kind: lost(kind) for kind in lossless if lost(kind)} == {}


def test_stalls():
    run_queues(lossless=["sidekiq", "celery", "bullmq", "blmove", "group"])


def test_kills():
    # Sidekiq and Celery take jobs with BRPOP, whose reply dies with the node.
    run_queues(lossless=["bullmq", "blmove", "group"])
