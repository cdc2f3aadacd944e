"""The nodes and their parts in the soak. A restart hides a leak, so only one node is ever killed."""

import json

from harness import Cluster

LEADER, FOLLOWER, VICTIM, AGENT = NODES = ["n1", "n2", "n3", "n4"]
SERVERS = [LEADER, FOLLOWER, VICTIM]


def pid(cluster: Cluster, node: str) -> int:
    return int(json.loads((cluster.directory / "nodes" / node / "run.json").read_text())["pid"])
