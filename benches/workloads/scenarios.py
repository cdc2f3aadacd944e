"""The workloads, each on a new cluster. Only counts that hardly depend on the machine have a limit."""

import base64
import os
import re
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from comparison.client import Client
from drills.cluster import Cluster, url
from drills.manifests import new
from harness import Machine, wait
from harness.machine import is_ready
from pods import PODS, PORT, changes, deploy, remove, start_cluster, stream
from usage import Usage, observe, own_memory_bytes

# The work that follows the start of a pod is done after this time.
SETTLE_SECONDS = 5
# The probes' default period.
IDLE_SECONDS = 10
SMALL_WRITES = 12_000
FLUSH_SECONDS = 0.25
# A new node has a longer timeout for eight heartbeats of 150 ms. The pauses exceed that, and spread over one heartbeat.
FAILOVER_PAUSES = (1.5, 1.53, 1.56, 1.59, 1.62)
FAILOVER_REPLICAS = 4


@dataclass(frozen=True)
class Row:
    title: str
    value: float
    without: float | None = None
    limit: float | None = None

    @property
    def is_exceeded(self) -> bool:
        return self.limit is not None and self.value > self.limit

    def __str__(self) -> str:
        figures = ["" if x is None else f"{float(f'{x:.3g}'):,g}" for x in (self.value, self.without, self.limit)]
        return f"| {self.title} | {' | '.join(figures)} | {'EXCEEDED' if self.is_exceeded else ''} |"


def storage(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine)
    fill = "for d in $(seq 50); do mkdir /cache/$d; cd /cache/$d; touch $(seq 100); done"
    probe = {"tcpSocket": {"port": PORT}, "periodSeconds": 1, "failureThreshold": 120}

    percents = []
    for limits in ({"ephemeral-storage": "100Mi"}, {}):
        deploy(cluster, "files", 10, fill, startupProbe=probe, resources={"limits": limits})
        time.sleep(SETTLE_SECONDS)
        percents.append(observe(machine.work, 2 * IDLE_SECONDS).core_percent)
        remove(cluster, "files")
    yield Row("Ten idle pods with a storage limit: CPU, % of a core", *percents)


def logs(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine)
    deploy(cluster, "silent", 10)
    time.sleep(SETTLE_SECONDS)
    without = observe(machine.work, IDLE_SECONDS)

    with ExitStack() as followers:
        for pod in 5 * cluster.items("v1", "Pod", "default"):
            log = followers.enter_context(stream(cluster, f"{PODS}/{pod['metadata']['name']}/log?follow=true"))
            assert log.readline() == b"started\n"
        used = observe(machine.work, IDLE_SECONDS)

    yield Row("Fifty silent `logs -f`: CPU, % of a core", used.core_percent, without.core_percent)
    yield Row("The same: wakeups a second", used.wakeups_per_second, without.wakeups_per_second, limit=400)


def probes(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine)
    probe = {"exec": {"command": ["true"]}, "timeoutSeconds": 9}

    def idle(**settings: object) -> Usage:
        deploy(cluster, "probed", 20, **settings)
        time.sleep(SETTLE_SECONDS)
        periods = [observe(machine.work, IDLE_SECONDS) for _ in range(3)]
        remove(cluster, "probed")

        # Probes run in every period, but a young node also has writes that do not recur.
        return min(periods, key=lambda usage: usage.written_mb_per_day)

    without = idle()
    used = idle(readinessProbe=probe, livenessProbe=probe)
    yield Row("Twenty pods with two exec probes: CPU, % of a core", used.core_percent, without.core_percent)
    yield Row("The same: MB written a day", used.written_mb_per_day, without.written_mb_per_day, limit=400)


def snapshots(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine)
    client = Client.from_kubeconfig(cluster.kubeconfig)
    [directory] = cluster.directory.glob("**/store/snapshots")

    def sizes() -> dict[Path, int]:
        found = {}
        for file in directory.glob("*.snapshot"):
            with suppress(FileNotFoundError):  # A newer one has replaced it.
                found[file] = file.stat().st_size
        return found

    def write_secret(method: str, number: int) -> None:
        name = f"large-{number % 100}"
        secret = new("v1", "Secret", name, data={"key": base64.b64encode(os.urandom(750_000)).decode()})
        client.require(method, url("v1", "Secret", "default") + (f"/{name}" if method == "PUT" else ""), secret)

    for number in range(100):
        write_secret("POST", number)

    # The count starts at a snapshot of all Secrets, so that their own log does not cause the next one.
    for number in range(300):
        if any(size > 100e6 for size in sizes().values()):
            break
        write_secret("PUT", number)
    else:
        raise AssertionError(f"no snapshot has all Secrets: {sizes()}")
    earlier = sizes()

    # With one client, each write has its own log entry.
    leases = url("coordination.k8s.io/v1", "Lease", "default")
    lease = client.require("POST", leases, new("coordination.k8s.io/v1", "Lease", "leader", spec={}))
    written: dict[Path, int] = {}
    for number in range(SMALL_WRITES):
        lease = client.require("PUT", f"{leases}/leader", lease | {"spec": {"leaseTransitions": number}})
        written |= sizes()

    time.sleep(SETTLE_SECONDS)
    wait("the snapshot in progress", lambda: not list(directory.glob("*.tmp")))
    total = sum(size for file, size in (written | sizes()).items() if file not in earlier)
    yield Row(f"{SMALL_WRITES:,} small writes beside 100 MB of Secrets: MB of snapshots", total / 1e6, limit=20)


def flushes(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine)
    deploy(cluster, "first", 1)

    # With the seccomp filter, strace does not slow down the other system calls.
    trace = machine.work / "flushes"
    calls = "fsync,fdatasync,syncfs,sync_file_range"
    delay = [f"--trace={calls}", f"--inject={calls}:delay_exit={FLUSH_SECONDS}s", "--seccomp-bpf"]
    strace = ["strace", "--daemonize", "--follow-forks", "--timestamps=unix,us", f"--output={trace}", *delay]
    cluster.phalanx("chaos", "stop", "n1")
    assert machine.start(*strace, machine.phalanx, "--dir", cluster.directory, "chaos", "start", "n1").wait() == 0
    deploy(cluster, "second", 1)

    for title, replicas, limit in (("one pod waits", 1, 16), ("twenty pods wait", 20, 42)):
        time.sleep(SETTLE_SECONDS)
        started = time.time()
        deploy(cluster, f"web-{replicas}", replicas)
        yield Row(f"Flushes that {title} for", serial_flushes(trace, started, time.time()), limit=limit)


def serial_flushes(trace: Path, start: float, end: float) -> int:
    """Counts the longest series of flushes in which each began after the previous one had ended."""
    count = 0
    for began in sorted(map(float, re.findall(r"^\d+ +([\d.]+) \w+\(", trace.read_text(), re.MULTILINE))):
        if start <= began <= end - FLUSH_SECONDS:
            count += 1
            start = began + FLUSH_SECONDS
    assert count, "strace saw no flush"
    return count


def memory(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine)

    # The first pods also pay for what all later ones share.
    totals = []
    for name, replicas in (("first", 5), ("more", 40)):
        deploy(cluster, name, replicas)
        time.sleep(SETTLE_SECONDS)
        totals.append(own_memory_bytes())

    # The limit is for an optimized build. A development build needs about three times as much.
    yield Row("Memory of Phalanx for each pod, MB", (totals[1] - totals[0]) / replicas / 1e6, limit=4)


def failover(machine: Machine) -> Iterator[Row]:
    cluster = start_cluster(machine, nodes=3)
    for title, prelude in (("at once", "true"), ("after 1.5 s", "sleep 1.5")):
        seconds = statistics.median(unplug(cluster, prelude, pause) for pause in FAILOVER_PAUSES)
        yield Row(f"Node unplugged, until Ready with a program that listens {title}: p50, ms", 1000 * seconds)


def unplug(cluster: Cluster, prelude: str, pause: float) -> float:
    """Starts replicas on n3 and unplugs it. Returns the seconds until as many are Ready on other nodes."""
    probe = {"httpGet": {"port": PORT, "path": "/etc/passwd"}}
    cluster.phalanx("cordon", "n1", "n2")
    deploy(cluster, "web", FAILOVER_REPLICAS, prelude, readinessProbe=probe)
    cluster.phalanx("uncordon", "n1", "n2")
    time.sleep(pause)

    with stream(cluster, f"{PODS}?watch=true&fieldSelector=spec.nodeName!=n3") as watch:
        command = cluster.machine.start(cluster.machine.phalanx, "--dir", cluster.directory, "chaos", "unplug", "n3")
        ready = set()
        for pod in filter(is_ready, changes(watch)):
            ready.add(pod["metadata"]["name"])
            if len(ready) == FAILOVER_REPLICAS:
                break
        ended = time.time()

    # The command creates this file just before the fault, so its own start does not count.
    assert command.wait() == 0
    [marker] = cluster.directory.glob("*/n3/unplugged")
    seconds: float = ended - marker.stat().st_mtime

    cluster.phalanx("chaos", "start", "n3")
    remove(cluster, "web")
    return seconds


SCENARIOS: dict[str, Callable[[Machine], Iterator[Row]]] = {
    scenario.__name__: scenario for scenario in (storage, logs, probes, snapshots, flushes, memory, failover)
}
