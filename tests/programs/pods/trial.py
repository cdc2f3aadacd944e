"""Takes pods through one node, a few at a time, and collects their outcomes."""

import time
from collections import deque
from collections.abc import Mapping, Sequence

from comparison.client import Client
from comparison.values import Object

from .case import POD, Case
from .outcome import Outcome, container_statuses, printable, states

STARTING_MAX = 16
# An older pod no longer holds back the next one, because it may wait forever.
STARTING_SECONDS = 15
# Pods are stuck once none has changed for this long. A run that agrees with a recording never waits for that.
QUIET_SECONDS = 60
POLL_SECONDS = 0.25


class Trial:
    def __init__(self, client: Client, expected: Mapping[str, list[str]]) -> None:
        """`expected` only tells which pods never finish, so that the trial need not wait for them."""
        self.client = client
        self.expected = expected
        self.outcomes: dict[str, Outcome] = {}
        self.created: dict[str, float] = {}
        """When each pod without an outcome was created."""

    def run(self, cases: Sequence[Case]) -> dict[str, Outcome]:
        self.prepare(cases)

        queue = deque(cases)
        seen: set[tuple[str, ...]] = set()
        changed = time.monotonic()
        while True:
            while queue and self.starting() < STARTING_MAX:
                self.create(queue.popleft())

            pods = self.unfinished_pods()
            for name, pod in pods.items():
                # Without the number of restarts, because a crash loop is no progress.
                state = (name, *(line.partition(" after ")[0] for line in states(pod)))
                if state not in seen:
                    seen.add(state)
                    changed = time.monotonic()
                if pod["status"]["phase"] in ("Succeeded", "Failed"):
                    self.collect(name, pod)

            left = {name: pods[name] for name in self.created}
            is_quiet = time.monotonic() - changed > QUIET_SECONDS
            if not queue and (is_quiet or all(self.waits_as_expected(name, pod) for name, pod in left.items())):
                for name, pod in left.items():
                    self.collect(name, pod)
                return self.outcomes
            time.sleep(POLL_SECONDS)

    def prepare(self, cases: Sequence[Case]) -> None:
        """Creates everything but the pods, so that the node knows of each Service before its pod."""
        for case in cases:
            self.client.require("POST", "/api/v1/namespaces", {"metadata": {"name": case.name}})
            for each in case.objects:
                self.client.require("POST", f"/api/v1/namespaces/{case.name}/{each['kind'].lower()}s", each)

        for case in cases:
            for path in ("serviceaccounts/default", "configmaps/kube-root-ca.crt"):
                self.client.wait(f"/api/v1/namespaces/{case.name}/{path}", lambda answer: answer.accepted)

    def starting(self) -> int:
        return sum(time.monotonic() - created < STARTING_SECONDS for created in self.created.values())

    def create(self, case: Case) -> None:
        answer = self.client.request("POST", f"/api/v1/namespaces/{case.name}/pods", case.pod)
        if answer.accepted:
            self.created[case.name] = time.monotonic()
        else:
            self.outcomes[case.name] = Outcome([f"rejected with {answer.code}"], [str(answer)])

    def unfinished_pods(self) -> dict[str, Object]:
        pods = {pod["metadata"]["namespace"]: pod for pod in self.client.require("GET", "/api/v1/pods")["items"]}
        return {name: pods[name] for name in self.created}

    def waits_as_expected(self, name: str, pod: Object) -> bool:
        if name not in self.expected:
            return False

        # Every pod waits at first. A warning shows that the node has tried to start it.
        return set(states(pod)) <= set(self.expected[name]) and bool(self.warnings(name))

    def warnings(self, name: str) -> list[str]:
        events = self.client.require("GET", f"/api/v1/namespaces/{name}/events")["items"]
        return [event["message"] for event in events if event["type"] == "Warning"]

    def collect(self, name: str, pod: Object) -> None:
        path = f"/api/v1/namespaces/{name}/pods/{POD}"
        lines = states(pod)
        notes = [pod["status"].get("message")]

        for status in container_statuses(pod):
            container = status["name"]
            [(state, detail)] = status["state"].items()
            if state == "waiting" or detail.get("reason") == "StartError":
                notes.append(detail.get("message"))
                continue

            if message := detail.get("message"):
                lines.append(f"{container}: message {printable(message, pod)}")
            if log := self.client.require("GET", f"{path}/log?container={container}")["message"]:
                output = log.removesuffix("\n").split("\n")
                lines += [f"{container}| {printable(line, pod)}".rstrip() for line in output]

        if pod["status"]["phase"] != "Succeeded":
            notes += self.warnings(name)
        self.outcomes[name] = Outcome(lines, list(dict.fromkeys(filter(None, notes))))

        self.client.require("DELETE", path)
        del self.created[name]
