"""What the cluster's processes use. They are all processes of the PID namespace, except this script."""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from harness import run

SECONDS_PER_DAY = 86_400
SECTOR_BYTES = 512


@dataclass(frozen=True)
class Usage:
    core_percent: float
    wakeups_per_second: float
    written_mb_per_day: float


def observe(disk: Path, seconds: float) -> Usage:
    run("sync", "--file-system", disk)
    written = written_bytes(disk)
    wakeups = read_each(threads(), wakeups_of)
    cpu = sum(read_each(processes(), cpu_seconds).values())
    started = time.monotonic()

    time.sleep(seconds)

    cpu = sum(read_each(processes(), cpu_seconds).values()) - cpu
    woken = sum(count - wakeups.get(thread, 0) for thread, count in read_each(threads(), wakeups_of).items())
    seconds = time.monotonic() - started

    # The journal commits up to five seconds late, which would hide the writes at the end of each period.
    run("sync", "--file-system", disk)
    written = written_bytes(disk) - written
    return Usage(100 * cpu / seconds, woken / seconds, written / 1e6 * SECONDS_PER_DAY / seconds)


def own_memory_bytes() -> float:
    """Sums the proportional memory that is not a mapped file, without that of the containers' programs."""

    def read(process: Path) -> float:
        if (process / "exe").readlink().name == "busybox":
            return 0
        return 1024 * sum(field(process / "smaps_rollup", name) for name in ("Pss_Anon", "Pss_Shmem"))

    return sum(read_each(processes(), read).values())


def cpu_seconds(process: Path) -> float:
    """Includes the children that have ended."""
    stat = (process / "stat").read_text().rpartition(")")[2].split()
    children = (int(stat[13]) + int(stat[14])) / os.sysconf("SC_CLK_TCK")
    # This is the ID that clock_getcpuclockid(3) returns. The times in /proc have a resolution of only 10 ms.
    return time.clock_gettime(~int(process.name) << 3 | 2) + children


def wakeups_of(thread: Path) -> float:
    return field(thread / "status", "voluntary_ctxt_switches")


def written_bytes(disk: Path) -> int:
    """Counts at the device, which includes the file system's journal."""
    device = disk.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(stat[6]) * SECTOR_BYTES


def field(file: Path, name: str) -> int:
    return int(file.read_text().split(f"\n{name}:")[1].split()[0])


def processes() -> list[Path]:
    return [process for process in Path("/proc").glob("[0-9]*") if int(process.name) != os.getpid()]


def threads() -> list[Path]:
    found: list[Path] = []
    for process in processes():
        with suppress(OSError):  # It has just exited.
            found += (process / "task").iterdir()
    return found


def read_each(tasks: Iterable[Path], read: Callable[[Path], float]) -> dict[Path, float]:
    values = {}
    for task in tasks:
        with suppress(FileNotFoundError, ProcessLookupError):  # It has just exited.
            values[task] = read(task)
    return values
