"""The workloads of a plan, running in a namespace of their own."""

import json
from collections import Counter
from functools import partial

from comparison.values import Object
from harness import wait
from harness.machine import is_ready

from . import manifests
from .cluster import Cluster
from .forecast import Forecast, parse
from .manifests import new
from .plan import TAINT, Plan, Workload
from .webhook import Webhook

ADMISSION = "admissionregistration.k8s.io/v1"
COMPOSE_SERVICE = "phalanx.dev/compose-service"


class Scene:
    def __init__(self, cluster: Cluster, plan: Plan, namespace: str) -> None:
        self.cluster = cluster
        self.plan = plan
        self.namespace = namespace
        self.workloads = {workload.name: workload for workload in plan.workloads}
        self.addresses: dict[str, str] = {}

    def create(self, webhook: Webhook) -> None:
        self.remove_others()
        self.cluster.put("", new("v1", "Namespace", self.namespace))
        for name, workload in self.workloads.items():
            self.addresses[name] = self.cluster.put(self.namespace, manifests.service(workload))["spec"]["clusterIP"]
            self.add_to_pool(workload, workload.pool)

        self.place()
        self.bar(self.plan.barriers)
        self.settle()

        hooks = [webhook.move_to(self.namespace)]
        self.cluster.put("", new(ADMISSION, "ValidatingWebhookConfiguration", "guard", webhooks=hooks))

    def remove_others(self) -> None:
        def namespaces() -> set[str]:
            return {pod["metadata"]["namespace"] for pod in self.cluster.items("v1", "Pod")} - {"default"}

        self.cluster.require("DELETE", f"/apis/{ADMISSION}/validatingwebhookconfigurations/guard")
        for namespace in namespaces():
            self.cluster.require("DELETE", f"/api/v1/namespaces/{namespace}")
        wait("the earlier pods to end", lambda: not namespaces())

    def place(self) -> None:
        """Opens one node at a time, which leaves no rule in the pods that would affect their replacements."""
        nodes = self.plan.shape.nodes
        room = self.cluster.items("v1", "Node")[0]["status"]["allocatable"]
        # Rounded, so that each share is a whole number of bytes.
        allocatable = {"cpu": int(room["cpu"]), "memory": int(room["memory"].removesuffix("Ki")) * 1000}
        replicas: Counter[str] = Counter()

        for node in [self.plan.victim, *self.plan.others]:
            self.bar({other: "cordon" for other in nodes if other != node})
            for name, workload in self.workloads.items():
                if node in workload.homes:
                    replicas[name] += workload.homes.count(node)
                    for item in manifests.objects(workload, self.namespace, replicas[name], allocatable):
                        self.cluster.put(self.namespace, item)
            wait(f"the pods of {node} to be scheduled", partial(self.has_scheduled, replicas))

    def has_scheduled(self, replicas: Counter[str]) -> bool:
        return Counter(app(pod) for pod in self.pods() if pod["spec"].get("nodeName")) >= replicas

    def bar(self, barriers: dict[str, str]) -> None:
        for node in self.plan.shape.nodes:
            taints = [{"key": TAINT, "effect": "NoSchedule"}] if barriers.get(node) == "taint" else []
            spec = {"unschedulable": barriers.get(node) == "cordon", "taints": taints}
            self.cluster.require("PATCH", f"/api/v1/nodes/{node}", {"spec": spec})

    def add_to_pool(self, workload: Workload, nodes: list[str]) -> None:
        labels = {manifests.pool_label(workload): self.namespace}
        for node in nodes:
            self.cluster.require("PATCH", f"/api/v1/nodes/{node}", {"metadata": {"labels": labels}})

    def settle(self) -> None:
        """Waits until every rollout has ended, and all pods are ready."""

        def is_settled() -> bool:
            wanted = Counter(name for name, workload in self.workloads.items() if workload.kind == "Pod")
            for kind in {workload.kind for workload in self.workloads.values()} - {"Pod"}:
                for item in self.cluster.items("apps/v1", kind, self.namespace):
                    name = item["metadata"]["name"]
                    if name in self.workloads:
                        wanted[name] = item["spec"].get("replicas", 1)
                        assert item["status"]["observedGeneration"] == item["metadata"]["generation"], name
                        if kind in ("Deployment", "StatefulSet"):
                            assert item["status"].get("updatedReplicas") == wanted[name], name

            pods = self.pods()
            waiting = [pod["metadata"]["name"] for pod in pods if not is_ready(pod)]
            assert not waiting, f"not ready: {waiting}"

            # A DaemonSet has no fixed number of replicas.
            found = Counter(map(app, pods))
            return found >= wanted and all(self.workloads[name].kind == "DaemonSet" for name in found - wanted)

        wait("the workloads to be ready", is_settled)

    def forecast(self) -> Forecast:
        return parse(json.loads(self.cluster.phalanx("drill", "--output=json")), self.plan.victim, self.namespace)

    def pods(self) -> list[Object]:
        return self.cluster.items("v1", "Pod", self.namespace)

    def response_of(self, pod: Object) -> str:
        return str(pod["metadata"]["uid"])


def app(pod: Object) -> str:
    labels = pod["metadata"]["labels"]
    return str(labels.get(COMPOSE_SERVICE) or labels["app"])
