"""A single replica for each machine, and the clients that visit them."""

import threading
import time
from functools import partial
from typing import NamedTuple

from comparison.values import Object
from harness import wait

from .. import workloads
from ..cluster import Cluster, name, space, uid, url
from ..history import History, has_ended, revision
from ..machines import Node, in_network
from ..state import is_calm
from ..store import SETTLING_SECONDS_MAX, one_of
from ..visitors import get

NAMESPACE = "default"


class Visits(NamedTuple):
    sent: int
    answered: int
    longest_gap_seconds: float


class Singles:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.history = History(cluster)
        self.apps = {node: f"on-{node.name}" for node in cluster.nodes}
        self.addresses: dict[str, str] = {}

    def create(self) -> None:
        def create_one(node: Node, app: str) -> str:
            for item in (deployment(app, node), workloads.service(app, app)):
                answer = self.cluster.create(NAMESPACE, item)
                assert answer.code in (201, 409), answer
            return str(self.cluster.ask("GET", url("Service", NAMESPACE, app)).body["spec"]["clusterIP"])

        for node, app in self.apps.items():
            self.addresses[app] = wait(f"{app} to exist", partial(create_one, node, app))

    def arrange(self) -> dict[Node, Object]:
        """Waits until each pod is on its own machine and answers all machines, and returns the pods."""

        def in_place() -> dict[Node, Object] | None:
            self.assert_calm()
            pods = {node: self.pods(app)[0] for node, app in self.apps.items()}
            misplaced = [pod for node, pod in pods.items() if pod["spec"]["nodeName"] != node.name]
            for pod in misplaced:
                self.cluster.ask("DELETE", url("Pod", NAMESPACE, name(pod)))
            return None if misplaced else pods

        pods = wait("a pod on each machine", in_place, SETTLING_SECONDS_MAX)
        for client in self.cluster.nodes:
            for pod in pods.values():
                wait(f"{name(pod)} to answer {client.name}", partial(answers, pod, client))
        return pods

    def assert_calm(self) -> bool:
        """Also ensures that the watch has caught up."""
        for server in self.cluster.servers:
            assert self.cluster.ask_once("GET", "/readyz", server=server).code == 200, f"{server.name} is not ready"

        nodes = self.cluster.ask("GET", url("Node")).body["items"]
        calm = {name(node) for node in nodes if is_calm(node) and not node["spec"].get("taints")}
        assert calm == {node.name for node in self.cluster.nodes}, f"only these nodes are calm: {sorted(calm)}"

        listed = self.cluster.ask("GET", url("Pod")).body["items"]
        watched = list(self.history.pods.cache.values())
        assert set(map(revision, listed)) == set(map(revision, watched)), "the watch of pods differs from the list"

        for app in self.apps.values():
            pods = self.pods(app)
            assert len(pods) == 1 and is_calm(pods[0]), f"{app} is not calm: {[pod['status'] for pod in pods]}"
        return True

    def pods(self, app: str) -> list[Object]:
        """Reads the watch, because a request could block during a cut."""
        pods = [pod for pod in list(self.history.pods.cache.values()) if space(pod) == NAMESPACE]
        return [pod for pod in pods if pod["metadata"]["labels"]["app"] == app and not has_ended(pod)]

    def is_served_by_successor(self, app: str, original: Object, client: Node) -> bool:
        return ask(client, self.addresses[app], 80) in set(map(uid, self.pods(app))) - {uid(original)}


def deployment(app: str, node: Node) -> Object:
    """The pod has no volume, because a writable one would make it stationary."""
    item = workloads.workload("Deployment", app, replicas=1)
    spec = item["spec"]["template"]["spec"]
    container = spec["containers"][0]
    del spec["initContainers"], spec["volumes"], container["volumeMounts"]
    container["command"] = ["sh", "-c", f"trap exit TERM; {workloads.SERVE}"]

    preference = {"weight": 100, "preference": one_of([node])}
    spec["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}}
    return item


def ask(client: Node, address: str, port: int) -> str:
    return in_network(f"/run/netns/{client.name}", partial(get, address, port))


def answers(pod: Object, client: Node) -> bool:
    """Bypasses the Service, whose endpoints follow the leader's opinion."""
    return ask(client, pod["status"]["podIP"], 8080) == uid(pod)


def visit(pod: Object, client: Node, ended: threading.Event) -> Visits:
    sent = 0
    times = [time.monotonic()]
    while not ended.wait(0.5):
        sent += 1
        if answers(pod, client):
            times.append(time.monotonic())

    gaps = [later - earlier for earlier, later in zip(times, [*times[1:], time.monotonic()], strict=True)]
    return Visits(sent, len(times) - 1, max(gaps))
