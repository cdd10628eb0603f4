"""Adds jobs to a BullMQ queue, and works until the queue has completed a total number of them.

bullmq_jobs.py PORT QUEUE JOBS TOTAL
"""

import asyncio
import sys

from bullmq import Queue, Worker  # type: ignore[import-not-found]

# Of the producers, and of the workers.
CONCURRENCY = 8


async def perform(_job: object, _token: str) -> str:
    return "done"


async def main(port: str, name: str, jobs: str, total: str) -> None:
    options = {"connection": f"redis://127.0.0.1:{port}"}
    queue, worker = Queue(name, options), Worker(name, perform, {**options, "concurrency": CONCURRENCY})
    numbers = iter(range(int(jobs)))

    async def produce() -> None:
        for number in numbers:
            await queue.add("job", {"number": number, "text": "x" * 200})

    await asyncio.gather(*(produce() for _ in range(CONCURRENCY)))
    while (await queue.getJobCounts("completed"))["completed"] < int(total):
        await asyncio.sleep(0.25)
    await worker.close(force=True)
    await queue.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
