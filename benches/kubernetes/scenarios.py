"""One turn of one contestant.

Each scenario has a new control plane, so none inherits the objects or the unfinished work of another. Within a
scenario, each measurement starts when the control plane is quiet.
"""

import json
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPResponse
from pathlib import Path

import usage
from comparison.client import HEADERS, Client
from comparison.values import Object
from contestants import NAMESPACE, Contestant, ControlPlane
from harness import Machine, run
from rows import KINDS, Row, Sizes

POD = json.loads((Path(__file__).resolve().parents[2] / "src/cli/demo/bench/api/pod.json").read_text())
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
BOUND = "fieldSelector=spec.nodeName!%3D"
WARM_UP_OBJECTS = 200
# How often a request is repeated, so that the faster contestant is measured for long enough.
REPEATS = {"get": 3, "operator-get": 3, "event": 10}

Results = dict[str, float]


class Turn:
    def __init__(self, machine: Machine, contestant: Contestant, sizes: Sizes, wanted: set[str]) -> None:
        self.machine, self.contestant, self.sizes, self.wanted = machine, contestant, sizes, wanted

    def run(self) -> Results:
        scenarios: dict[str, Callable[[ControlPlane], Results]] = {
            "idle": self.idle,
            **{kind: partial(self.requests, kind) for kind in KINDS},
            "operator": self.operator,
            "scheduling": self.scheduling,
            "deployment": self.deployment,
            "namespace": self.namespace,
        }
        chosen = [each for name, each in scenarios.items() if any(key.split(".")[0] == name for key in self.wanted)]
        results: Results = {}
        startups = []
        for scenario in chosen or [lambda _: {}]:
            os.sync()
            with self.contestant.running(self.machine) as plane:
                startups.append(plane.startup_seconds)
                results |= scenario(plane)
        results["startup"] = statistics.median(startups)
        return {key: results[key] for key in self.wanted}

    def idle(self, plane: ControlPlane) -> Results:
        usage.settle()
        time.sleep(self.sizes.idle_seconds)
        started, before = time.monotonic(), usage.cpu_seconds()
        time.sleep(self.sizes.idle_seconds)
        load = (usage.cpu_seconds() - before) / (time.monotonic() - started)
        resident, anonymous = (usage.memory_bytes(field) / 1e6 for field in ("VmRSS", "RssAnon"))
        return {"idle.load": load * 100, "idle.memory": resident, "idle.anonymous": anonymous}

    def requests(self, kind: str, plane: ControlPlane) -> Results:
        count = self.sizes.objects[kind]
        self.load(plane, kind, "create", min(count, WARM_UP_OBJECTS), namespace="default")
        creates, cpu_ms, generator_ms = self.rate_and_cpu_ms(plane, kind, "create", count)
        results = {f"{kind}.create": creates, f"{kind}.cpu": cpu_ms, f"{kind}.generator": generator_ms}
        for request in ("get", "patch", "list", "cached-list", "event"):
            if f"{kind}.{request}" in self.wanted:
                row = self.load(plane, kind, request, count)
                results[f"{kind}.{request}"] = row["per_second" if request in ("get", "patch") else "p50_ms"]
                usage.settle()
        return results

    def operator(self, plane: ControlPlane) -> Results:
        kind = "configmaps"
        count = self.sizes.objects[kind]
        for request in ("operator-create", "operator-get"):
            self.load(plane, kind, request, min(count, WARM_UP_OBJECTS), namespace="default")

        creates, create_ms, generator_ms = self.rate_and_cpu_ms(plane, kind, "operator-create", count)
        gets, get_ms, _ = self.rate_and_cpu_ms(plane, kind, "operator-get", count)
        results = {"operator.create": creates, "operator.cpu": create_ms, "operator.generator": generator_ms}
        return results | {"operator.get": gets, "operator.get.cpu": get_ms}

    def scheduling(self, plane: ControlPlane) -> Results:
        count = self.sizes.scheduled_pods
        seconds = self.until_bound(plane, count, lambda: self.load(plane, "pods", "create", count, "--schedule"))
        return {"scheduling": count / seconds}

    def deployment(self, plane: ControlPlane) -> Results:
        spec = {
            "replicas": self.sizes.replicas,
            "selector": {"matchLabels": POD["metadata"]["labels"]},
            "template": {"metadata": POD["metadata"], "spec": POD["spec"]},
        }
        path, deployment = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", {"metadata": {"name": "web"}}
        create = partial(plane.client().require, "POST", path, deployment | {"spec": spec})
        return {"deployment": self.until_bound(plane, self.sizes.replicas, create)}

    def namespace(self, plane: ControlPlane) -> Results:
        self.load(plane, "configmaps", "create", self.sizes.deleted_objects)
        client, path = plane.client(), f"/api/v1/namespaces/{NAMESPACE}"
        named = f"/api/v1/namespaces?fieldSelector=metadata.name%3D{NAMESPACE}"
        seconds = until_events(plane.client(), named, "DELETED", 1, lambda: client.require("DELETE", path))
        assert not client.require("GET", f"{path}/configmaps?limit=1")["items"], "objects outlived their namespace"
        return {"namespace": seconds}

    def until_bound(self, plane: ControlPlane, count: int, create: Callable[[], object]) -> float:
        """Adds the nodes, and returns the seconds from calling `create` until `count` pods are bound."""
        client = plane.client()
        names = {client.require("POST", "/api/v1/nodes", node(n))["metadata"]["name"] for n in range(self.sizes.nodes)}

        def untainted(nodes: Object) -> set[str]:
            return {each["metadata"]["name"] for each in nodes["items"] if not each.get("spec", {}).get("taints")}

        # Kubernetes taints a new node until a controller has seen that it is ready.
        client.wait("/api/v1/nodes", lambda answer: untainted(answer.body) == names)
        seconds = until_events(plane.client(), f"{PODS}?{BOUND}", "ADDED", count, create)
        assert untainted(client.require("GET", "/api/v1/nodes")) == names, "nodes were tainted during the measurement"
        placed = [pod["spec"].get("nodeName") for pod in client.require("GET", PODS)["items"]]
        assert len(placed) == count and set(placed) <= names, f"expected exactly {count} pods, all on the added nodes"
        return seconds

    def rate_and_cpu_ms(self, plane: ControlPlane, kind: str, request: str, count: int) -> tuple[float, float, float]:
        """Returns the requests per second, the CPU time of each with the work that follows it, and the generator's."""
        usage.settle()
        before, exited_before = usage.cpu_seconds(), usage.exited_cpu_seconds()
        row = self.load(plane, kind, request, count)
        generator = usage.exited_cpu_seconds() - exited_before
        return row["per_second"], (usage.settle() - before) * 1e3 / row["count"], generator * 1e3 / row["count"]

    def load(
        self, plane: ControlPlane, kind: str, request: str, count: int, *flags: str, namespace: str = NAMESPACE
    ) -> Results:
        """Runs one row of `phalanx bench api`."""
        command = ["bench", "api", "--keep", "--no-metrics", "--output=json", f"--kubeconfig={plane.kubeconfig}"]
        command += [f"--kind={kind}", f"--only={request}", f"--objects={count}", f"--repeat={REPEATS.get(request, 1)}"]
        command += [f"--clients={self.sizes.clients}", f"--watchers={self.sizes.watchers}", f"--namespace={namespace}"]
        return dict(json.loads(run(self.machine.phalanx, *command, *flags))[request])


def needs_load(row: Row) -> bool:
    """Returns whether the row's scenario runs `phalanx bench api`."""
    return not any(map(row.matches, ("idle", "deployment", "startup")))


def until_events(client: Client, path: str, event: str, count: int, cause: Callable[[], object]) -> float:
    """Returns the seconds from calling `cause` until a watch of `path` has received `count` events of one type."""

    def watch(version: str) -> HTTPResponse:
        client.connection.request("GET", f"{path}&watch=1&resourceVersion={version}", headers=HEADERS)
        response = client.connection.getresponse()
        assert response.status == 200, f"cannot watch {path}: {response.read()!r}"
        return response

    def read(response: HTTPResponse) -> float:
        # Parsing every event would take CPU time from the control plane.
        marker, seen, latest, rest = f'"type":"{event}"'.encode(), 0, b"", b""
        while seen < count:
            if data := response.read1(1 << 20):
                lines, _, rest = (rest + data).rpartition(b"\n")
                seen += lines.count(marker)
                latest = lines or latest
                continue
            # Kubernetes closes a watch that falls behind during a burst.
            # A reopened one may be closed before its first event, so `latest` is kept.
            last = json.loads(latest.rpartition(b"\n")[2]) if latest else None
            assert last and last["type"] != "ERROR", f"the watch of {path} ended after {seen} of {count} events: {last}"
            response, rest = watch(last["object"]["metadata"]["resourceVersion"]), b""
        return time.monotonic()

    usage.settle()
    reader = ThreadPoolExecutor(1)
    ended = reader.submit(read, watch(client.require("GET", path)["metadata"]["resourceVersion"]))
    reader.shutdown(wait=False)  # If `cause` fails, the thread ends with the server.
    started = time.monotonic()
    cause()
    return ended.result() - started


def node(number: int) -> Object:
    name = f"node-{number:04}"
    amounts = {"cpu": "16", "memory": "64Gi", "pods": "110"}
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": f"zone-{number % 3}"}
    ready = {"type": "Ready", "status": "True", "reason": "Simulated"}
    status = {"capacity": amounts, "allocatable": amounts, "conditions": [ready]}
    return {"metadata": {"name": name, "labels": labels}, "status": status}
