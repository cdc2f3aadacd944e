"""Phalanx pulls what containerd pulls, with the same requests, from mocks of the large registries and from a real one.

PULLS_ANSWERS selects containerd's side:

    live      (default) containerd answers the recorded cases again, and both clients then pull new ones
    recorded  only its recorded answers are used, so containerd is not needed
    record    containerd's answers replace the recorded ones, and are then used

PULLS_SEEDS replaces the recorded or the new cases with others: `58` or `1000..1500`. PULLS_SHOWN limits the differences
that are printed.
"""

import os
import random
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote_plus

from harness import Machine
from harness.certificates import OPENSSL
from harness.docker_registry import REGISTRY, DockerRegistry
from harness.packages import CONTAINERD
from pulling import answers, registries, server
from pulling.answers import Answer, Failed
from pulling.cases import TAG, Case, Login, generate
from pulling.clients import Containerd, Phalanx
from pulling.differences import compare
from pulling.images import ZSTD
from pulling.mock import SIGNATURE, Mock, not_found
from pulling.registries import Access, Registry
from pulling.server import Request, Response
from pulling.tokens import SECRETS, TOKEN_PREFIX

MODE = os.environ.get("PULLS_ANSWERS", "live")
BASE = [OPENSSL, REGISTRY, ZSTD]
NEEDS = [] if MODE == "recorded" else [CONTAINERD]

# Enough for each trouble at each registry.
RECORDED_SEEDS = range(351)
NEW_CASES = 1_300
SHOWN_MAX = int(os.environ.get("PULLS_SHOWN", "20"))
HIDDEN = [form for secret in (*SECRETS.values(), SIGNATURE, TOKEN_PREFIX) for form in (secret, quote_plus(secret))]


class Bench:
    """Runs cases. Each registry has one at a time, so that every request to its hosts belongs to that case."""

    def __init__(self, machine: Machine) -> None:
        self.mocks: dict[str, Mock] = {}
        self.real: dict[str, DockerRegistry] = {}
        for registry in registries.ALL:
            if registry.real_port:
                real = DockerRegistry(f"127.0.0.1:{registry.real_port}", registry.access == Access.PASSWORD)
                real.start(machine)
                self.real[registry.name] = real

        server.serve(machine.work, [host for registry in registries.ALL for host in registry.hosts], self.respond)

    def ask(self, client: Containerd | Phalanx, cases: list[Case]) -> list[tuple[Answer, str]]:
        """Returns the answer and the error message of each case."""

        def pull_from(registry: Registry) -> dict[int, tuple[Answer, str]]:
            return {case.seed: self.pull(client, case) for case in cases if case.registry is registry}

        with ThreadPoolExecutor(len(registries.ALL)) as pool:
            results = {seed: result for some in pool.map(pull_from, registries.ALL) for seed, result in some.items()}
        return [results[case.seed] for case in cases]

    def pull(self, client: Containerd | Phalanx, case: Case) -> tuple[Answer, str]:
        mock = Mock(case)
        self.mocks.update(dict.fromkeys(case.registry.hosts, mock))
        if real := self.real.get(case.registry.name):
            push(real, case)
        if case.is_cached:
            client.pull(case, Login.RIGHT)

        mock.begin()
        result = client.pull(case, case.login)
        return Answer.of(case, result, list(mock.log)), result.message if isinstance(result, Failed) else ""

    def respond(self, request: Request) -> Response:
        mock = self.mocks[request.host]
        # A request of a failed pull can arrive after the next one has begun.
        named = re.search(r"case-(\d+)", request.path + request.parameter("scope"))
        return not_found() if named and int(named[1]) != mock.case.seed else mock.respond(request)


def check(machine: Machine) -> str:
    assert MODE in ("live", "recorded", "record"), f"PULLS_ANSWERS is {MODE}, but must be live, recorded or record"
    bench = Bench(machine)
    recorded = [generate(seed) for seed in RECORDED_SEEDS]

    if MODE == "record":
        again = bench.ask(Containerd(machine), recorded)
        answers.save([(case, answer) for case, (answer, _) in zip(recorded, again, strict=True)])

    if MODE == "live":
        first = random.randrange(len(RECORDED_SEEDS), 1 << 30)
        seeds = chosen_seeds() or range(first, first + NEW_CASES)
        cases = [generate(seed) for seed in seeds]
        containerd = Containerd(machine)
        if not chosen_seeds():
            confirm_recording(recorded, [answer for answer, _ in bench.ask(containerd, recorded)])
        expected = [answer for answer, _ in bench.ask(containerd, cases)]
        source = f"containerd {CONTAINERD.version('containerd')}"
    else:
        seeds = chosen_seeds() or RECORDED_SEEDS
        cases = [generate(seed) for seed in seeds]
        expected = answers.load(cases)
        source = "containerd's recorded answers"

    found = bench.ask(Phalanx(machine), cases)
    reports = [judge(case, answer, *result) for case, answer, result in zip(cases, expected, found, strict=True)]
    require_none(reports, f"pulls of the seeds {seeds.start}..{seeds.stop} differ from containerd's")
    return f"{source}, docker-registry {REGISTRY.version('docker-registry')}, seeds {seeds.start}..{seeds.stop}"


def chosen_seeds() -> range | None:
    first, _, end = os.environ.get("PULLS_SEEDS", "").partition("..")
    return range(int(first), int(end or int(first) + 1)) if first else None


def confirm_recording(cases: list[Case], live: list[Answer]) -> None:
    reports = [
        "" if old == new else f"seed {case.seed}: {case}\n  recorded: {old}\n  live:     {new}"
        for case, old, new in zip(cases, answers.load(cases), live, strict=True)
    ]
    require_none(reports, "answers of containerd have changed; review them with PULLS_ANSWERS=record")


def judge(case: Case, expected: Answer, found: Answer, message: str) -> str:
    """Describes what is wrong with Phalanx's answer, if anything."""
    lines = compare(case, expected, found)
    if any(secret in message for secret in HIDDEN):
        lines.append("+ the error shows a secret")
    return "\n    ".join([f"seed {case.seed}: {case}", *lines, message]) if lines else ""


def require_none(reports: list[str], summary: str) -> None:
    problems = list(filter(None, reports))
    for problem in problems[:SHOWN_MAX]:
        print(problem, file=sys.stderr)
    assert not problems, f"{len(problems)} of {len(reports)} {summary}"


def push(registry: DockerRegistry, case: Case) -> None:
    for digest, part in case.image.parts.items():
        if part.is_manifest:
            reference = TAG if part is case.image.top else digest
            registry.push_manifest(case.repository, reference, part.media_type, part.content)
        else:
            registry.push_blob(case.repository, digest, part.content)
