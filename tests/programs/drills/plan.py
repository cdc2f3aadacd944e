"""Generates a cluster from a seed, and the workloads for the loss of each of its nodes."""

from dataclasses import dataclass, field, replace
from random import Random

from comparison.values import Object

IMAGE = "common:1"
# Only the node with an image store of its own has this one.
RARE_IMAGE = "rare:1"
HOSTNAME = "kubernetes.io/hostname"
TAINT = "example.org/reserved"
EXTRA = {"phalanx.dev/extra-replica": "true"}
NO_EXTRA = {"phalanx.dev/extra-replica": "false"}
# The shortest lease would expire whenever the machine is busy.
FENCED = {"phalanx.dev/exclusive": "10s"}
UNREACHABLE = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}
# The sentinels are the first and the last to be replaced. They show how slow the machine is.
FIRST = "first"
LAST = "last"
WEBHOOK = "webhook"
# The numbers of servers and of nodes. Four consecutive seeds cover all.
SIZES = [(1, 4), (3, 4), (1, 3), (3, 3)]


@dataclass(frozen=True)
class Shape:
    servers: int
    nodes: list[str]

    @classmethod
    def of(cls, seed: int) -> "Shape":
        servers, nodes = SIZES[seed % len(SIZES)]
        return cls(servers, [f"n{number + 1}" for number in range(nodes)])

    def has_own_images(self, node: str) -> bool:
        return node in self.nodes[self.servers :][-1:]


@dataclass
class Workload:
    name: str
    # The node on which each replica starts.
    homes: list[str]
    kind: str = "Deployment"
    annotations: dict[str, str] = field(default_factory=dict)
    # Further fields of the workload's spec, its pods' spec and their container.
    spec: Object = field(default_factory=dict)
    pod: Object = field(default_factory=dict)
    container: Object = field(default_factory=dict)
    # The nodes with the label that it selects. Empty if it selects none.
    pool: list[str] = field(default_factory=list)
    # Its requests, as shares of a node.
    shares: dict[str, float] = field(default_factory=dict)
    has_claim: bool = False
    is_guarded: bool = False
    # The workloads that each of its requests calls.
    needs: list[str] = field(default_factory=list)
    # Two if its replacement may have to wait for another pod to start or to end.
    steps: int = 1
    # Only takes up room, so a remedy may delete it.
    is_ballast: bool = False
    # The cause for which nobody can know its outcome.
    unknowable: str | None = None


class Plan:
    def __init__(self, seed: int, victim: str) -> None:
        self.dice = Random(f"{seed}:{victim}")
        self.shape = Shape.of(seed)
        self.victim = victim
        self.others = [node for node in self.shape.nodes if node != victim]
        self.dice.shuffle(self.others)

        # One survivor always accepts pods.
        self.spare = self.others[0]
        self.barriers = dict(zip(self.others[1:], self.dice.sample(["taint", "cordon", "none"], 2), strict=False))

        self.workloads = [
            Workload(FIRST, [victim], annotations=EXTRA),
            Workload(LAST, [victim], annotations=NO_EXTRA),
            Workload("replicas", [victim, *self.dice.choices(self.others, k=self.dice.randint(1, 2))]),
            Workload("single", [victim]),
            *self.dice.sample(self.classes(), 8),
            *self.dice.sample(self.placements(), 3),
            *self.capacity("memory", self.others),
            *self.capacity("cpu", [self.spare]),
            *self.admission(),
            *self.images(),
        ]

        # Nobody knows whether the members of a StatefulSet need a majority.
        for workload in self.workloads:
            if workload.kind == "StatefulSet" and len(workload.homes) > 1 and victim in workload.homes:
                workload.unknowable = "majority"

    def classes(self) -> list[Workload]:
        scratch = {"volumes": [{"name": "data", "emptyDir": {}}]}
        no_surge = {"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}}
        probe = {"readinessProbe": {"httpGet": {"port": "http"}, "periodSeconds": 1, "timeoutSeconds": 10}}
        impatient = {"tolerations": [UNREACHABLE | {"tolerationSeconds": 0}]}
        return [
            Workload("together", [self.victim] * 2),
            Workload("probed", self.homes(), container=probe, annotations=self.any_class()),
            Workload("no-extra", self.homes(), annotations=NO_EXTRA),
            Workload("early", self.homes(), annotations=NO_EXTRA | {"phalanx.dev/not-ready-after": "0s"}),
            Workload("recreate", self.homes(), spec={"strategy": {"type": "Recreate"}}, annotations=self.any_class()),
            Workload("no-surge", self.homes(), spec=no_surge),
            Workload("scratch", self.homes(), pod=scratch, annotations=self.any_class()),
            Workload("claim", self.homes()[:1], has_claim=True, annotations=self.any_class()),
            Workload("impatient", self.homes(), pod=impatient, annotations=NO_EXTRA),
            Workload("patient", self.homes(), pod={"tolerations": [UNREACHABLE]}),
            Workload("replica-set", self.homes(), "ReplicaSet"),
            Workload("stateful", self.homes(), "StatefulSet"),
            Workload("database", self.homes(), "StatefulSet", has_claim=True),
            Workload("fenced", self.homes(), "StatefulSet", FENCED),
            Workload("fenced-elsewhere", [self.spare], "StatefulSet", FENCED),
            Workload("fenced-database", self.homes(), "StatefulSet", FENCED, has_claim=True),
            Workload("daemon", self.shape.nodes, "DaemonSet"),
            Workload("lone-daemon", [self.victim], "DaemonSet", pool=[self.victim]),
            Workload("bare", self.homes()[:1], "Pod"),
        ]

    def placements(self) -> list[Workload]:
        def rule(kind: str, name: str) -> Object:
            term = {"labelSelector": {"matchLabels": {"app": name}}, "topologyKey": HOSTNAME}
            return {"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}

        home = [self.victim]
        barred = [self.victim, self.others[1]]
        terms = [{"matchExpressions": [{"key": HOSTNAME, "operator": "NotIn", "values": [self.spare]}]}]
        affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
        return [
            Workload("pinned", home, pod={"nodeSelector": {HOSTNAME: self.victim}}),
            Workload("selective", home, pool=home, annotations=self.any_class()),
            Workload("barred", home, pool=barred, annotations=self.any_class()),
            Workload("tolerant", home, pool=barred, pod={"tolerations": [{"key": TAINT, "operator": "Exists"}]}),
            Workload("affine", home, pod={"affinity": affinity}, annotations=self.any_class()),
            Workload("apart", [self.victim, self.spare], pod=rule("podAntiAffinity", "apart")),
            Workload("repelled", home, pool=[self.victim, self.spare], pod=rule("podAntiAffinity", "cpu-ballast-0")),
            Workload("follower", home, pod=rule("podAffinity", self.dice.choice([FIRST, LAST])), steps=2),
        ]

    def capacity(self, resource: str, others: list[str]) -> list[Workload]:
        """Leaves room for at most one replacement, on the spare node."""
        pool = [] if others == self.others else [self.victim, *others]

        def sized(name: str, home: str, share: float, annotations: dict[str, str]) -> Workload:
            return Workload(f"{resource}-{name}", [home], annotations=annotations, pool=pool, shares={resource: share})

        ballast = [sized(f"ballast-{index}", node, 0.7, {}) for index, node in enumerate(others)]
        for workload in ballast:
            workload.is_ballast = True
            workload.pod = {"priorityClassName": "high"}

        match self.dice.choice(["full", "rivals", "preemption"]):
            case "full":
                return [*ballast, sized("large", self.victim, 0.4, self.any_class())]
            case "rivals":
                rivals = [sized(f"rival-{index}", self.victim, 0.2, self.any_class()) for index in range(2)]
                # Chance decides between equals.
                if rivals[0].annotations == rivals[1].annotations:
                    rivals = [replace(rival, unknowable="capacity") for rival in rivals]
                return [*ballast, *rivals]
            case _:
                urgent = sized("urgent", self.victim, 0.4, self.any_class())
                urgent.pod = {"priorityClassName": "high"}
                urgent.steps = 2
                ballast[0].pod = {}
                return [*ballast, urgent]

    def admission(self) -> list[Workload]:
        backends = [
            Workload(WEBHOOK, [self.victim], pool=[self.victim]),
            Workload(WEBHOOK, [self.victim]),
            Workload(WEBHOOK, [self.spare]),
        ]
        guarded = Workload("guarded", [self.victim], annotations=self.any_class(), is_guarded=True, steps=2)
        return [*self.dice.choices(backends, weights=[2, 2, 1]), guarded]

    def images(self) -> list[Workload]:
        if not self.shape.has_own_images(self.victim):
            return []
        return [
            Workload("never-pulled", [self.victim], container={"image": RARE_IMAGE, "imagePullPolicy": "Never"}),
            # A registry might have the image.
            Workload("pulled", [self.victim], container={"image": RARE_IMAGE}, unknowable="image"),
        ]

    def homes(self) -> list[str]:
        other = self.dice.choice(self.others)
        choices = [[self.victim], [self.victim, other], [self.victim] * 2, [other]]
        return self.dice.choices(choices, weights=[6, 2, 1, 1])[0]

    def any_class(self) -> dict[str, str]:
        return self.dice.choice([{}, {}, EXTRA, NO_EXTRA])
