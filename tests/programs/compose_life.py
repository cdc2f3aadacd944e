"""Seeded projects live the same life under Docker Compose and under Phalanx.

LIFE_SEEDS lists the seeds. With LIFE_MUST_FIND, the check instead passes once it has found the faults listed there.
"""

import os
import signal
import sys

from harness import Machine
from life.differences import check_manual
from life.docker import Docker
from life.engine import COMPOSE, DOCKER, Engine
from life.judge import Judge
from life.phalanx import Phalanx
from life.plan import life_cycle

NEEDS = [DOCKER, COMPOSE]
# Together, they need every rule of `differences`.
SEEDS = "7 2"


def check(machine: Machine) -> str:
    check_manual()
    seeds = [int(seed) for seed in os.environ.get("LIFE_SEEDS", "").split() or SEEDS.split()]
    faults = set(os.environ.get("LIFE_MUST_FIND", "").split())
    for name in [name for name in os.environ if name.startswith(("COMPOSE_", "DOCKER_"))]:
        del os.environ[name]

    engine = Engine(machine)
    try:
        engine.start()
        judge = Judge(Docker(engine), Phalanx(machine))
        result = find(judge, seeds[0], faults) if faults else agree(judge, seeds)
    finally:
        engine.stop(signal.SIGKILL)

    return f"Docker {DOCKER.version('docker.io')}, Compose {COMPOSE.version('docker-compose')}: {result}"


def agree(judge: Judge, seeds: list[int]) -> str:
    failed = []
    for seed in seeds:
        judge.phalanx.create()
        if not passes(judge, seed):
            failed.append(seed)
        judge.phalanx.erase()
        judge.docker.erase()

    assert not failed, f"the life cycles of the seeds {failed} differ"
    return f"the seeds {seeds} agree, apart from {dict(judge.rules_used)}"


def passes(judge: Judge, seed: int) -> bool:
    steps = life_cycle(seed)
    for step in steps:
        print(f"seed {seed}: {step}", flush=True)
        try:
            problems = [str(finding) for finding in judge.take(step)]
        except AssertionError as error:
            problems = [str(error)]

        if problems:
            print(f"--- LIFE_SEEDS={seed} fails after these steps", *steps[: step.number], sep="\n", file=sys.stderr)
            print("--- compose.yaml", step.file(), "--- differences", *problems, sep="\n", file=sys.stderr)
            print("--- pods", judge.phalanx.cluster.kubectl("get", "pods", check=False), sep="\n", file=sys.stderr)
            return False
    return True


def find(judge: Judge, seed: int, faults: set[str]) -> str:
    judge.phalanx.create()

    missing = set(faults)
    for step in life_cycle(seed):
        for finding in judge.take(step):
            if finding.fault in missing:
                print(f"seed {seed}: {step}: {finding}", flush=True)
                missing.remove(finding.fault)
        if not missing:
            return f"found {', '.join(sorted(faults))}"

    raise AssertionError(f"seed {seed} did not find {', '.join(sorted(missing))}")
