#!/usr/bin/env python3
"""How long this machine takes its processors away while its disk is written to: a limit for every program's p99.

    stalls.py FOLDER MIB_PER_SECOND

On each processor a process does nothing but read the clock, and notes where it jumps: first beside an idle disk, then
while a file in FOLDER is written past the page cache at that rate. The host of a virtual machine may do the disk's
work on the guest's processors.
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
PIECE_BYTES = 128 << 10


def watch(processor):
    """The lengths of that processor's stalls, in seconds."""
    os.sched_setaffinity(0, {processor})
    stalls, last = [], time.monotonic()
    end = last + SECONDS
    while last < end:
        now = time.monotonic()
        if now - last > STALL:
            stalls.append(now - last)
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


def measure(folder, bytes_per_second):
    processors = os.sched_getaffinity(0)
    with ProcessPoolExecutor(len(processors)) as pool:
        watched = pool.map(watch, processors)
        written = write(folder, bytes_per_second)
        stalls = [stall for of_one in watched for stall in of_one]
    print(
        f"{written / SECONDS / (1 << 20):5.0f} MiB/s: stalled {sum(stalls) / SECONDS / len(processors):5.1%} of the time, "
        f"{len(stalls)} stalls, the longest {max(stalls, default=0) * 1000:.1f} ms"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("mib_per_second", type=int)
    arguments = parser.parse_args()
    try:
        for rate in [0, arguments.mib_per_second << 20]:
            measure(arguments.folder, rate)
    except OSError as error:
        raise SystemExit(f"cannot write past the page cache in {arguments.folder}: {error.strerror}; name a folder on a disk")


if __name__ == "__main__":
    main()
