"""The output of `phalanx drill` for one node."""

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum

from comparison.values import Object

CONTROL_PLANE = "ControlPlane"


class Outcome(Enum):
    """From the best to the worst."""

    KEEPS_SERVING = "keepsServing"
    DOWN_FOR = "downFor"
    UNKNOWN = "unknown"
    DOWN_UNTIL_RETURN = "downUntilReturn"


@dataclass(frozen=True)
class Line:
    outcome: Outcome = Outcome.KEEPS_SERVING
    seconds: float = 0
    cause: str = ""
    reason: str = "no line"
    remedy: str = ""
    command: tuple[str, ...] = ()

    @classmethod
    def parse(cls, line: Object) -> "Line":
        outcome = Outcome(line["outcome"])
        seconds = line["seconds"] if outcome is Outcome.DOWN_FOR else 0
        remedy = line["remedy"] or {"text": "", "command": []}
        return cls(outcome, seconds, line["cause"], line["reason"], remedy["text"], tuple(remedy["command"]))

    def severity(self) -> tuple[int, float]:
        return list(Outcome).index(self.outcome), self.seconds

    def __str__(self) -> str:
        duration = f" {self.seconds:.0f} s" if self.outcome is Outcome.DOWN_FOR else ""
        return f"{self.outcome.value}{duration} ({self.reason})"


Forecast = defaultdict[str, Line]


def parse(report: Object, node: str, namespace: str) -> Forecast:
    """Returns the worst line about each workload or its Service, and the one about the control plane."""
    assert not report.get("notSeen"), f"an administrator could not read {report['notSeen']}"
    (loss,) = (loss for loss in report["nodes"] if loss["name"] == node)

    forecast = Forecast(Line)
    for line in loss["lines"]:
        if line["kind"] == CONTROL_PLANE:
            forecast[CONTROL_PLANE] = Line.parse(line)
        elif line["namespace"] == namespace:
            forecast[line["name"]] = max(Line.parse(line), forecast[line["name"]], key=Line.severity)
    return forecast
