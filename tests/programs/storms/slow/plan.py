"""Turns STORM_EVENTS and the seed into cases, such as `disk:full:volume:reboot`, and runs them."""

import os
import shutil
import signal
import time
from random import Random

from harness import Machine, run, wait
from harness.hosts import Hosts

from .events import EVENTS, NETWORKS
from .judge import Judge
from .machine import AgingNode
from .site import Site, each
from .status import complaints

REBOOTS = {"reboot": AgingNode.shut_down, "power-cut": AgingNode.pull_plug}
NO_REBOOT = "stay"
START_SECONDS_MAX = 600


def cases(selection: str, seed: int) -> list[str]:
    dice = Random(seed)
    wanted = selection.split()
    if wanted == ["all"]:
        variants = [f"{event}:{value}" for event, (_, parameters) in EVENTS.items() for value in parameters[0]]
        wanted = [f"{variant}:{end}" for variant in variants for end in (NO_REBOOT, dice.choice(list(REBOOTS)))]
        dice.shuffle(wanted)
    return [complete(case, dice) for case in wanted]


def complete(case: str, dice: Random) -> str:
    """Chooses the parameters that a case omits."""
    event, *given = case.split(":")
    assert event in EVENTS, f"STORM_EVENTS has no event {event}; choose from {', '.join(EVENTS)}"

    parameters = [*EVENTS[event][1], [NO_REBOOT, *REBOOTS]]
    chosen = [dice.choice([value for value in values if value in given] or values) for values in parameters]
    assert set(given) <= set(chosen), f"{case} may have one value from each of {parameters}"
    return ":".join([event, *chosen])


def check(machine: Machine, selection: str, seed: int) -> str:
    names = os.environ.get("STORM_MACHINES", "s1").split()
    planned = cases(selection, seed)
    for network in NETWORKS:
        run("ip", "address", "replace", f"{network}.1/24", "dev", "eth0")

    # The time limit of a check applies to each case.
    limit_seconds = signal.alarm(0)
    failed = []
    site = None
    with Hosts(machine) as hosts:
        try:
            for case in planned:
                signal.alarm(limit_seconds)
                site = site or found_site(hosts, names)
                if not passes(site, case, seed):
                    failed.append(case)
                    site.discard()
                    site = None
        finally:
            if logs := os.environ.get("STORM_LOGS"):
                ignored = shutil.ignore_patterns("image")
                shutil.copytree(hosts.directory / "shared", logs, ignore=ignored, dirs_exist_ok=True)

    replay = f"STORM_SEED={seed} STORM_MACHINES='{' '.join(names)}' STORM_EVENTS='{' '.join(failed)}'"
    assert not failed, f"{len(failed)} of {len(planned)} slow events failed: {replay}"
    return f"seed {seed}, {len(planned)} slow events on {', '.join(names)}"


def found_site(hosts: Hosts, names: list[str]) -> Site:
    site = Site(hosts, names)
    site.install()

    judge = Judge(site)
    wait("the application's first start", lambda: not judge.outage(), START_SECONDS_MAX)
    judge.expect_health()
    each(site.nodes, lambda node: run("sync", "--file-system", node.disk))
    return site


def passes(site: Site, case: str, seed: int) -> bool:
    site.note(f"{case} begins")
    site.is_renumbered = False
    began = time.monotonic()
    judge = Judge(site)
    try:
        with site.customers.writing("orders"):
            # A case makes the same choices when it is replayed alone.
            perform(judge, case, Random(f"{seed} {case}"))
    except (AssertionError, OSError) as error:
        judge.report(str(error))
        site.note(site.first.attempt("get pods,events --all-namespaces --output wide").stdout)
    judge.inspect_machines()

    verdict = "failed" if judge.findings else "passed"
    remedies = ", ".join(judge.operator.followed) or "no remedy"
    summary = f"{case} {verdict} in {time.monotonic() - began:.0f} s, with {remedies}"
    print(summary, *judge.findings, sep="\n    ", flush=True)
    return not judge.findings


def perform(judge: Judge, case: str, dice: Random) -> None:
    site = judge.site
    event, *values, ending = case.split(":")

    with EVENTS[event][0](judge, dice, *values) as nodes:
        site.note(f"it has happened to {[node.name for node in nodes]}")
        seemed_well = False
        if ending in REBOOTS:
            seemed_well = not complaints(site)
            site.note(ending)
            each(nodes, REBOOTS[ending])
            site.power_on(nodes)

        judge.expect_service()
        if seemed_well and judge.operator.followed:
            judge.report("the reboot needed a remedy, although `status` was clean before it")
        site.note("the application serves")

    judge.expect_health()
