"""Decides whether each curve is flat, and whether the workload got done.

The time after the warm-up is cut into thirds. The *floor* of a third is the 10th percentile of its samples, which
ignores work in progress and the tips of saw teeth. A curve *grows* if each floor is above the one before, and the
last exceeds the first by more than the tolerance. So a single step, as when a buffer reaches its size, is not growth.
"""

from dataclasses import dataclass

from nodes import VICTIM
from table import Curve, Table, between

SAMPLES_PER_THIRD_MIN = 10
TOLERANCE_SHARE = 0.03
DONE_SHARE_MIN = 2 / 3


@dataclass(frozen=True)
class Measure:
    title: str
    tolerance: float
    """Applies if it is more than `TOLERANCE_SHARE` of the first floor."""


MEASURES = {
    "memory": Measure("Anonymous memory, MiB", 1),
    "files": Measure("Open files", 4),
    "threads": Measure("Threads", 3),
    "actors": Measure("Actors", 8),
    "series": Measure("Metric series", 20),
    "objects": Measure("Stored objects", 30),
    "state": Measure("Stored objects and history, MiB", 1),
    "store": Measure("Store on disk, MiB", 8),
    "disk": Measure("Other disk use, MiB", 0.5),
    "paths": Measure("Files and directories", 20),
    "log": Measure("Node log, MiB", 1),
    "mounts": Measure("Mounts", 4),
    "cgroups": Measure("Cgroups", 4),
    "processes": Measure("Processes", 5),
    "interfaces": Measure("Network interfaces", 2),
    "nftables": Measure("nftables", 8),
}


@dataclass(frozen=True)
class Finding:
    name: str
    verdict: str
    detail: str
    failed: bool = False

    def __str__(self) -> str:
        return f"{self.verdict.upper() if self.failed else self.verdict:10} {self.name:20} {self.detail}"


def judge(table: Table, warm_up: float) -> list[Finding]:
    findings = [
        trend(f"{name}.{subject}", curve, measure.tolerance, warm_up, table.minutes)
        for name, measure in MEASURES.items()
        for subject, curve in table.curves[name].items()
        if table.minutes > warm_up
    ] or [Finding("curves", "not judged", f"the run ended within the warm-up of {warm_up:g} minutes")]
    findings += [progress(table, activity) for activity in table.curves["due"]]
    for subject, curve in table.curves["pid"].items():
        if subject != VICTIM and (len({pid for _, pid in curve}) != 1 or curve[-1][0] < table.minutes):
            findings.append(Finding(subject, "ended", "its process did not last for the whole run", failed=True))
    for node, curve in table.curves["leads"].items():
        share = sum(value for _, value in curve) / max(len(curve), 1)
        findings.append(Finding(node, "led", f"in {share:.0%} of the samples"))
    return findings


def trend(name: str, curve: Curve, tolerance: float, start: float, end: float) -> Finding:
    length = (end - start) / 3
    thirds = [sorted(between(curve, start + part * length, start + (part + 1) * length)) for part in range(3)]
    if min(map(len, thirds)) < SAMPLES_PER_THIRD_MIN:
        return Finding(name, "unknown", "too few samples after the warm-up", failed=True)
    first, second, last = (third[len(third) // 10] for third in thirds)
    tolerance = max(tolerance, first * TOLERANCE_SHARE)
    grows = first < second < last and last - first > tolerance
    detail = f"floors {first:g}, {second:g}, {last:g}; tolerance {tolerance:.3g}"
    return Finding(name, "growing" if grows else "flat", detail, failed=grows)


def progress(table: Table, activity: str) -> Finding:
    """Checks the last quarter too, because a cluster that has stopped working has flat curves."""
    due, done, failed = (table.curves[count][activity] for count in ("due", "done", "failed"))

    def kept_up(start: float) -> bool:
        expected, actual = (between(curve, start, table.minutes) for curve in (due, done))
        return actual[-1] - actual[0] >= int((expected[-1] - expected[0]) * DONE_SHARE_MIN)

    skipped = max(due[-1][1] - done[-1][1] - failed[-1][1], 0)
    detail = f"{done[-1][1]:g} rounds done, {failed[-1][1]:g} failed, {skipped:g} skipped after a slow round"
    enough = kept_up(0) and kept_up(table.minutes * 3 / 4)
    return Finding(activity, "done" if enough else "not done", detail, failed=not enough)
