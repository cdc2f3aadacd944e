"""The invariants of one cut: only the minority's pods may be replaced, and they are if the majority has a leader."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from functools import partial
from typing import NamedTuple

from harness import wait

from ..cluster import name, uid
from ..machines import Node
from ..outage import REPLACEMENT_SECONDS_MAX, await_replacements
from ..store import SETTLING_SECONDS_MAX
from ..visitors import RECOVERY_SECONDS_MAX
from .cut import Cut
from .singles import NAMESPACE, Singles, Visits, answers, visit

# Twice the silence after which a single replica is replaced. Kubernetes would delete no pod for 350 s, which is longer
# than any cut and the wait for calm together.
CUT_SECONDS_MIN = 30
# Machines return one by one, so a leader may regain its majority while some are still silent.
AFTERMATH_SECONDS = 5


class Violation(Enum):
    DELETION = "deletion"
    SECOND_POD = "second-pod"
    NO_ANSWER = "no-answer"
    REPLACEMENT = "replacement"
    RECOVERY = "recovery"


class Finding(NamedTuple):
    violation: Violation
    text: str


class Judge:
    def __init__(self, singles: Singles, case: str) -> None:
        self.singles = singles
        self.originals = singles.arrange()
        self.earlier_pods = set(singles.history.pods.added) | set(map(uid, self.originals.values()))
        self.cut = Cut(singles.cluster, case)
        self.protected = [node for node in singles.cluster.nodes if node not in self.cut.minority()]

    def findings(self) -> list[Finding]:
        """Makes the cut, heals it, and returns the broken invariants."""
        ended = threading.Event()
        with ThreadPoolExecutor(len(self.protected)) as threads:
            visits = {
                node: threads.submit(visit, self.originals[node], self.cut.client_of(node), ended)
                for node in self.protected
            }
            try:
                found = [*self.disturb(), *self.settle()]
            finally:
                ended.set()

        for node in self.protected:
            found += self.harm(node, visits[node].result())
        return found

    def disturb(self) -> Iterator[Finding]:
        cut = self.cut
        cut.cluster.note(f"{cut.kind} of {cut} begins")
        began = time.monotonic()

        with cut.applied():
            assert not answers(self.originals[cut.side[0]], cut.others[0]), f"the cut {cut} has no effect"
            try:
                self.expect_replacements(began)
            except AssertionError as error:
                yield Finding(Violation.REPLACEMENT, str(error))

            # A wrong replacement that is under way gets the time to do its harm, even on an overloaded machine.
            while (elapsed := time.monotonic() - began) < REPLACEMENT_SECONDS_MAX:
                if elapsed > CUT_SECONDS_MIN and not any(map(self.is_being_replaced, self.protected)):
                    break
                time.sleep(0.2)

        cut.cluster.note(f"{cut.kind} of {cut} has ended")

    def expect_replacements(self, began: float) -> None:
        singles = self.singles
        for node in self.cut.replaceable():
            app = singles.apps[node]
            original = self.originals[node]
            await_replacements(singles.pods, {app: uid(original)}, began)

            is_served = partial(singles.is_served_by_successor, app, original, self.cut.others[0])
            wait(f"the Service {app} to lead to the replacement", is_served, 30)
            print(f"{app} served again after {time.monotonic() - began:.0f} s", flush=True)

    def settle(self) -> Iterator[Finding]:
        time.sleep(AFTERMATH_SECONDS)
        try:
            wait("calm after the cut", self.singles.assert_calm, SETTLING_SECONDS_MAX)
        except AssertionError as error:
            yield Finding(Violation.RECOVERY, str(error))

    def harm(self, node: Node, visits: Visits) -> Iterator[Finding]:
        pod = name(self.originals[node])
        client = self.cut.client_of(node).name

        if self.is_deleted(node):
            served = f"{visits.answered} of {visits.sent} requests from {client}"
            yield Finding(Violation.DELETION, f"the healthy pod {pod} was deleted, after it had answered {served}")
        elif successors := self.successors(node):
            yield Finding(Violation.SECOND_POD, f"the healthy pod {pod} got a second copy: {', '.join(successors)}")
        elif visits.longest_gap_seconds > RECOVERY_SECONDS_MAX:
            yield Finding(Violation.NO_ANSWER, f"{pod} did not answer {client} for {visits.longest_gap_seconds:.0f} s")

    def is_being_replaced(self, node: Node) -> bool:
        return len(self.singles.pods(self.singles.apps[node])) > 1 and not self.is_deleted(node)

    def is_deleted(self, node: Node) -> bool:
        pod = self.singles.history.pods.cache.get(uid(self.originals[node]))
        return pod is None or "deletionTimestamp" in pod["metadata"]

    def successors(self, node: Node) -> list[str]:
        """Includes those that are gone again."""
        prefix = f"{NAMESPACE}/{self.singles.apps[node]}-"
        added = dict(self.singles.history.pods.added)
        return [pod for new, (pod, _) in added.items() if new not in self.earlier_pods and pod.startswith(prefix)]
