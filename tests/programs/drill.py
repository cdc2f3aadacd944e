"""Compares the forecast of `phalanx drill` with what happens, before and after its remedies.

DRILL_CASES lists seeds, separated by spaces. `7` unplugs each node of that seed's cluster, and `7:n2` only that one.
`app7` and `app7:n2` run an application with dependencies and quorums instead. `app7:n2:before` only compares its
forecast, and `app7:n2:after` only follows the remedies and compares again.
With DRILL_VERBOSE=1, the lines that match are printed too. With DRILL_MUST_FIND, the check passes only if the
applications show each of these faults: `dependency`, `majority`, `budget` or `upgrade`.
"""

import os
import signal
from collections import Counter

from drills import advice, planted, remedies
from drills.application import HELM, Application, UpgradeError
from drills.cluster import Cluster
from drills.forecast import Forecast, Outcome
from drills.loss import Loss, observe
from drills.needs import ApplicationPlan
from drills.plan import Plan, Shape
from drills.scene import Scene
from drills.verdict import is_false_alarm, is_too_good, mismatches
from drills.webhook import Webhook
from harness import Machine, Package
from harness.images import BUSYBOX

APPLICATION = "app"
STAGES = ["before", "after"]
CASES = os.environ.get("DRILL_CASES", "1 2 3 4 app1 app2 app3")
BASE = [BUSYBOX]
NEEDS: list[Package] = [HELM] if APPLICATION in CASES else []
# Replaces the limit of the whole check, whose length depends on the cases.
NODE_SECONDS_MAX = 1800


def check(machine: Machine) -> str:
    judge = Judge(Webhook(machine.work))

    for case in CASES.split():
        name, *words = case.split(":")
        seed = int(name.removeprefix(APPLICATION))
        stages = [word for word in words if word in STAGES]
        victims = [word for word in words if word not in STAGES]

        cluster = Cluster(machine, Shape.of(seed))
        cluster.prepare()
        for victim in victims or cluster.shape.nodes:
            signal.alarm(NODE_SECONDS_MAX)
            if name.startswith(APPLICATION):
                for stage in stages or STAGES:
                    judge.drill_application(cluster, ApplicationPlan(seed, victim), stage, f"{name}:{victim}:{stage}")
            else:
                judge.drill(cluster, Plan(seed, victim), f"{seed}:{victim}")
        cluster.close()

    if wanted := set(os.environ.get("DRILL_MUST_FIND", "").split()):
        assert wanted <= judge.faults, f"did not find these faults: {', '.join(sorted(wanted - judge.faults))}"
        return f"{CASES}: found {', '.join(sorted(judge.faults))}"

    assert not judge.failures, f"{len(judge.failures)} mismatches, the first in {judge.failures[0]}"
    print(f"outcomes: {dict(judge.outcomes)}\nplanted faults that were caught: {dict(judge.planted)}", flush=True)
    return f"{CASES}: {judge.outcomes.total()} outcomes, {judge.remedies} remedies"


class Judge:
    def __init__(self, webhook: Webhook) -> None:
        self.webhook = webhook
        self.outcomes: Counter[str] = Counter()
        self.planted: Counter[str] = Counter()
        self.remedies = 0
        self.failures: list[str] = []
        # The kinds of the applications' failures.
        self.faults: set[str] = set()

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

    def drill_application(self, cluster: Cluster, plan: ApplicationPlan, stage: str, case: str) -> None:
        scene = Application(cluster, plan, f"{plan.victim}-{stage}")
        scene.install()

        if stage == "after":
            try:
                improved, failures = advice.follow(scene)
            except UpgradeError as error:
                self.faults.add("upgrade")
                self.report(case, {"the upgrade after the remedies": str(error)})
                return
            self.remedies += improved
            self.report(case, failures)

        forecast, loss = self.measure(scene, case)
        for name, seen in loss.workloads.items():
            part = scene.parts[name]
            if is_too_good(forecast[name], seen, part, loss.lag_seconds):
                self.faults.add(part.need())
                self.report(case, {name: f"the forecast {forecast[name]} was too good, because it {seen}"})
            elif is_false_alarm(forecast[name], seen):
                self.report(case, {name: f"the forecast was {forecast[name]}, but it {seen}"})

    def compare(self, scene: Scene, case: str) -> Forecast:
        forecast, loss = self.measure(scene, case)
        if failures := mismatches(forecast, loss, scene.workloads):
            self.report(case, failures)
        else:
            self.planted.update(planted.caught(forecast, loss, scene.workloads))
        return forecast

    def measure(self, scene: Scene, case: str) -> tuple[Forecast, Loss]:
        forecast = scene.forecast()
        loss = observe(scene, [name for name in scene.workloads if forecast[name].outcome is Outcome.DOWN_FOR])

        print(f"{case}: {len(scene.workloads)} workloads, a lag of {loss.lag_seconds:.1f} s", flush=True)
        for name, seen in loss.workloads.items():
            self.outcomes[forecast[name].outcome.value] += 1
            if os.environ.get("DRILL_VERBOSE"):
                print(f"  {name:17} {seen!s:20} {forecast[name]}", flush=True)
        return forecast, loss

    def report(self, case: str, failures: dict[str, str]) -> None:
        for name, text in failures.items():
            self.failures.append(f"{case}, {name}: {text}")
            print(f"mismatch in {self.failures[-1]}", flush=True)
