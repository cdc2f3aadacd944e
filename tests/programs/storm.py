"""Random operations under random faults, on five machines with systemd, containers and disks of their own.

First, a real application goes through false alarms and a power loss. After each round, every machine is compared with
the API. Then one machine falls silent under visitors. STORM_SEED fixes the plan, but not the timing, and STORM_ROUNDS
sets the length. The directory STORM_LOGS receives the logs. STORM_PLANT plants a fault that the check must catch.

With STORM_EVENTS, it runs the slow events of `storms.slow` instead, on the machines that STORM_MACHINES names. With
STORM_CUTS, it runs the cases of `storms.cuts` on them, and STORM_MUST_FIND lists violations that it must then find.
"""

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

from application.image import PROGRAMS
from harness import Machine, wait
from harness.hosts import ROOT, Hosts
from harness.images import BUSYBOX
from storms import planted, visitors, workloads
from storms.alarms import raise_false_alarms
from storms.cluster import PUBLIC, Cluster, new, url
from storms.cuts import plan as cuts
from storms.faults import FAULTS, SILENT_FAULTS, power_cut
from storms.history import History
from storms.machines import Node
from storms.operations import OPERATIONS
from storms.outage import lose_power
from storms.slow import plan
from storms.slow.machine import FAKETIME
from storms.state import State
from storms.store import Store

# Without kubectl from conda-forge, which the gate could not install.
BASE = [BUSYBOX]
SLOW_EVENTS = os.environ.get("STORM_EVENTS")
CUTS = os.environ.get("STORM_CUTS")
NEEDS = [ROOT, PROGRAMS, FAKETIME] if SLOW_EVENTS else [ROOT] if CUTS else [ROOT, PROGRAMS]
ROUND_SECONDS = 30
OPERATIONS_PER_ROUND = 16
FAULTS_PER_ROUND = 8
FAULT_SECONDS = [0.3, 0.7, 1.5, 3, 6, 10]
# A Job whose pods have failed backs off.
CONVERGENCE_SECONDS_MAX = 180
# The seed selects the defaults, quick evictions, or resting agents.
SETTINGS = [{}, {"notReadyAfter": "2s", "evictAfter": "2s"}, {"heartbeatsPerSecond": "2"}]


def check(machine: Machine) -> str:
    seed = int(os.environ.get("STORM_SEED", "1"))
    if SLOW_EVENTS:
        return plan.check(machine, SLOW_EVENTS, seed)
    if CUTS:
        return cuts.check(machine, CUTS)

    rounds = int(os.environ.get("STORM_ROUNDS", "4"))
    dice = Random(seed)
    planted_settings = planted.settings()

    with Hosts(machine) as hosts:
        cluster = Cluster(hosts)
        try:
            configure(cluster, planted_settings)
            history = History(cluster)
            store = Store(cluster, history)
            store.load_image()
            store.create()
            raise_false_alarms(store)
            lose_power(store)

            # Not earlier, because quick evictions would make a real failure of every false alarm.
            configure(cluster, SETTINGS[seed % len(SETTINGS)] | planted_settings)
            workloads.create_lasting(cluster)
            converge(cluster, history, "the start")

            for number in range(1, rounds + 1):
                with store.customers.writing("orders"):
                    rage(cluster, history, dice)
                converge(cluster, history, f"round {number}")
                fall_silent(cluster, dice)
                converge(cluster, history, "the return")
                wait("the application to have all orders", store.assert_orders, CONVERGENCE_SECONDS_MAX)
        finally:
            cluster.save_logs()

    orders = len(store.customers.acknowledged["orders"])
    return f"seed {seed}, {rounds} rounds, {len(history.acknowledged)} acknowledged writes, {orders} orders"


def configure(cluster: Cluster, settings: dict[str, str]) -> None:
    def is_applied() -> bool:
        cluster.apply("kube-system", new("ConfigMap", "phalanx-failover", data=settings))
        return cluster.ask("GET", url("ConfigMap", "kube-system", "phalanx-failover")).body.get("data", {}) == settings

    wait("the settings", is_applied)


def rage(cluster: Cluster, history: History, dice: Random) -> None:
    """Runs the steps of one round, which overlap."""

    def perform(step: Callable[[Cluster, Random], None], own: Random) -> None:
        time.sleep(own.uniform(0, ROUND_SECONDS))
        cluster.note(step.__name__)
        step(cluster, own)

    steps = dice.choices(OPERATIONS, k=OPERATIONS_PER_ROUND)
    steps += dice.choices([any_fault, blackout], weights=[20, 1], k=FAULTS_PER_ROUND)
    ended = threading.Event()
    with ThreadPoolExecutor(len(steps) + 1) as threads:
        writer = threads.submit(history.keep_writing, ended)
        try:
            list(threads.map(perform, steps, [Random(dice.random()) for _ in steps]))
        finally:
            ended.set()
        writer.result()


def any_fault(cluster: Cluster, dice: Random) -> None:
    node = dice.choice(cluster.nodes + [cluster.leader()] * 2)
    inject(cluster, dice.choice(FAULTS), node, dice.choice(FAULT_SECONDS))


def blackout(cluster: Cluster, dice: Random) -> None:
    durations = [dice.uniform(1, 5) for _ in cluster.nodes]
    with ThreadPoolExecutor(len(durations)) as threads:
        list(threads.map(partial(inject, cluster, power_cut), cluster.nodes, durations))


def inject(cluster: Cluster, fault: Callable, node: Node, seconds: float) -> None:
    with node.busy:
        cluster.note(f"{fault.__name__} of {node.name} begins")
        with fault(cluster, node):
            time.sleep(seconds)
        cluster.note(f"{fault.__name__} of {node.name} has ended")


def fall_silent(cluster: Cluster, dice: Random) -> None:
    holder = next(server for server in cluster.servers if f" {PUBLIC}/" in server.ip("address"))
    role, node = dice.choice([("holder", holder), ("leader", cluster.leader()), ("agent", cluster.nodes[-1])])
    fault = dice.choice(SILENT_FAULTS)
    what = f"{fault.__name__} of the {role} {node.name}"

    cluster.note(what)
    with ThreadPoolExecutor(1) as thread:
        visits = thread.submit(visitors.last_failure)
        with fault(cluster, node):
            seconds = visits.result()

    print(f"{what}: requests failed for {seconds:.1f} s", flush=True)
    assert seconds < visitors.RECOVERY_SECONDS_MAX, f"requests still failed {seconds:.0f} s after the {what}"


def converge(cluster: Cluster, history: History, after: str) -> None:
    def is_settled() -> bool:
        time.sleep(1.5)  # Listing everything without a pause would starve the cluster.
        problems = State(cluster, history).problems()
        cluster.note(f"problems: {problems[:3]}")
        assert not problems, "\n".join(problems)
        return True

    began = time.monotonic()
    wait("the workloads to be complete", lambda: workloads.create_changing(cluster), CONVERGENCE_SECONDS_MAX)
    wait(f"convergence after {after}", is_settled, CONVERGENCE_SECONDS_MAX)
    print(f"converged {time.monotonic() - began:.0f} s after {after}", flush=True)

    findings = list(dict.fromkeys(history.findings()))
    assert not findings, "\n".join(findings)
