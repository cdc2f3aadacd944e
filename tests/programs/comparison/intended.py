"""Reads the table of intended API differences from the manual."""

import re
from dataclasses import dataclass
from pathlib import Path

HEADER = "| Kind | Field | Reason |"


@dataclass(frozen=True)
class Intended:
    kinds: tuple[str, ...]
    fields: tuple[str, ...]

    def covers(self, kind: str, field: str) -> bool:
        """`*` matches any text, and a field includes everything below it."""
        patterns = "|".join(re.escape(each).replace(r"\*", ".*") for each in self.fields)
        return (kind in self.kinds or "*" in self.kinds) and bool(re.fullmatch(rf"({patterns})([.\[].*)?", field))


def read(page: Path) -> list[Intended]:
    _, header, rest = page.read_text().partition(HEADER)
    assert header, f"{page} has no table that starts with {HEADER}"
    rows = []
    for line in rest.split("\n\n")[0].strip().splitlines()[1:]:
        cells = line.strip("|").split("|")
        kinds, fields = (tuple(re.findall(r"`([^`]+)`", cell)) for cell in (cells + [""])[:2])
        is_complete = len(cells) == 3 and kinds and fields and cells[2].strip()
        assert is_complete, f"{page}: a row needs kinds and fields in backticks, and a reason: {line}"
        rows.append(Intended(kinds, fields))
    return rows
