"""Compares Phalanx's outcomes with a recording."""

import difflib
import json
import re
from collections import Counter

from .case import Case
from .differences import RULES
from .outcome import Outcome
from .recording import Recording, bounding_set

CAPABILITIES = re.compile(r"(Cap[A-Z][a-z]{2}:\\t)([0-9a-f]{16})")
OUTPUT = re.compile(r"\w+\|")


class Judge:
    def __init__(self, recording: Recording) -> None:
        self.recorded = recording.outcomes
        # `ALL` stands for the capabilities of the machine, so only those of both machines are compared.
        self.capabilities = recording.capabilities & bounding_set()
        self.rules_used: Counter[str] = Counter()

    def expected(self, case: Case) -> list[str]:
        return self.adjusted(case, self.recorded[case.name])

    def differences(self, case: Case, actual: Outcome) -> list[str]:
        """Returns the lines of a report, or none if Phalanx agrees."""
        recorded = self.recorded[case.name]
        ours = self.adjusted(case, actual)
        theirs = self.adjusted(case, recorded)
        if ours == theirs:
            for name in RULES:
                if self.adjusted(case, actual, without=name) != self.adjusted(case, recorded, without=name):
                    self.rules_used[name] += 1
            return []

        # The output of a container that only one side started would hide the cause.
        if ours[0] != theirs[0]:
            ours, theirs = ([line for line in lines if not OUTPUT.match(line)] for lines in (ours, theirs))

        report = []
        for kind, start, end, our_start, our_end in difflib.SequenceMatcher(None, theirs, ours, False).get_opcodes():
            if kind != "equal":
                report += [f"kubelet  {line}" for line in theirs[start:end]]
                report += [f"Phalanx  {line}" for line in ours[our_start:our_end]]

        report += [f"(kubelet: {note})" for note in recorded.notes[:1]]
        report += [f"(Phalanx: {note})" for note in actual.notes[:1]]
        return report

    def adjusted(self, case: Case, outcome: Outcome, without: str = "") -> list[str]:
        def mask(found: re.Match[str]) -> str:
            return f"{found[1]}{int(found[2], 16) & self.capabilities:016x}"

        lines = [CAPABILITIES.sub(mask, line) for line in outcome.lines]
        for name, rule in RULES.items():
            if name != without:
                lines = rule(case, lines)
        return lines


def describe(case: Case) -> str:
    """Returns everything that a case is made of, for a person."""
    lines = [json.dumps(each) for each in [*case.objects, case.pod]]
    for name, image in case.images.items():
        lines.append(f"{name} {json.dumps(image.config)}")
        lines += [f"    /{path}: {entry!r}" for layer in image.layers for path, entry in layer.items()]
    return "\n".join(lines)
