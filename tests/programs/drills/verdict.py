"""Compares a forecast with what the visitor has seen. Does no I/O."""

import re

from .forecast import CONTROL_PLANE, Forecast, Line, Outcome
from .loss import SLACK_SECONDS, Loss, Seen
from .plan import Workload

# No outcome expresses that the node's return does not help, so the reason must.
LASTING = re.compile("for good|even after")


def mismatches(forecast: Forecast, loss: Loss, workloads: dict[str, Workload]) -> dict[str, str]:
    found = {
        name: f"the forecast was {forecast[name]}, but it {seen}"
        for name, seen in loss.workloads.items()
        if not matches(forecast[name], seen, workloads[name], loss.lag_seconds)
    }

    line = forecast[CONTROL_PLANE]
    if line.outcome is not (Outcome.KEEPS_SERVING if loss.accepted_writes else Outcome.DOWN_UNTIL_RETURN):
        found[CONTROL_PLANE] = f"the forecast was {line}, but writes {'worked' if loss.accepted_writes else 'failed'}"
    return found


def matches(line: Line, seen: Seen, workload: Workload, lag_seconds: float) -> bool:
    match line.outcome:
        case Outcome.KEEPS_SERVING:
            return seen.kept_serving and seen.is_back and workload.unknowable != "majority"
        case Outcome.DOWN_FOR:
            if seen.kept_serving or seen.outage_seconds is None or not seen.is_back:
                return False
            return -SLACK_SECONDS <= seen.outage_seconds - line.seconds <= lateness_max(workload, lag_seconds)
        case Outcome.UNKNOWN:
            return line.cause == workload.unknowable
        case Outcome.DOWN_UNTIL_RETURN:
            return seen.outage_seconds is None and (seen.is_back or bool(LASTING.search(line.reason)))


def is_too_good(line: Line, seen: Seen, workload: Workload, lag_seconds: float) -> bool:
    match line.outcome:
        case Outcome.KEEPS_SERVING:
            return not (seen.kept_serving and seen.is_back)
        case Outcome.DOWN_FOR:
            if seen.outage_seconds is None or not seen.is_back:
                return True
            return seen.outage_seconds - line.seconds > lateness_max(workload, lag_seconds)
        case Outcome.UNKNOWN | Outcome.DOWN_UNTIL_RETURN:
            return not seen.is_back


def is_false_alarm(line: Line, seen: Seen) -> bool:
    """Without this, a forecast that knows nothing would never be too good."""
    return seen.kept_serving and line.outcome in (Outcome.UNKNOWN, Outcome.DOWN_UNTIL_RETURN)


def lateness_max(workload: Workload, lag_seconds: float) -> float:
    """A busy machine only lengthens an outage, so the lower bound does not depend on the lag."""
    return workload.steps * (SLACK_SECONDS + lag_seconds)
