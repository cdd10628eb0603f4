"""Reads the CPU, I/O and memory counters that Linux keeps for processes and disks.

Sources: proc_pid_io(5), proc_pid_status(5), proc_pid_clear_refs(5), and the kernel's block/stat.rst and
scheduler/sched-stats.rst.
"""

import contextlib
import ctypes
import os
import re
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

LIBC = ctypes.CDLL(None)
SECTOR_BYTES = 512


@dataclass
class Counters:
    """Totals of several processes and of the disk that holds their data, at one time or over an interval."""

    seconds: float
    cpu_seconds: float = 0
    # Bytes returned by read(2) and its relatives, from the page cache or the disk. Excludes mmap and recv(2).
    logical_read_bytes: int = 0
    disk_read_bytes: int = 0
    disk_write_bytes: int = 0
    # These two count the whole device. They are None if the data is not on a block device.
    device_reads: int | None = None
    device_write_bytes: int | None = None
    # Thread ID to name and CPU seconds.
    threads: dict[int, tuple[str, float]] = field(default_factory=dict)
    # Thread ID to the number of times it was switched in. A thread that exits takes its count with it.
    switches: dict[int, int] = field(default_factory=dict)

    def since(self, earlier: "Counters") -> "Counters":
        def difference(now: int | None, before: int | None) -> int | None:
            return None if now is None or before is None else now - before

        return Counters(
            self.seconds - earlier.seconds,
            self.cpu_seconds - earlier.cpu_seconds,
            self.logical_read_bytes - earlier.logical_read_bytes,
            self.disk_read_bytes - earlier.disk_read_bytes,
            self.disk_write_bytes - earlier.disk_write_bytes,
            difference(self.device_reads, earlier.device_reads),
            difference(self.device_write_bytes, earlier.device_write_bytes),
            {tid: (name, cpu - earlier.threads.get(tid, ("", 0))[1]) for tid, (name, cpu) in self.threads.items()},
            {tid: count - earlier.switches.get(tid, 0) for tid, count in self.switches.items()},
        )

    def cpu_by_thread_name(self) -> dict[str, tuple[float, float]]:
        """Returns, for each name, the CPU seconds of all its threads and of its busiest thread."""
        names: dict[str, tuple[float, float]] = {}
        for name, cpu in self.threads.values():
            total, busiest = names.get(name, (0, 0))
            names[name] = (total + cpu, max(busiest, cpu))
        return dict(sorted(names.items(), key=lambda item: -item[1][0]))


def read_counters(pids: Iterable[int], directory: Path) -> Counters:
    counters = Counters(time.monotonic())
    io: Counter[str] = Counter()
    for pid in pids:
        counters.cpu_seconds += cpu_seconds(pid)
        for line in Path(f"/proc/{pid}/io").read_text().splitlines():
            name, value = line.split(": ")
            io[name] += int(value)
        for task in Path(f"/proc/{pid}/task").iterdir():
            # A thread may exit while it is being read.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                nanoseconds, _, switches = map(int, (task / "schedstat").read_text().split())
                counters.switches[int(task.name)] = switches
                counters.threads[int(task.name)] = ((task / "comm").read_text().strip(), nanoseconds / 1e9)
    counters.logical_read_bytes = io["rchar"]
    counters.disk_read_bytes = io["read_bytes"]
    counters.disk_write_bytes = io["write_bytes"]
    device = directory.stat().st_dev
    with contextlib.suppress(FileNotFoundError):
        fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
        counters.device_reads, counters.device_write_bytes = int(fields[0]), int(fields[6]) * SECTOR_BYTES
    return counters


def cpu_seconds(pid: int) -> float:
    """Returns a process's CPU time. The 10 ms ticks of /proc/PID/stat are too coarse for an idle node."""
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the CPU time of process {pid}")
    return time.clock_gettime(clock.value)


def reset_peak_memory(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def peak_memory_mib(pid: int) -> float:
    return int(proc_field(f"/proc/{pid}/status", "VmHWM").split()[0]) / 1024


def proc_field(path: str, name: str) -> str:
    found = re.search(rf"^{name}\s*:\s*(.*)", Path(path).read_text(), re.MULTILINE)
    return found.group(1) if found else ""


def data_files(directory: Path) -> list[Path]:
    """Returns the SST and blob files below a directory."""
    return [path for path in directory.rglob("*") if path.suffix in (".sst", ".blob")]


def disk_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * SECTOR_BYTES if path.is_file() else 0
    return total


def evict(files: Iterable[Path]) -> None:
    """Drops files from the page cache. Compaction may delete one meanwhile."""
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            # The kernel drops only clean pages.
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def preload(files: Iterable[Path]) -> None:
    """Reads files into the page cache."""
    buffer = bytearray(1 << 20)
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            for _ in range(0, path.stat().st_size, len(buffer)):
                file.readinto(buffer)
