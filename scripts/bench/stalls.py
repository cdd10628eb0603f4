#!/usr/bin/env python3
"""How long this machine takes its processors away while its disk is written to, and whether a quota does it.

    stalls.py FOLDER MIB_PER_SECOND

On each processor a process does nothing but read the clock, and notes where it jumps: first beside an idle disk, then
while a file in FOLDER is written past the page cache at that rate. Last, the same with one processor left idle.

The host of a virtual machine may count the disk's work against the guest's quota of processor time. Then stalls end in
step with the quota's period, and there are none while a processor is idle.
"""

import argparse
import mmap
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor

SECONDS = 8
# A jump of the clock by more seconds than this is a stall.
STALL = 0.002
# Seconds after which a cgroup's quota is renewed, unless `cpu.max` names another period.
PERIOD = 0.1
PIECE_BYTES = 128 << 10


def watch(processor):
    """That processor's stalls: when each ended and how long it was, in seconds."""
    os.sched_setaffinity(0, {processor})
    stalls, last = [], time.monotonic()
    end = last + SECONDS
    while last < end:
        now = time.monotonic()
        if now - last > STALL:
            stalls.append((now, now - last))
        last = now
    return stalls


def write(folder, bytes_per_second):
    """Answers the bytes that the disk took."""
    # Mapped memory is aligned as O_DIRECT wants it.
    piece = mmap.mmap(-1, PIECE_BYTES)
    piece.write(os.urandom(PIECE_BYTES))
    with tempfile.TemporaryDirectory(prefix="torc-stalls-", dir=folder) as own:
        with open(os.open(os.path.join(own, "data"), os.O_WRONLY | os.O_CREAT | os.O_DIRECT), "wb", buffering=0) as file:
            begin, written = time.monotonic(), 0
            while (elapsed := time.monotonic() - begin) < SECONDS:
                if written < elapsed * bytes_per_second:
                    written += file.write(piece)
                else:
                    time.sleep(0.001)
    return written


def in_step(ends):
    """The greatest number of those times that fall into the same millisecond of their periods."""
    return max((sum((end - first) % PERIOD < 0.001 for end in ends) for first in ends), default=0)


def measure(folder, bytes_per_second, processors):
    with ProcessPoolExecutor(len(processors)) as pool:
        watched = pool.map(watch, processors)
        written = write(folder, bytes_per_second)
        stalls = [stall for of_one in watched for stall in of_one]
    ends, lengths = [end for end, _ in stalls], [length for _, length in stalls]
    print(
        f"{written / SECONDS / (1 << 20):5.0f} MiB/s, {len(processors)} busy: "
        f"stalled {sum(lengths) / SECONDS / len(processors):5.1%} of the time, "
        f"{len(stalls)} stalls, {in_step(ends)} in step, the longest {max(lengths, default=0) * 1000:.1f} ms"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("mib_per_second", type=int)
    arguments = parser.parse_args()
    rate, processors = arguments.mib_per_second << 20, sorted(os.sched_getaffinity(0))
    try:
        measure(arguments.folder, 0, processors)
        measure(arguments.folder, rate, processors)
        if len(processors) > 1:
            measure(arguments.folder, rate, processors[1:])
    except OSError as error:
        raise SystemExit(f"cannot write past the page cache in {arguments.folder}: {error.strerror}; name a folder on a disk")


if __name__ == "__main__":
    main()
