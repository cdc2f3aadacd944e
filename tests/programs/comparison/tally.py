"""Counts agreements, groups differences by kind and field, and prints them."""

import json
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass
from typing import TextIO

from .client import Answer
from .intended import Intended
from .stored import comparable, differences
from .values import Object

UNCHANGED = "(unchanged)"
"""The field of a case that sends an object as it is."""

VERDICT, STORED = "verdict", "stored object"
EXAMPLES_MAX = 12
LINE_LENGTH_MAX = 240


@dataclass(frozen=True)
class Case:
    verb: str
    kind: str
    field: str
    change: str


@dataclass(frozen=True)
class Difference:
    aspect: str
    field: str
    reference: str
    phalanx: str


class Tally:
    def __init__(self, intended: list[Intended], details: TextIO | None) -> None:
        self.intended, self.details = intended, details
        self.compared: Counter[str] = Counter()
        self.identical: Counter[str] = Counter()
        self.acceptable: Counter[str] = Counter()
        self.unlisted: dict[tuple[str, str, str], list[tuple[Case, Difference]]] = defaultdict(list)
        self.seen: set[Intended] = set()
        self.inherited: set[str] = set()

    def add(self, case: Case, sent: list[Object], answers: list[Answer]) -> None:
        """Counts one case. Both lists have the reference's item first."""
        reference, phalanx = answers
        agree = reference.accepted == phalanx.accepted and 0 < phalanx.code and not reference.code < 500 <= phalanx.code
        verdicts = [] if agree else [Difference(VERDICT, case.field, str(reference), str(phalanx))]
        self._count(VERDICT, case, sent[1], verdicts)
        if not (reference.accepted and phalanx.accepted):
            return
        objects = [comparable(answer.body, body, case.verb) for answer, body in zip(answers, sent)]
        found = [
            Difference(STORED, field, json.dumps(left), json.dumps(right))
            for field, left, right in differences(objects[0], objects[1])
        ]
        # A difference in the unchanged object counts once, not again for every change to that object.
        if case.field == UNCHANGED:
            self.inherited = {each.field for each in found}
        else:
            found = [each for each in found if each.field not in self.inherited]
        self._count(STORED, case, sent[1], found)

    def report(self) -> None:
        for (aspect, kind, field), group in sorted(self.unlisted.items()):
            case, first = group[0]
            change = case.change if case.field == field else f"{case.field} {case.change}"
            values = f"Kubernetes: {_tail(first.reference)}; Phalanx: {_tail(first.phalanx)}"
            print(f"{len(group):4} {aspect}: {kind} {field} ({case.verb}, {change}) {values}"[:LINE_LENGTH_MAX])
        for row in self.intended:
            if row not in self.seen:
                print(f"listed, but not seen in this run: {', '.join(row.kinds)}: {', '.join(row.fields)}")
        for aspect, total in self.compared.items():
            print(
                f"same {aspect}: {self.identical[aspect] / total:.2%} of {total} cases, "
                f"{self.acceptable[aspect] / total:.2%} apart from the listed differences"
            )

    def _count(self, aspect: str, case: Case, sent: Object, found: list[Difference]) -> None:
        acceptable = True
        for difference in found:
            if rows := [row for row in self.intended if row.covers(case.kind, difference.field)]:
                self.seen.update(rows)
                continue
            acceptable = False
            group = self.unlisted[aspect, case.kind, difference.field]
            group.append((case, difference))
            if self.details and len(group) <= EXAMPLES_MAX:
                print(json.dumps({"case": asdict(case), **asdict(difference), "sent": sent}), file=self.details)
        self.compared[aspect] += 1
        self.identical[aspect] += not found
        self.acceptable[aspect] += acceptable


def _tail(message: str) -> str:
    """Drops the object's name from a validation error, and shortens the rest."""
    return " ".join(message.split(" is invalid: ", 1)[-1].split())[:70]
