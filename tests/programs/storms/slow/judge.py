"""The invariants of one slow event. A violation is a finding if the event can go on, and otherwise an exception."""

import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from application.manifests import NAMESPACE, TIERS
from harness import wait
from harness.machine import is_ready

from ..cluster import key, name, space
from ..history import has_ended
from ..machines import read
from .machine import AgingNode
from .remedies import Operator
from .site import Site, idle_pod
from .status import complaints, describe

# A node measures its disk every ten seconds.
OBSERVATION_SECONDS = 15
ANNOUNCEMENT_SECONDS_MAX = 90
# The operator leaves the cluster this long to heal by itself, and as long for a remedy to work.
REMEDY_DELAY_SECONDS = 45
# Less than the five minutes for which a kubelet's pressure lasts.
RECOVERY_SECONDS_MAX = 180
WILDCARD = r'"(https://)?(0\.0\.0\.0|\[::\]|::")'
# The addresses that others dial. A member's field `api` is where it listens.
ADDRESS_FIELDS = {"kubeconfig": "server", "members.json": "transport", "node.json": "transport"}
EVICTION = r'evicted pod="[^_]+_([^"]+)'


class Judge:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.operator = Operator(site)
        self.findings: list[str] = []
        # The name of the only pod that may be evicted.
        self.culprit: str | None = None
        self.evicted: set[str] = set()
        self.log_starts = {node: len(read(node.log)) for node in site.nodes}

    def observe(self) -> None:
        """Gives the nodes time to react, because harm that does not happen cannot be awaited."""
        for _ in range(OBSERVATION_SECONDS):
            time.sleep(1)
            self.inspect_machines()

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        before = self.site.containers()
        assert before, "no container was found"
        yield
        self.observe()
        if ended := before.items() - self.site.containers().items():
            self.report(f"a harmless change ended {len(ended)} of {len(before)} containers")

    def expect_announcement(self, node: AgingNode, subject: str) -> None:
        def is_announced() -> bool:
            time.sleep(2)
            return any(node in one.nodes and subject in one.text for one in complaints(self.site))

        try:
            wait("an announcement", is_announced, ANNOUNCEMENT_SECONDS_MAX)
        except AssertionError:
            self.report(f"the {subject} of {node.name} was not announced: {describe(complaints(self.site))}")

    def expect_eviction(self) -> None:
        """This also shows that the eviction of any other pod would be noticed."""

        def is_evicted() -> bool:
            self.inspect_machines()
            return self.culprit in self.evicted

        wait("the eviction of the pod that fills the disk", is_evicted)

    def expect_service(self) -> None:
        """The application serves again by itself, or `status` fails and names a remedy that works."""
        self.recover(self.outage, heeds_warnings=False)

    def expect_clean_status(self) -> None:
        self.recover(lambda: "the status is not clean" if complaints(self.site) else None, heeds_warnings=True)

    def expect_health(self) -> None:
        """After the event, nothing is left of it."""
        site = self.site
        self.expect_clean_status()

        probes = [idle_pod(f"probe-{node.name}", node) for node in site.nodes]
        wait("the API to accept pods", lambda: site.apply(*probes) is None)
        wait("all pods, and a new one on each node", self.assert_pods, RECOVERY_SECONDS_MAX)
        site.first.phalanx(f"delete pods {' '.join(map(name, probes))}")
        self.expect_service()

        for item in site.items("nodes,endpointslices"):
            if re.search(WILDCARD, json.dumps([item.get("endpoints"), item.get("status", {}).get("addresses")])):
                self.report(f"a wildcard is recorded in the {item['kind']} {name(item)}")

    def recover(self, trouble: Callable[[], str | None], heeds_warnings: bool) -> None:
        since = time.monotonic()
        while what := trouble():
            self.site.note(what)
            self.inspect_machines()
            waited = time.monotonic() - since
            if waited > (OBSERVATION_SECONDS if heeds_warnings else REMEDY_DELAY_SECONDS):
                found = complaints(self.site)
                if self.operator.follow([one for one in found if one.fails or heeds_warnings]):
                    since = time.monotonic()
                else:
                    assert waited < RECOVERY_SECONDS_MAX, f"{what}, and no remedy is left: {describe(found)}"
            time.sleep(3)

    def outage(self) -> str | None:
        """Visits the Ingress of every machine."""
        customers = self.site.customers
        for node in self.site.nodes:
            customers.address = node.address
            acknowledged = set(customers.acknowledged["orders"])
            try:
                lost = acknowledged - customers.stored("orders")
            except OSError as error:
                return f"the application does not serve at {node.name} ({error})"

            assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged orders are lost"
            if not (customers.write("orders") and customers.write("carts")):
                return f"the application accepts no writes at {node.name}"
        return None

    def assert_pods(self) -> bool:
        time.sleep(2)
        pods = [pod for pod in self.site.items("pods") if space(pod) == NAMESPACE or name(pod).startswith("probe-")]
        # Among several nodes, a shutdown leaves dead pods, as in Kubernetes.
        if len(self.site.nodes) == 1 and any(map(has_ended, pods)):
            self.report("dead pods are left")

        pods = [pod for pod in pods if not has_ended(pod)]
        unready = {key(pod): pod["status"].get("reason", pod["status"]["phase"]) for pod in pods if not is_ready(pod)}
        assert not unready, f"these pods are not ready: {unready}"
        return len(pods) == sum(tier.replicas for tier in TIERS.values()) + len(self.site.nodes)

    def inspect_machines(self) -> None:
        """Reads files, because the API may be down."""
        for node in self.site.nodes:
            for file, field in ADDRESS_FIELDS.items():
                if re.search(rf'"{field}": ?{WILDCARD}', read(node.home / file)):
                    self.report(f"a wildcard is recorded in the {file} of {node.name}")

            log = read(node.log)[self.log_starts[node] :]
            self.evicted.update(re.findall(EVICTION, log))
            for pod in self.evicted - {self.culprit}:
                self.report(f"the innocent pod {pod} was evicted")
            if panic := re.search(r"^.*panicked.*", log, re.MULTILINE):
                self.report(f"{node.name}: {panic[0]}")

    def report(self, finding: str) -> None:
        if finding not in self.findings:
            self.site.note(f"FINDING: {finding}")
            self.findings.append(finding)
