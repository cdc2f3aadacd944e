"""Unplugs a node under requests, brings it back, and reports what the visitor has seen."""

import re
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from comparison.values import Object
from harness import wait
from harness.machine import is_ready

from .cluster import EVICTION_SECONDS, SETTINGS
from .plan import FIRST, LAST
from .scene import Scene, app
from .visitor import Request, Visitor

# This many successes in a row count as a recovery.
STREAK = 10
# How much an outage may differ from its forecast on an idle machine.
SLACK_SECONDS = 3


@dataclass(frozen=True)
class Seen:
    """What happened to one workload."""

    # A pod from before served to the end, and requests failed only until the loss was detected.
    kept_serving: bool
    # From the first failure until the recovery. None if it did not recover without the node.
    outage_seconds: float | None
    is_back: bool

    def __str__(self) -> str:
        if self.kept_serving:
            text = "kept serving"
        elif self.outage_seconds is None:
            text = "stayed down"
        else:
            text = f"was down for {self.outage_seconds:.1f} s"
        return text if self.is_back else f"{text}, and did not serve after the return"


@dataclass(frozen=True)
class Loss:
    workloads: dict[str, Seen]
    accepted_writes: bool
    # The longest time that the detection and the start of a replacement took.
    lag_seconds: float


def observe(scene: Scene, recovering: list[str]) -> Loss:
    """Watches beyond the eviction, and until the workloads serve that are forecast to recover."""
    cluster = scene.cluster
    victim = scene.plan.victim
    visitor = Visitor({name: scene.addresses[name] for name in scene.workloads})
    pods = scene.pods()
    old = {pod["metadata"]["uid"] for pod in pods}
    old_responses = set(map(scene.response_of, pods))
    exposed = {app(pod) for pod in pods if pod["spec"]["nodeName"] == victim}
    for name, workload in scene.workloads.items():
        if exposed.intersection(workload.needs):
            exposed.add(name)

    with visitor.visiting(cluster.network_on(scene.plan.spare)):
        wait_for_service(visitor, set(scene.workloads), count=2)
        began = time.monotonic()
        cluster.phalanx("chaos", "unplug", victim)
        unplugged = time.monotonic()

        accepted_writes = accepts_writes(scene)
        detected = unplugged
        lag = 0.0
        if accepted_writes:
            detected = replacement(visitor, FIRST, unplugged)
            lag = max(detected, replacement(visitor, LAST, unplugged) - EVICTION_SECONDS) - unplugged
            assert lag < EVICTION_SECONDS, f"a sentinel was {lag:.0f} s late, so no outcomes can be told apart"

        with suppress(AssertionError):  # The verdict reports those that stay down.
            wait_for_service(visitor, set(recovering), count=2)
        ended = finish(visitor, max(time.monotonic(), unplugged + EVICTION_SECONDS + 2 * lag + SLACK_SECONDS))

        if accepted_writes:
            # A sentinel may have been at the front of a long queue.
            started = [pod for pod in scene.pods() if is_ready(pod) and pod["metadata"]["uid"] not in old]
            lag = max([lag, *(SETTINGS["suspectAfter"] + start_seconds(pod) for pod in started)])

        cluster.start(victim)
        hopeless = beyond_recovery(scene)
        down = set(scene.workloads) - hopeless
        with suppress(AssertionError):
            wait_for_service(visitor, down, STREAK)

    def seen(name: str) -> Seen:
        requests = visitor.between(name, began, ended)
        judged = visitor.between(name, detected + 1, ended) if name in exposed else requests
        late = requests[len(requests) // 2 :]
        kept_serving = all(each.pod for each in judged) and any(each.pod in old_responses for each in late)
        return Seen(kept_serving, outage(requests), name not in down | hopeless)

    return Loss({name: seen(name) for name in scene.workloads}, accepted_writes, lag)


def start_seconds(pod: Object) -> float:
    times = {condition["type"]: condition["lastTransitionTime"] for condition in pod["status"]["conditions"]}
    return (datetime.fromisoformat(times["Ready"]) - datetime.fromisoformat(times["PodScheduled"])).total_seconds()


def beyond_recovery(scene: Scene) -> set[str]:
    """Returns what is not worth waiting for: a bare pod that was deleted, and a workload whose pods get no image."""
    pods = [pod for pod in scene.pods() if "deletionTimestamp" not in pod["metadata"]]
    without_image = [pod for pod in pods if re.search("ErrImage|ImagePullBackOff", str(pod["status"]))]
    bare = {name for name, workload in scene.workloads.items() if workload.kind == "Pod"}
    return bare.union(map(app, without_image)) - {app(pod) for pod in pods if pod not in without_image}


def wait_for_service(visitor: Visitor, down: set[str], count: int) -> None:
    """Removes each workload from `down` once it serves."""
    start = time.monotonic()

    def all_serve() -> bool:
        down.difference_update([name for name in down if visitor.is_served(name, start, count)])
        assert not down, sorted(down)
        return True

    wait("all workloads to serve", all_serve)


def accepts_writes(scene: Scene) -> bool:
    path = f"/api/v1/namespaces/{scene.namespace}"
    change = {"metadata": {"labels": {"written": "true"}}}
    with suppress(AssertionError):
        return wait("a write", lambda: scene.cluster.ask("PATCH", path, change).accepted, EVICTION_SECONDS)
    return False


def replacement(visitor: Visitor, sentinel: str, unplugged: float) -> float:
    """Waits for a sentinel's first response, and returns its time."""
    return wait(f"the sentinel `{sentinel}` to recover", lambda: first_response(visitor.between(sentinel, unplugged)))


def finish(visitor: Visitor, deadline: float) -> float:
    """Waits for the results of a streak of requests after the deadline. Returns when the last of them was sent."""
    time.sleep(max(0, deadline - time.monotonic()))
    wait("the last requests", lambda: len(visitor.between(FIRST, deadline)) > STREAK)

    ended = time.monotonic()
    requests = [request for name in visitor.requests for request in visitor.between(name, deadline, ended)]
    wait("the last responses", lambda: all(request.ended for request in requests))
    return ended


def outage(requests: list[Request]) -> float | None:
    failed = [index for index, request in enumerate(requests) if not request.pod]
    if not failed:
        return 0

    # While only a share of the requests fails, a short streak of successes can be chance.
    failing_share = len(failed) / (failed[-1] - failed[0] + 1)
    after = requests[failed[-1] + 1 :]
    recovered = first_response(after)
    if recovered is None or len(after) < STREAK or (1 - failing_share) ** len(after) > 1e-6:
        return None
    return recovered - requests[failed[0]].sent


def first_response(requests: list[Request]) -> float | None:
    return min((request.ended for request in requests if request.pod and request.ended), default=None)
