"""The slow events. Each lasts as long as its context, and yields the machines that a reboot then affects."""

import contextlib
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from random import Random

from application import image
from comparison.values import Object
from harness import run, wait

from ..cluster import name, uid
from .judge import Judge
from .machine import AgingNode
from .site import Site, each, idle_pod

Affected = Iterator[list[AgingNode]]
MIB = 1 << 20
# The router has the first address of each.
NETWORKS = ["192.0.2", "198.51.100", "203.0.113"]
# Certificates are renewed after about 150 days, and expire after 365.
STEP_HOURS = {"hours": (2, 14), "months": (30 * 24, 300 * 24), "years": (400 * 24, 1500 * 24)}
ROUTES = {
    "wider": ["10.0.0.0/8"],
    "everything": ["0.0.0.0/1", "128.0.0.0/1"],
    # Parts of the default ranges of Services and pods.
    "inside": ["10.111.254.0/24", "10.247.254.0/24"],
}


@contextmanager
def disk(judge: Judge, dice: Random, level: str, writer: str) -> Affected:
    """Every disk passes 86% first, where it must be announced."""
    site = judge.site
    node, directory = place_of(site, dice, writer)
    file = directory / "ballast"
    if writer != "pod":
        site.ballast[node] = file

    with judge.undisturbed():
        fill(file, free_bytes=shutil.disk_usage(node.disk).total * 14 // 100)
        judge.expect_announcement(node, "disk")

    if level != "86":
        judge.culprit = "hog" if writer == "pod" else None
        fill(file, free_bytes=dice.randint(20, 90) * MIB if level == "reserve" else 0)
        if judge.culprit:
            judge.expect_eviction()
        judge.observe()

    yield [node]

    if judge.culprit:
        wait("the evicted pod's files to be deleted", lambda: shutil.disk_usage(node.disk).free > 2048 * MIB)
    if writer == "pod":
        wait("the pod's deletion", lambda: site.first.attempt("delete pod hog --ignore-not-found").returncode == 0)


def place_of(site: Site, dice: Random, writer: str) -> tuple[AgingNode, Path]:
    if writer == "volume":
        return next((node, volume) for node in site.nodes for volume in node.home.glob("volumes/*postgres-0"))

    node = dice.choice(site.nodes)
    if writer == "file":
        return node, node.disk / "backups"

    site.apply(idle_pod("hog", node))
    pod = next(pod for pod in site.items("pods") if name(pod) == "hog")
    process = wait("the pod that fills the disk", lambda: site.containers()[uid(pod)])
    return node, Path(f"/proc/{process}/root", dice.choice(["scratch", "tmp"]))


def fill(file: Path, free_bytes: int) -> None:
    """Allocates without writing, so the disk's image stays sparse."""
    with file.open("ab") as opened:
        descriptor = opened.fileno()
        for step in (64 * MIB, MIB, 4096):
            # The file system keeps some of its last blocks.
            with contextlib.suppress(OSError):
                while shutil.disk_usage(descriptor).free - step >= free_bytes:
                    os.posix_fallocate(descriptor, os.fstat(descriptor).st_size, step)

        assert shutil.disk_usage(descriptor).free < free_bytes + 16 * MIB, f"{file} has not filled its disk"
        os.fsync(descriptor)


@contextmanager
def clock(judge: Judge, dice: Random, direction: str, size: str, scope: str) -> Affected:
    """The clock is corrected in the end, which is a step in the other direction."""
    site = judge.site
    nodes = some(site, dice, scope)
    hours = dice.randint(*STEP_HOURS[size]) * (1 if direction == "ahead" else -1)
    site.first.phalanx(f"create cronjob report --image {image.NAME} --schedule '* * * * *' -- true")

    site.note(f"the clock steps by {hours} hours")
    for node in nodes:
        node.set_clock(hours)
    judge.observe()
    # Clocks that agree may well be right.
    if nodes != site.nodes:
        judge.expect_announcement(nodes[0], "clock")

    yield nodes

    judge.expect_clean_status()
    if all(node.offset_hours > 0 for node in site.nodes):
        created = datetime.fromisoformat(next_job(site)["metadata"]["creationTimestamp"])
        assert created.timestamp() > time.time() + 3600, "the clock has not moved"

    for node in nodes:
        node.set_clock(0)
    judge.observe()
    judge.expect_service()
    judge.expect_clean_status()

    next_job(site)
    site.first.phalanx("delete cronjob report")


def next_job(site: Site) -> Object:
    known = set(map(uid, site.items("jobs")))

    def new_jobs() -> list[Object]:
        time.sleep(3)
        return [job for job in site.items("jobs") if uid(job) not in known]

    return wait("the CronJob to run again", new_jobs)[0]


@contextmanager
def late_network(judge: Judge, dice: Random, missing: str, scope: str) -> Affected:
    """After a power cut, the machines are faster than their router."""
    site = judge.site
    nodes = some(site, dice, scope)
    each(nodes, AgingNode.pull_plug)

    for node in nodes:
        node.has_network = False
        node.power_on()
        if missing != "link":
            node.configure("link set eth0 up")
        if missing == "gateway":
            node.configure(f"address add {node.address}/24 dev eth0")
    each(nodes, AgingNode.wait_for_login)
    judge.observe()

    for node in dice.sample(nodes, len(nodes)):
        time.sleep(dice.uniform(0, 10))
        node.has_network = True
        node.connect()
    judge.observe()

    yield nodes


@contextmanager
def route(judge: Judge, dice: Random, target: str, through: str, scope: str) -> Affected:
    """The VPN has an interface and an address of its own, and leads nowhere."""
    nodes = some(judge.site, dice, scope)
    with judge.undisturbed():
        for number, node in enumerate(nodes, start=2):
            gateway = node.gateway
            if through == "vpn":
                gateway = "172.20.0.1"
                node.routes = ["link add name tun0 up type bridge", f"address add 172.20.0.{number}/24 dev tun0"]

            node.routes += [f"route add {network} via {gateway}" for network in ROUTES[target]]
            node.configure(*node.routes)

    yield nodes

    for node in nodes:
        node.remove_routes()


@contextmanager
def renumber(judge: Judge, dice: Random, scope: str, moment: str) -> Affected:
    """All machines move to another network, one gets another address, or each gets that of the next."""
    site = judge.site
    nodes = some(site, dice, scope)
    taken = [node.address for node in site.nodes]
    network = taken[0].rpartition(".")[0]
    if scope == "all":
        network = dice.choice([other for other in NETWORKS if other != network])

    unused = [address for number in range(20, 250) if (address := f"{network}.{number}") not in taken]
    addresses = dice.sample(unused, len(nodes))
    if scope == "shifted":
        addresses = [*taken[1:], addresses[0]]

    site.is_renumbered = True
    site.note(f"the new addresses are {addresses}")
    each(nodes, AgingNode.pull_plug if moment == "off" else AgingNode.disconnect)
    for node, address in zip(nodes, addresses, strict=True):
        node.address = address
    if moment == "off":
        site.power_on(nodes)
    else:
        each(nodes, AgingNode.connect)

    # A DHCP client would announce its address.
    run("ip", "neighbor", "flush", "all")
    judge.observe()

    yield nodes


def some(site: Site, dice: Random, scope: str) -> list[AgingNode]:
    return [dice.choice(site.nodes)] if scope == "one" else site.nodes


SCOPES = ["one", "all"]
# Each event with the values of its parameters.
EVENTS = {
    "disk": (disk, [["86", "reserve", "full"], ["volume", "file", "pod"]]),
    "clock": (clock, [["ahead", "behind"], list(STEP_HOURS), SCOPES]),
    "late-network": (late_network, [["address", "link", "gateway"], SCOPES]),
    "route": (route, [list(ROUTES), ["router", "vpn"], SCOPES]),
    "renumber": (renumber, [[*SCOPES, "shifted"], ["running", "off"]]),
}
