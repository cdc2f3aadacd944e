"""The ways to cut a cluster, such as `split:leader+agent`. They name machines by role, because the leader changes."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import combinations

from ..cluster import Cluster
from ..faults import hang, power_cut, severed
from ..machines import Node

DEATHS = {"power-cut": power_cut, "hang": hang}


def cases(names: list[str]) -> list[str]:
    """Returns the cuts of these machines that differ in more than names. A witness has no pod to lose."""
    roles = ["leader"] + [{"s": "follower", "w": "witness"}.get(name[0], "agent") for name in names[1:]]
    return [case for case in dict.fromkeys(cases_of(roles)) if "witness" not in case]


def cases_of(roles: list[str]) -> Iterator[str]:
    # A split is named after its smaller side, or after the leader's half.
    for size in range(1, len(roles) // 2 + 1):
        for side in combinations(roles, size):
            if 2 * size < len(roles) or "leader" in side:
                yield f"split:{'+'.join(side)}"

    if len(roles) > 2:
        yield from (f"link:{role}" for role in roles[1:])

    # Three machines are the fewest that can replace a dead one's pods.
    if len(roles) == 3:
        dispensable = roles if "agent" not in roles else [role for role in roles if role == "agent"]
        yield from (f"{death}:{role}" for death in DEATHS for role in dispensable)


class Cut:
    """The machines in `side` lose contact with those in `others`."""

    def __init__(self, cluster: Cluster, case: str) -> None:
        self.cluster = cluster
        self.kind, roles = case.split(":")
        leader = cluster.leader()

        unused = {
            "leader": [leader],
            "follower": [server for server in cluster.servers if server is not leader],
            "agent": [node for node in cluster.nodes if node.role == "agent"],
        }
        self.side = [unused[role].pop() for role in roles.split("+")]
        rest = [machine for machine in cluster.machines if machine not in self.side]
        self.others = [leader] if self.kind == "link" else rest

    def __str__(self) -> str:
        return " | ".join(" ".join(node.name for node in nodes) for nodes in (self.side, self.others))

    def applied(self) -> AbstractContextManager[None]:
        if self.kind in DEATHS:
            return DEATHS[self.kind](self.cluster, self.side[0])
        return severed(self.side, self.others)

    def minority(self) -> list[Node]:
        """Returns the machines that a majority has lost. Two halves have no minority, and neither has a broken link."""
        return self.side if 2 * len(self.others) > len(self.cluster.machines) else []

    def replaceable(self) -> list[Node]:
        """Returns the minority, if the majority can also elect a leader."""
        voters = [machine for machine in self.cluster.machines if machine.role != "agent"]
        return self.minority() if 2 * sum(voter in self.others for voter in voters) > len(voters) else []

    def client_of(self, node: Node) -> Node:
        """Returns another machine that still reaches `node`, or else `node` itself."""
        lost = self.others if node in self.side else self.side if node in self.others else []
        return next((other for other in self.cluster.nodes if other is not node and other not in lost), node)
