"""The CPU time and memory of a contestant: all processes of the PID namespace, except init and this script."""

import os
import resource
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

# A control plane is quiet if it uses less than this share of a core for this long.
QUIET_LOAD, QUIET_SECONDS = 0.1, 0.3
SETTLE_SECONDS_MAX = 120


def cpu_seconds() -> float:
    # This is the ID that clock_getcpuclockid(3) returns. The times in /proc have a resolution of only 10 ms.
    return _total(lambda pid: time.clock_gettime(~pid << 3 | 2))


def exited_cpu_seconds() -> float:
    """Returns the CPU time of this script's children that have exited, such as the load generator."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return children.ru_utime + children.ru_stime


def memory_bytes(field: str) -> float:
    """Sums a field of /proc/PID/status, such as `VmRSS`."""
    return _total(lambda pid: int(Path(f"/proc/{pid}/status").read_text().split(f"\n{field}:")[1].split()[0]) * 1024)


def settle() -> float:
    """Waits until the work that earlier requests caused is done. Returns the CPU time up to that point."""
    deadline = time.monotonic() + SETTLE_SECONDS_MAX
    while time.monotonic() < deadline:
        before = cpu_seconds()
        time.sleep(QUIET_SECONDS)
        if cpu_seconds() - before < QUIET_LOAD * QUIET_SECONDS:
            return before
    raise AssertionError(f"the control plane is still busy {SETTLE_SECONDS_MAX} s after the last request")


def _total(read: Callable[[int], float]) -> float:
    total = 0.0
    for pid in {int(name) for name in os.listdir("/proc") if name.isdigit()} - {1, os.getpid()}:
        with suppress(OSError, IndexError):  # The process has just exited.
            total += read(pid)
    return total
