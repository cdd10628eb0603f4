"""A worker of test_faults.py that takes each job with BLMOVE or XREADGROUP, and acknowledges it once it has run.

It handles a lost connection, and exits on any error reply.
"""

import sys
import time

import redis
from support import name, record, url


def work_on_list(client, queue, worker):
    taken = f"{queue}:{worker}"
    if job := client.lindex(taken, 0) or client.blmove(queue, taken, 1):
        record("blmove", job)
        client.lrem(taken, 1, job)


def work_on_stream(client, stream, worker):
    for position in ("0", ">"):
        for _, entries in client.xreadgroup("workers", worker, {stream: position}, count=5, block=1000):
            for entry, fields in entries:
                record("group", fields["number"])
                client.xack(stream, "workers", entry)


def main(kind, worker):
    client = redis.Redis.from_url(url(), decode_responses=True, protocol=2)
    work = {"blmove": work_on_list, "group": work_on_stream}[kind]
    while True:
        try:
            work(client, name(kind), worker)
        except (redis.ConnectionError, redis.TimeoutError):
            time.sleep(0.1)


if __name__ == "__main__":
    main(*sys.argv[1:])
