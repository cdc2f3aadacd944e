"""The faults of machines and their network. Each lasts as long as its context."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from harness import run, wait

from .cluster import Cluster, url
from .machines import Node, uptime

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
# Withdrawing a proof needs a quorum while its machine is off, so two at once could wait for each other.
PROVING = threading.Lock()


@contextmanager
def power_cut(_: Cluster, node: Node) -> Iterator[None]:
    node.pull_plug()
    yield
    node.power_on()
    node.wait_for_login()


@contextmanager
def proven_death(cluster: Cluster, node: Node) -> Iterator[None]:
    with PROVING, power_cut(cluster, node):
        wait("the proof", lambda: set_proof(cluster, node, True))
        yield
        wait("its withdrawal", lambda: set_proof(cluster, node, False))


def set_proof(cluster: Cluster, node: Node, is_dead: bool) -> bool:
    path = url("Node", name=node.name)
    item = cluster.ask("GET", path).body
    taints = [taint for taint in item["spec"].get("taints", []) if taint["key"] != OUT_OF_SERVICE]
    item["spec"]["taints"] = taints + [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}] * is_dead
    return cluster.ask("PUT", path, item).accepted


@contextmanager
def hang(_: Cluster, node: Node) -> Iterator[None]:
    began = uptime()
    node.freeze(True)
    try:
        yield
    finally:
        node.freeze(False)
        node.hangs.append((began, uptime()))


@contextmanager
def pause(cluster: Cluster, node: Node) -> Iterator[None]:
    """As with a paused virtual machine, not even the kernel answers."""
    with hang(cluster, node), partition(cluster, node):
        yield


@contextmanager
def stall(_: Cluster, node: Node) -> Iterator[None]:
    node.signal(node.role, signal.SIGSTOP)
    yield
    node.signal(node.role, signal.SIGCONT)


@contextmanager
def crash(_: Cluster, node: Node) -> Iterator[None]:
    node.signal(node.role, signal.SIGKILL)
    yield


@contextmanager
def crash_data_plane(_: Cluster, node: Node) -> Iterator[None]:
    node.signal("data-plane", signal.SIGKILL)
    yield


@contextmanager
def stop(_: Cluster, node: Node) -> Iterator[None]:
    node.run("systemctl stop phalanx")
    yield
    node.run("systemctl start phalanx")


@contextmanager
def freeze_disk(_: Cluster, node: Node) -> Iterator[None]:
    run("fsfreeze", "--freeze", node.disk)
    try:
        yield
    finally:
        run("fsfreeze", "--unfreeze", node.disk)


@contextmanager
def partition(_: Cluster, node: Node) -> Iterator[None]:
    yield from drop(node, f"iifname {node.name}", f"oifname {node.name}")


@contextmanager
def deafness(_: Cluster, node: Node) -> Iterator[None]:
    yield from drop(node, f"oifname {node.name} iifname != wire")


@contextmanager
def broken_link(cluster: Cluster, node: Node) -> Iterator[None]:
    other = next(server for server in [cluster.leader(), *cluster.servers] if server is not node)
    yield from drop(node, f"iifname {node.name} oifname {other.name}")


@contextmanager
def packet_loss(_: Cluster, node: Node) -> Iterator[None]:
    yield from drop(node, *(f"{side} {node.name} numgen random mod 100 < 30" for side in ("iifname", "oifname")))


@contextmanager
def severed(side: list[Node], others: list[Node]) -> Iterator[None]:
    """The check itself still reaches both groups."""
    pairs = [(one.name, other.name) for one in side for other in others]
    pairs += [(target, source) for source, target in pairs]
    yield from drop(side[0], *(f"iifname {source} oifname {target}" for source, target in pairs))


def drop(node: Node, *matches: str) -> Iterator[None]:
    """Makes the switch drop the matching frames."""
    rules = "".join(f"{match} drop; " for match in matches)
    run("nft", f"table bridge {node.name} {{ chain faults {{ type filter hook forward priority 0; {rules}}}; }}")
    yield
    run("nft", f"delete table bridge {node.name}")


FAULTS = [power_cut] * 3 + [crash] * 2 + [proven_death, hang, stall, crash_data_plane, stop, freeze_disk]
FAULTS += [partition, deafness, broken_link, packet_loss]
# After these, a machine serves nothing and closes no connection.
SILENT_FAULTS = [power_cut, hang, partition]
