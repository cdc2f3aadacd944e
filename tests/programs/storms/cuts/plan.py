"""Runs the cases that STORM_CUTS selects, one after another, on one cluster."""

import os
import time

from harness import Machine
from harness.hosts import Hosts

from ..cluster import Cluster
from .cut import cases
from .judge import Judge, Violation
from .singles import Singles


def check(machine: Machine, selection: str) -> str:
    names = os.environ.get("STORM_MACHINES", "s1 a1 a2").split()
    assert len(names) > 1 and names[0].startswith("s"), "STORM_MACHINES needs two names or more, and a server first"
    possible = cases(names)
    planned = possible if selection == "all" else selection.split()
    assert set(planned) <= set(possible), f"on {' '.join(names)}, STORM_CUTS can be all, or list {' '.join(possible)}"
    wanted = set(map(Violation, os.environ.get("STORM_MUST_FIND", "").split()))

    with Hosts(machine) as hosts:
        cluster = Cluster(hosts, names)
        try:
            singles = Singles(cluster)
            singles.create()
            violations = {case: perform(singles, case) for case in planned}
            findings = list(singles.history.findings())
        finally:
            cluster.save_logs()

    if wanted:
        expected = ", ".join(sorted(violation.value for violation in wanted))
        assert wanted <= set().union(*violations.values()), f"the cuts did not find all of: {expected}"
        return f"found {expected}"

    failed = [case for case in planned if violations[case]]
    replay = f"STORM_MACHINES='{' '.join(names)}' STORM_CUTS='{' '.join(failed)}'"
    assert not failed, f"{len(failed)} of {len(planned)} cuts failed: {replay}"
    assert not findings, "\n".join(findings)
    return f"{len(planned)} cuts of {', '.join(names)}"


def perform(singles: Singles, case: str) -> set[Violation]:
    began = time.monotonic()
    judge = Judge(singles, case)
    findings = judge.findings()

    summary = f"{case} ({judge.cut}) {'failed' if findings else 'passed'} in {time.monotonic() - began:.0f} s"
    print(summary, *(f"{one.violation.value}: {one.text}" for one in findings), sep="\n    ", flush=True)
    return {finding.violation for finding in findings}
