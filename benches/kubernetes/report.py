"""Formats the results. The first contestant is Kubernetes, with which the others are compared."""

import json
import math
import os
import platform
import re
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

from contestants import Contestant
from harness import run
from rows import Row, Samples


@dataclass(frozen=True)
class Conditions:
    names: list[str]
    versions: list[str]
    turns: int
    machine: str
    load_average: float


def conditions(contestants: list[Contestant], turns: int) -> Conditions:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cores = f"{len(os.sched_getaffinity(0))} cores of {model[1] if model else platform.machine()}"
    machine = f"{cores}, Linux {platform.release()}, {file_system()}"
    names, versions = [each.name for each in contestants], [each.version for each in contestants]
    return Conditions(names, versions, turns, machine, round(os.getloadavg()[0], 1))


def file_system() -> str:
    return run("findmnt", "--noheadings", "--output=FSTYPE", "--target", tempfile.gettempdir()).split()[-1]


def markdown(conditions: Conditions, rows: list[Row], samples: list[Samples]) -> str:
    header = ["", conditions.names[0], *(cell for name in conditions.names[1:] for cell in (name, "Ratio"))]
    lines = [header]
    for row in rows:
        kubernetes, *others = (median(each[row.key]) for each in samples)
        line = [row.title, _number(kubernetes, 3, row.unit)]
        for other in others:
            line += [_number(other, 3, row.unit), _number(row.ratio(kubernetes, other), 2)]
        lines.append(line)
    text = [f"| {' | '.join(line)} |" for line in lines]
    text.insert(1, "|---|" + "--:|" * (len(header) - 1))
    versions = ", ".join(map(" ".join, zip(conditions.names, conditions.versions)))
    turns = f"Medians of {conditions.turns} turns" if conditions.turns > 1 else "One turn"
    text += ["", f"{turns}. A ratio above 1 means that Phalanx is better.", f"{versions}."]
    text.append(f"{conditions.machine}; load average at the start: {conditions.load_average}.")
    return "\n".join(text)


def as_json(conditions: Conditions, rows: list[Row], samples: list[Samples]) -> str:
    def results(row: Row) -> dict[str, object]:
        turns = [each[row.key] for each in samples]
        medians = [median(each) for each in turns]
        ratios = [row.ratio(medians[0], each) for each in medians]
        return {"title": row.title, "unit": row.unit or "1/s", "turns": turns, "medians": medians, "ratios": ratios}

    return json.dumps({**asdict(conditions), "rows": {row.key: results(row) for row in rows}}, indent=2) + "\n"


def _number(value: float, digits: int, unit: str = "") -> str:
    """Formats a positive number with at least `digits` significant digits."""
    decimals = max(0, digits - 1 - math.floor(math.log10(value)))
    return f"{value:,.{decimals}f} {unit}".rstrip()
