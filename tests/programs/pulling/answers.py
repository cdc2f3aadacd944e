"""What a client did in a case, in a form that depends neither on the machine nor on timing."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from .cases import Case
from .images import FIRST_LAYER, role_of
from .server import UNREACHABLE

RECORDING = Path(__file__).with_name("containerd.jsonl")


class Exchange(NamedTuple):
    method: str
    host: str
    target: str
    credentials: str
    status: int

    def __str__(self) -> str:
        return " ".join(filter(None, map(str, self)))

    @classmethod
    def parse(cls, text: str) -> "Exchange":
        method, host, target, *credentials, status = text.split()
        return cls(method, host, target, "".join(credentials), int(status))

    @property
    def layer(self) -> str:
        """The name of the layer that is requested, if any."""
        found = re.search(r"/([\w-]*layer[\w-]+)", self.target)
        return found[1] if found else ""


class Pulled(NamedTuple):
    # The digest that a pod's `imageID` shows, and that of the image's configuration.
    digest: str
    config: str


class Failed(NamedTuple):
    message: str


@dataclass(frozen=True)
class Answer:
    # The names of the parts in `Pulled`. Empty after a failure.
    pulled: list[str]
    # The hosts that the error names, apart from the one in the image's name.
    blamed: list[str]
    exchanges: list[Exchange]

    @classmethod
    def of(cls, case: Case, result: Pulled | Failed, log: list[Exchange]) -> "Answer":
        if isinstance(result, Failed):
            return cls([], hosts_in(case, result.message), in_order(log, has_failed=True))

        names = [case.image.parts[digest].name for digest in result]
        return cls(names, [], in_order(log, has_failed=False))

    @property
    def outcome(self) -> str:
        return f"pulled {' with '.join(self.pulled)}" if self.pulled else f"failed, naming {self.blamed}"


def hosts_in(case: Case, message: str) -> list[str]:
    # containerd's URLs keep their host, because their paths start with /v2.
    message = re.sub(rf"[\w.:-]+/{case.repository}\b", "", message)
    candidates = [*case.registry.hosts, UNREACHABLE, "docker.io", "index.docker.io"]
    return [host for host in candidates if re.search(rf"(?<![\w.=-]){re.escape(host)}(?![\w-])", message)]


def in_order(log: list[Exchange], has_failed: bool) -> list[Exchange]:
    """Removes what depends on the race between layers, which are fetched concurrently."""
    start = next((number for number, exchange in enumerate(log) if exchange.layer), len(log))
    serial, concurrent = log[:start], log[start:]

    # Any number of layers can meet an expired token, and each may ask for a new one.
    tokens = sorted({exchange for exchange in concurrent if not exchange.layer}, key=str)
    layers = [exchange for exchange in concurrent if exchange.layer and exchange.status != 401]
    if has_failed:
        layers = [exchange for exchange in layers if role_of(exchange.layer) == FIRST_LAYER]
    return serial + tokens + sorted(layers, key=lambda exchange: exchange.layer)


def save(answers: list[tuple[Case, Answer]]) -> None:
    with RECORDING.open("w") as file:
        for case, answer in answers:
            record = [case.seed, str(case), answer.pulled, answer.blamed, list(map(str, answer.exchanges))]
            print(json.dumps(record, separators=(",", ":")), file=file)


def load(cases: list[Case]) -> list[Answer]:
    records = {seed: record for seed, *record in map(json.loads, RECORDING.read_text().splitlines())}
    answers = []
    for case in cases:
        assert records.get(case.seed, [""])[0] == str(case), f"seed {case.seed} is not recorded in its current form"
        _, pulled, blamed, exchanges = records[case.seed]
        answers.append(Answer(pulled, blamed, list(map(Exchange.parse, exchanges))))
    return answers
