"""Listed and generated pods end under Phalanx as they do under a kubelet with containerd.

tests/README.md describes the variables PODS_*. Without them, the check replays the answers in `pods/answers.txt`.
"""

import os
import random
import sys
from fnmatch import fnmatch
from pathlib import Path

from harness import Machine
from harness.images import BUSYBOX
from pods import generator, images, listed, nodes
from pods.case import Case
from pods.differences import RULES, check_manual
from pods.judge import Judge, describe
from pods.recording import Recording, bounding_set
from pods.trial import Trial

ROOT = Path(__file__).resolve().parents[2]
ANSWERS = Path(__file__).with_name("pods") / "answers.txt"
GATE_SEEDS = range(1, 101)

RECORD = os.environ.get("PODS_RECORD")
REPLAY = os.environ.get("PODS_REPLAY")
COUNT = os.environ.get("PODS_COUNT")
PATTERNS = os.environ.get("PODS_CASES", "").split()

BASE = [BUSYBOX]
NEEDS = nodes.REFERENCE_PACKAGES if RECORD else []


def check(machine: Machine) -> str:
    check_manual()
    path = ROOT / (RECORD or REPLAY or ANSWERS)
    cases = choose_cases(path)
    archive = machine.work / "images.tar"
    images.save(archive, {name: image for case in cases for name, image in case.images.items()})

    if RECORD:
        record(machine, cases, archive, path)
    recording = Recording.read(path)
    stale = recording.stale(cases)
    assert not stale, f"{path} is stale for {len(stale)} pods, such as {stale[0]}; record it again with PODS_RECORD"

    judge = Judge(recording)
    with nodes.phalanx(machine, archive) as client:
        outcomes = Trial(client, {case.name: judge.expected(case) for case in cases}).run(cases)

    differing = []
    for case in cases:
        if report := judge.differences(case, outcomes[case.name]):
            differing.append(case.name)
            print(f"--- {case.name}", *report, sep="\n    ", file=sys.stderr)
            if PATTERNS:
                print(describe(case), file=sys.stderr)

    if differing:
        # The nodes' logs would only hide the report.
        machine.logs.clear()
        replay = f"PODS_REPLAY={path} PODS_CASES={differing[0]}"
        raise AssertionError(f"{len(differing)} of {len(cases)} pods differ; run one again with {replay}")

    if not (COUNT or REPLAY or PATTERNS):
        unused = sorted(RULES.keys() - judge.rules_used.keys())
        assert not unused, f"no pod shows the intended differences {unused}"
    return f"{recording.versions}: {len(cases)} pods agree, apart from {dict(judge.rules_used)}"


def choose_cases(path: Path) -> list[Case]:
    known = {case.name: case for case in listed.CASES}
    if COUNT:
        assert RECORD, "PODS_COUNT needs PODS_RECORD, a file for the kubelet's answers"
        first = int(os.environ.get("PODS_SEED") or random.randrange(1000, 10**9))
        print(f"PODS_SEED={first}", flush=True)
        names = [generator.name_of(seed) for seed in range(first, first + int(COUNT))]
    elif REPLAY:
        names = list(Recording.read(path).digests)
    else:
        names = [*known, *map(generator.name_of, GATE_SEEDS)]

    names = [name for name in names if any(fnmatch(name, pattern) for pattern in PATTERNS or ["*"])]
    assert names, "PODS_CASES matches no pod"
    return [known.get(name) or generator.generate(name) for name in names]


def record(machine: Machine, cases: list[Case], archive: Path, path: Path) -> None:
    with nodes.kubelet(machine, archive) as client:
        outcomes = Trial(client, {}).run(cases)

    digests = {case.name: case.digest for case in cases}
    if PATTERNS and path.exists():
        earlier = Recording.read(path)
        digests = earlier.digests | digests
        outcomes = earlier.outcomes | outcomes
    Recording(nodes.reference_versions(), bounding_set(), digests, outcomes).write(path)
