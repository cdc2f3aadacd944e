"""The samples of a run, as read from its CSV file."""

import csv
from dataclasses import dataclass
from pathlib import Path

Curve = list[tuple[float, float]]
"""Minutes and values."""


@dataclass(frozen=True)
class Table:
    minutes: float
    curves: dict[str, dict[str, Curve]]
    """By measure and subject."""

    @classmethod
    def read(cls, path: Path) -> "Table":
        with path.open(newline="") as file:
            rows = list(csv.DictReader(file))
        if len(rows) < 2:
            raise ValueError(f"{path} has fewer than two samples")
        curves: dict[str, dict[str, Curve]] = {}
        for column in list(rows[0])[1:]:
            measure, subject = column.split(".")
            curve = [(float(row["minutes"]), float(row[column])) for row in rows if row[column]]
            curves.setdefault(measure, {})[subject] = curve
        return cls(float(rows[-1]["minutes"]), curves)


def between(curve: Curve, start: float, end: float) -> list[float]:
    return [value for minutes, value in curve if start <= minutes <= end]
