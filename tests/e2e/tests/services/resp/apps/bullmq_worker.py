"""The BullMQ worker of test_long.py. Its argument is the name of the queue."""

import asyncio
import sys

from bullmq import Worker
from support import record, url


async def perform(job, _token):
    if job.name == "note":
        return record("bullmq", job.data["number"])
    if job.attemptsMade < job.data.get("failures", 0):
        raise ValueError("failed on purpose")
    await job.updateProgress(100)
    if job.name == "parent":
        return {"sum": sum(child["sum"] for child in (await job.getChildrenValues()).values())}
    return {"sum": sum(job.data["numbers"])}


async def main():
    worker = Worker(sys.argv[1], perform, {"connection": url(), "concurrency": 2})
    try:
        await asyncio.Event().wait()
    finally:
        await worker.close()


if __name__ == "__main__":
    asyncio.run(main())
