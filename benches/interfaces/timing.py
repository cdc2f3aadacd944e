"""Runs one row, in turns with its peer."""

import resource
import statistics
import time
from dataclasses import dataclass

from world import World


@dataclass(frozen=True)
class Row:
    """The scripts run in a `World`'s shell. Only `script` and `peer` are timed."""

    name: str
    script: str
    peer: str = ""
    grows: bool = True
    """Whether its own work grows with the size. Otherwise only the cluster around it does."""
    before: str = ""
    after: str = ""
    """Checks the result, or undoes it."""


@dataclass(frozen=True)
class Time:
    seconds: float
    cpu_seconds: float
    """That of the client."""


@dataclass(frozen=True)
class Timing:
    own: Time
    peer: Time | None


def measure(world: World, row: Row, runs: int) -> Timing:
    times: dict[str, list[Time]] = {script: [] for script in (row.script, row.peer) if script}
    for _ in range(runs):
        for script, samples in times.items():
            if row.before:
                world.shell(row.before)
                world.settle()

            samples.append(timed(world, script))

            if row.after:
                world.shell(row.after)
                world.settle()

    return Timing(median(times[row.script]), median(times[row.peer]) if row.peer else None)


def timed(world: World, script: str) -> Time:
    cpu_before = children_cpu_seconds()
    started = time.monotonic()
    # A terminal would be slower than the command, and so would reading its output here.
    world.shell(f"exec >/dev/null; {script}")
    return Time(time.monotonic() - started, children_cpu_seconds() - cpu_before)


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def median(times: list[Time]) -> Time:
    seconds = statistics.median(each.seconds for each in times)
    return Time(seconds, statistics.median(each.cpu_seconds for each in times))
