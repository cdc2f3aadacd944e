"""What is measured, and with how many objects."""

from dataclasses import dataclass

KINDS = {"configmaps": "ConfigMaps", "pods": "Pods", "custom": "Custom resources"}

# The result of each turn, by the key of its row.
Samples = dict[str, list[float]]


@dataclass(frozen=True)
class Sizes:
    objects: dict[str, int]
    nodes: int
    scheduled_pods: int
    replicas: int
    deleted_objects: int
    idle_seconds: float
    clients: int = 32
    watchers: int = 20


# Kubernetes takes most of a run's time, and several times as long for the larger kinds.
OBJECTS = {"configmaps": 5000, "pods": 2000, "custom": 2000}
FULL = Sizes(OBJECTS, nodes=100, scheduled_pods=2000, replicas=1000, deleted_objects=10_000, idle_seconds=5)
SMOKE = Sizes(dict.fromkeys(KINDS, 50), nodes=5, scheduled_pods=50, replicas=20, deleted_objects=50, idle_seconds=0.5)


@dataclass(frozen=True)
class Row:
    key: str
    title: str
    unit: str
    """Empty for a rate, the only case in which more is better."""

    def matches(self, name: str) -> bool:
        return name == self.key or name in self.key.split(".")

    def ratio(self, kubernetes: float, phalanx: float) -> float:
        """Returns a number above 1 if Phalanx is better."""
        return kubernetes / phalanx if self.unit else phalanx / kubernetes


def table(sizes: Sizes) -> list[Row]:
    rows = []
    for kind, title in KINDS.items():
        rows += [
            Row(f"{kind}.create", f"{title}: creates per second", ""),
            Row(f"{kind}.cpu", f"{title}: CPU time per create", "ms"),
            Row(f"{kind}.generator", f"{title}: the same of the load generator, with its setup", "ms"),
            Row(f"{kind}.patch", f"{title}: patches per second", ""),
            Row(f"{kind}.get", f"{title}: gets per second", ""),
            Row(f"{kind}.list", f"{title}: list of {sizes.objects[kind]:,}, p50", "ms"),
            Row(f"{kind}.cached-list", f"{title}: the same with `resourceVersion=0`", "ms"),
            Row(f"{kind}.event", f"{title}: event to {sizes.watchers} watchers, p50", "ms"),
        ]
    return rows + [
        Row("operator.create", "An operator's ConfigMaps: creates per second", ""),
        Row("operator.cpu", "An operator's ConfigMaps: CPU time per create", "ms"),
        Row("operator.generator", "An operator's ConfigMaps: the same of the load generator, with its setup", "ms"),
        Row("operator.get", "An operator's ConfigMaps: gets per second", ""),
        Row("operator.get.cpu", "An operator's ConfigMaps: CPU time per get", "ms"),
        Row("scheduling", f"Pods created and bound per second, {sizes.scheduled_pods:,} on {sizes.nodes:,} nodes", ""),
        Row("deployment", f"Deployment of {sizes.replicas:,} replicas, until all are bound", "s"),
        Row("namespace", f"Namespace with {sizes.deleted_objects:,} ConfigMaps, until it is deleted", "s"),
        Row("startup", "Start, until the first write is accepted", "s"),
        Row("idle.memory", "Idle memory (RSS)", "MB"),
        Row("idle.anonymous", "The same without mapped files", "MB"),
        Row("idle.load", "Idle CPU, of one core", "%"),
    ]
