"""A kubelet's outcomes in a text file: a header, and then a paragraph for each pod."""

import re
from dataclasses import dataclass
from pathlib import Path

from .case import Case
from .outcome import Outcome

NOTE = "# "
NOTE_LENGTH_MAX = 160
# Identifiers would change a note with every recording.
IDENTIFIER = re.compile(r"[0-9a-f]{64}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


@dataclass
class Recording:
    versions: str
    capabilities: int
    """The bounding set of the machine that recorded it."""
    digests: dict[str, str]
    outcomes: dict[str, Outcome]

    @classmethod
    def read(cls, path: Path) -> "Recording":
        header, *paragraphs = path.read_text().strip().split("\n\n")
        versions, capabilities = (line.partition(": ")[2] for line in header.splitlines())
        recording = cls(versions, int(capabilities, 16), {}, {})

        for paragraph in paragraphs:
            title, *lines = paragraph.splitlines()
            name, digest = title.split()
            notes = [line.removeprefix(NOTE) for line in lines if line.startswith(NOTE)]
            recording.digests[name] = digest
            recording.outcomes[name] = Outcome([line for line in lines if not line.startswith(NOTE)], notes)
        return recording

    def write(self, path: Path) -> None:
        paragraphs = [f"recorded with: {self.versions}\nbounding set: {self.capabilities:x}"]
        for name, digest in self.digests.items():
            outcome = self.outcomes[name]
            notes = [IDENTIFIER.sub("ID", " ".join(note.split()))[-NOTE_LENGTH_MAX:] for note in outcome.notes[:1]]
            paragraphs.append("\n".join([f"{name} {digest}", *outcome.lines, *(NOTE + note for note in notes)]))

        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("\n\n".join(paragraphs) + "\n")

    def stale(self, cases: list[Case]) -> list[str]:
        """Returns the names of the cases that are missing, or have changed since."""
        return [case.name for case in cases if self.digests.get(case.name) != case.digest]


def bounding_set() -> int:
    [mask] = re.findall(r"CapBnd:\s(\w+)", Path("/proc/self/status").read_text())
    return int(mask, 16)
