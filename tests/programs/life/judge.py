"""Takes both sides through a life cycle, and compares them after each step."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

from harness import wait

from .differences import RULES, Scene
from .docker import Docker
from .phalanx import Phalanx
from .plan import Action, Place, Role, Step
from .side import Outcome

# Only a failure waits this long.
PAGE_SECONDS_MAX = 20


@dataclass(frozen=True)
class Finding:
    subject: str
    docker: object
    phalanx: object
    # The name of a fault that an earlier release is known to have.
    fault: str | None = None

    def __str__(self) -> str:
        return f"{self.subject}: {self.docker!r} with Docker, {self.phalanx!r} with Phalanx"


class Judge:
    def __init__(self, docker: Docker, phalanx: Phalanx) -> None:
        self.docker = docker
        self.phalanx = phalanx
        self.history: list[Outcome] = []
        self.rules_used: Counter[str] = Counter()

    def take(self, step: Step) -> list[Finding]:
        if step.number == 1:
            self.history = [Outcome([], Counter(), {}, "")]

        with ThreadPoolExecutor() as pool:
            oracle = pool.submit(self.ask_docker, step)
            self.phalanx.take(step)
            theirs = oracle.result()

        ours = wait("Phalanx to settle", lambda: self.phalanx.observe(step))
        if ours.page != theirs.page:
            # Endpoints follow their pods.
            with suppress(AssertionError):
                wait("the page", lambda: self.phalanx.page() == theirs.page, PAGE_SECONDS_MAX)
            ours.page = self.phalanx.page()

        findings = [finding for finding in compare(step, theirs, ours) if finding.docker != finding.phalanx]

        self.phalanx.finish(step, ours)
        self.docker.finish(step, theirs)
        self.history.append(theirs)
        return findings

    def ask_docker(self, step: Step) -> Outcome:
        self.docker.take(step)

        scene = Scene(self.docker, step, self.history)
        for name, rule in RULES.items():
            self.rules_used[name] += len(set(rule(scene)))

        outcome = scene.settle()
        assert step.action is not Action.UP or outcome.page.startswith("web"), f"Docker's page is {outcome.page!r}"
        return outcome


def compare(step: Step, theirs: Outcome, ours: Outcome) -> Iterator[Finding]:
    yield Finding("the page", theirs.page, ours.page)

    for name in sorted(theirs.runs | ours.runs):
        service = step.services.get(name)
        is_plain_task = service and service.role is Role.TASK and service.restart is None
        fault = "repeated-task" if is_plain_task and ours.runs[name] > theirs.runs[name] == 1 else None
        yield Finding(f"runs of {name}", theirs.runs[name], ours.runs[name], fault)

    for name, service in step.services.items():
        yield Finding(f"running containers of {name}", len(theirs.replicas(name)), len(ours.replicas(name)))

        for place in service.places():
            kept = sorted(sorted(files[place]) for files in theirs.replicas(name))
            found = sorted(sorted(files[place]) for files in ours.replicas(name))
            is_lost = found and not set().union(*kept) <= set().union(*found)
            fault = "lost-image-volume" if place is Place.IMAGE and is_lost else None
            yield Finding(f"files of {name} in {place}", kept, found, fault)
