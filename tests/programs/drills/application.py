"""An application in a namespace of its own. Helm and `phalanx apply` install it from its sources."""

import json
from collections import Counter
from functools import partial

from comparison.values import Object
from harness import Conda, run, wait

from . import manifests, sources
from .cluster import Cluster
from .manifests import new
from .needs import ApplicationPlan
from .scene import COMPOSE_SERVICE, Scene

# Earlier versions overwrite a field that a command has changed, and report no conflict.
HELM = Conda("kubernetes-helm>=4")
RELEASE = "shop"


class UpgradeError(Exception):
    """Helm or `phalanx apply` has failed."""


class Application(Scene):
    def __init__(self, cluster: Cluster, plan: ApplicationPlan, namespace: str) -> None:
        super().__init__(cluster, plan, namespace)
        self.parts = {part.name: part for part in plan.parts}
        # As the sources state them.
        self.replicas: Counter[str] = Counter()
        self.directory = cluster.directory / "sources" / namespace

    def install(self) -> None:
        self.remove_others()
        self.cluster.put("", new("v1", "Namespace", self.namespace))
        (self.directory / "chart/templates").mkdir(parents=True)
        self.write("chart/Chart.yaml", {"apiVersion": "v2", "name": RELEASE, "version": "1.0.0"})

        for name, part in self.parts.items():
            service = manifests.service(part)
            if part.is_compose:
                # The project has a Service of that name, which may have no cluster IP.
                service["metadata"]["name"] = f"{name}-visited"
                service["spec"]["selector"] = {COMPOSE_SERVICE: name}
            self.addresses[name] = self.cluster.put(self.namespace, service)["spec"]["clusterIP"]

        self.place()
        self.bar({})
        self.settle()

    def place(self) -> None:
        for node in [self.plan.victim, *self.plan.others]:
            if added := Counter(name for name, part in self.parts.items() for home in part.homes if home == node):
                self.open_only(node)
                self.replicas += added
                self.upgrade()
                wait(f"the pods of {node} to be scheduled", partial(self.has_scheduled, self.replicas))

    def open_only(self, node: str) -> None:
        self.bar({other: "cordon" for other in self.plan.shape.nodes if other != node})

    def upgrade(self) -> None:
        """Writes the sources, and applies them as a pipeline would."""
        objects = []
        services = {}
        for name, replicas in self.replicas.items():
            part = self.parts[name]
            if part.is_compose:
                services[name] = sources.compose_service(part, replicas)
            else:
                objects += sources.chart_objects(part, self.namespace, replicas)

        self.write("chart/templates/all.yaml", *objects)
        self.write("compose.yaml", {"name": RELEASE, "services": services, "volumes": {"data": {}}})

        target = [f"--kubeconfig={self.cluster.kubeconfig}", f"--namespace={self.namespace}"]
        try:
            run(HELM.bin("helm"), "upgrade", "--install", RELEASE, self.directory / "chart", *target)
            self.cluster.phalanx("apply", "--filename", self.directory / "compose.yaml", "--namespace", self.namespace)
        except AssertionError as error:
            raise UpgradeError(" ".join(str(error).split())) from error

    def write(self, path: str, *documents: Object) -> None:
        # Indented, because Helm would take two braces in a row for a template.
        (self.directory / path).write_text("".join(f"---\n{json.dumps(each, indent=1)}\n" for each in documents))

    def response_of(self, pod: Object) -> str:
        """A Compose file cannot pass a pod its UID."""
        return str(pod["status"]["podIP"])
