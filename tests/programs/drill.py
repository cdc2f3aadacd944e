"""Compares the forecast of `phalanx drill` with what happens, before and after its remedies.

DRILL_CASES lists seeds, separated by spaces. `7` unplugs each node of that seed's cluster, and `7:n2` only that one.
With DRILL_VERBOSE=1, the lines that match are printed too.
"""

import os
import signal
from collections import Counter

from drills import planted, remedies
from drills.cluster import Cluster
from drills.forecast import Forecast, Outcome
from drills.loss import observe
from drills.plan import Plan, Shape
from drills.scene import Scene
from drills.verdict import mismatches
from drills.webhook import Webhook
from harness import Machine, Package
from harness.images import BUSYBOX

BASE = [BUSYBOX]
NEEDS: list[Package] = []
# Replaces the limit of the whole check, whose length depends on the cases.
NODE_SECONDS_MAX = 1800


def check(machine: Machine) -> str:
    cases = os.environ.get("DRILL_CASES", "1 2 3 4")
    judge = Judge(Webhook(machine.work))

    for case in cases.split():
        seed, *victims = case.split(":")
        cluster = Cluster(machine, Shape.of(int(seed)))
        cluster.prepare()
        for victim in victims or cluster.shape.nodes:
            signal.alarm(NODE_SECONDS_MAX)
            judge.drill(cluster, Plan(int(seed), victim), f"{seed}:{victim}")
        cluster.close()

    assert not judge.failures, f"{len(judge.failures)} mismatches, the first in {judge.failures[0]}"
    print(f"outcomes: {dict(judge.outcomes)}\nplanted faults that were caught: {dict(judge.planted)}", flush=True)
    return f"{cases}: {judge.outcomes.total()} outcomes, {judge.remedies} remedies"


class Judge:
    def __init__(self, webhook: Webhook) -> None:
        self.webhook = webhook
        self.outcomes: Counter[str] = Counter()
        self.planted: Counter[str] = Counter()
        self.remedies = 0
        self.failures: list[str] = []

    def drill(self, cluster: Cluster, plan: Plan, case: str) -> None:
        scene = Scene(cluster, plan, f"{plan.victim}-before")
        scene.create(self.webhook)
        forecast = self.compare(scene, case)
        if not remedies.offered(scene, forecast):
            return

        # The loss has moved the pods, so they start again where they were.
        scene = Scene(cluster, plan, f"{plan.victim}-after")
        scene.create(self.webhook)
        improved, failures = remedies.apply(scene)
        self.remedies += improved
        self.report(case, failures)
        self.compare(scene, f"{case} after the remedies")

    def compare(self, scene: Scene, case: str) -> Forecast:
        forecast = scene.forecast()
        loss = observe(scene, [name for name in scene.workloads if forecast[name].outcome is Outcome.DOWN_FOR])

        print(f"{case}: {len(scene.workloads)} workloads, a lag of {loss.lag_seconds:.1f} s", flush=True)
        for name, seen in loss.workloads.items():
            self.outcomes[forecast[name].outcome.value] += 1
            if os.environ.get("DRILL_VERBOSE"):
                print(f"  {name:17} {seen!s:20} {forecast[name]}", flush=True)

        if failures := mismatches(forecast, loss, scene.workloads):
            self.report(case, failures)
        else:
            self.planted.update(planted.caught(forecast, loss, scene.workloads))
        return forecast

    def report(self, case: str, failures: dict[str, str]) -> None:
        for name, text in failures.items():
            self.failures.append(f"{case}, {name}: {text}")
            print(f"mismatch in {self.failures[-1]}", flush=True)
