"""Falsifies one line of a correct forecast at a time. The verdict must object to each."""

from collections.abc import Iterator
from dataclasses import replace

from .cluster import EVICTION_SECONDS
from .forecast import CONTROL_PLANE, Forecast, Line, Outcome
from .loss import SLACK_SECONDS, Loss
from .plan import Workload
from .verdict import lateness_max, mismatches


def caught(forecast: Forecast, loss: Loss, workloads: dict[str, Workload]) -> Iterator[str]:
    """Yields the name of each planted fault, and fails if one is missed."""
    for name in [CONTROL_PLANE, *workloads]:
        lateness = lateness_max(workloads[name], loss.lag_seconds) if name in workloads else 0
        for fault, line in falsified(forecast[name], lateness):
            is_caught = name in mismatches(forecast | {name: line}, loss, workloads)
            assert is_caught, f"the planted fault `{fault}` was missed for {name}: {line}"
            yield fault


def falsified(line: Line, lateness_seconds: float) -> Iterator[tuple[str, Line]]:
    yield "needless unknown", Line(Outcome.UNKNOWN, cause="notSeen")

    match line.outcome:
        case Outcome.KEEPS_SERVING:
            yield "invented outage", Line(Outcome.DOWN_FOR, 1)
            yield "invented dependence", Line(Outcome.DOWN_UNTIL_RETURN)
        case Outcome.DOWN_FOR:
            yield "hidden outage", Line()
            yield "denied recovery", Line(Outcome.DOWN_UNTIL_RETURN)

            # The smallest error that must show, wherever the outage was within its bounds.
            error = SLACK_SECONDS + lateness_seconds + 1
            yield "too long", replace(line, seconds=line.seconds + error)
            if line.seconds > error:
                yield "too short", replace(line, seconds=line.seconds - error)
        case Outcome.DOWN_UNTIL_RETURN:
            yield "hidden dependence", Line()
            yield "invented recovery", Line(Outcome.DOWN_FOR, EVICTION_SECONDS)
