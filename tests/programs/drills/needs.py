"""Generates an application whose parts need each other: a Helm chart with quorums, and a Compose project.

Each program needs exactly what its source declares, so a request fails if and only if a declared need is unmet.
"""

from dataclasses import dataclass, field
from random import Random

from comparison.values import Object

from .plan import EXTRA, FIRST, LAST, NO_EXTRA, Plan, Shape, Workload


@dataclass
class Part(Workload):
    is_compose: bool = False
    # How many of its replicas must be running for any to serve. Zero if they do not ask each other.
    quorum: int = 0
    # The spec of its disruption budget, without the selector.
    budget: Object = field(default_factory=dict)
    # It declares these with `required: false`, and does not call them.
    optional: list[str] = field(default_factory=list)
    # On the workload instead of its pods.
    own_annotations: dict[str, str] = field(default_factory=dict)

    def need(self) -> str:
        """Names the kind of fault, if its forecast is too good."""
        if self.needs:
            return "dependency"
        if self.quorum:
            return "budget" if self.budget else "majority"
        return "replicas"


class ApplicationPlan(Plan):
    def __init__(self, seed: int, victim: str) -> None:
        self.dice = Random(f"application:{seed}:{victim}")
        self.shape = Shape.of(seed)
        self.victim = victim
        self.others = [node for node in self.shape.nodes if node != victim]
        self.dice.shuffle(self.others)
        self.spare = self.others[0]
        self.barriers = {}

        self.parts = [*self.singles(), *self.quorums(), *self.project()]
        self.workloads = [*self.parts]

    def singles(self) -> list[Part]:
        """Their remedies change fields that the chart sets, and fields that it does not."""
        home = [self.victim]
        return [
            Part(FIRST, home, annotations=EXTRA),
            Part(LAST, home, annotations=NO_EXTRA),
            Part("single", home),
            Part("opted-out", home, own_annotations=NO_EXTRA),
            self.dice.choice(
                [
                    Part("recreate", home, spec={"strategy": {"type": "Recreate"}}),
                    Part("stateful", home, "StatefulSet"),
                    Part("together", home * 2),
                ]
            ),
        ]

    def quorums(self) -> list[Part]:
        pair = [self.victim, self.spare]
        crowded = [self.victim, *pair]
        spread = [self.victim, *self.others[:2]]
        members = self.dice.choice([pair, crowded, [self.victim] * 2 + spread])

        budgets: list[Object] = [{"minAvailable": 2}, {"maxUnavailable": 1}, {"minAvailable": "60%"}]
        stricter = [Part("strict", crowded, "StatefulSet", quorum=2, budget=self.dice.choice(budgets))]
        # Half of them remain, so only the budget shows that they are too few.
        stricter.append(Part("strict", pair, "StatefulSet", quorum=2, budget={"minAvailable": 2}))

        survivors = [
            Part("survivor", spread, "StatefulSet", quorum=2),
            Part("survivor", pair, "StatefulSet", quorum=1, budget={"minAvailable": 1}),
        ]
        return [
            Part("majority", members, "StatefulSet", quorum=len(members) // 2 + 1),
            self.dice.choice(stricter),
            # Its members take a vote to notice a replacement.
            Part("pool", self.dice.choice([pair, crowded]), quorum=2, budget={"minAvailable": 2}, steps=2),
            self.dice.choice(survivors),
        ]

    def project(self) -> list[Part]:
        """Lists each service after its dependencies."""
        parts = [
            Part("db", [self.victim], is_compose=True, has_claim=True),
            Part("cache", [self.victim], is_compose=True),
            Part("search", [self.victim, self.spare], is_compose=True),
        ]

        def add(name: str, needs: list[str]) -> None:
            homes = self.dice.choice([[self.spare], [self.victim, self.spare]])
            # Whatever it needs must exist when its first replica starts.
            if any(self.victim not in part.homes for part in parts if part.name in needs):
                homes = [self.spare]

            optional = [] if "db" in needs else self.dice.choice([[], ["db"]])
            parts.append(Part(name, homes, is_compose=True, needs=needs, optional=optional))

        add("orders", ["db"])
        add("carts", self.dice.choice([["cache"], ["cache", "search"]]))
        add("site", self.dice.sample(["orders", "carts", "search"], self.dice.randint(1, 2)))
        return parts
