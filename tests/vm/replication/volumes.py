"""A claim's volume: its record, and the comparison of its copies."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

from .cluster import Cluster, Object
from .host import SCRATCH, attempt, require, say, sh, until
from .machines import NODE_DIRECTORY, Device, Machine

ANNOTATION = "phalanx.dev/replication"
FIRST_MINOR = 1000
FIRST_PORT = 28_500
BLOCK = 4096


@dataclass(frozen=True)
class Record:
    """A local volume has the state `Local`, and its node as the primary."""

    state: str = "Unbound"
    version: int = 0
    slot: int = 0
    primary: str = ""
    standby: str = ""
    files: tuple[str, ...] = ()
    request: str = ""
    notes: str = ""

    @classmethod
    def parse(cls, volume: Object) -> "Record":
        metadata = volume["metadata"]
        if ANNOTATION not in metadata.get("annotations", {}):
            term = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]
            return cls("Local", primary=(term.get("matchExpressions") or term["matchFields"])[0]["values"][0])

        record = json.loads(metadata["annotations"][ANNOTATION])
        copies = record["primary"], record["standby"]
        files = tuple(f"{NODE_DIRECTORY}/volumes/{metadata['name']}.{copy['id']}.copy" for copy in copies)
        notes = [f"{copy['node']}: {copy['problem']}" for copy in copies if copy.get("problem")]
        notes += ["needs a comparison"] * record["needsComparison"]
        nodes = (copy["node"] for copy in copies)
        request = str(record["request"] or "")
        return cls(record["state"], record["version"], record["slot"], *nodes, files, request, "; ".join(notes))

    def has_request_or_left(self, primary: str) -> bool:
        return bool(self.request) or self.primary != primary

    def __str__(self) -> str:
        return (
            f"{self.state}({self.primary}, {self.standby}) version {self.version} {self.request} {self.notes}".strip()
        )


class Volume:
    def __init__(self, cluster: Cluster, claim: str) -> None:
        self.cluster = cluster
        self.claim = claim
        self.name = ""
        # The last record that was read, for the times when no server answers.
        self.known = Record()

    def claim_object(self) -> Object:
        return self.cluster.get(f"namespaces/default/persistentvolumeclaims/{self.claim}")

    def capacity(self) -> str:
        return self.claim_object()["status"]["capacity"]["storage"]

    def read(self) -> Record:
        self.name = self.name or self.claim_object().get("spec", {}).get("volumeName", "")
        volume = self.name and self.cluster.get(f"persistentvolumes/{self.name}")
        record = Record.parse(volume) if volume else Record()
        if record != self.known:
            say(f"  {self.claim}: {record}")
        self.known = record
        return record

    @property
    def minor(self) -> int:
        return FIRST_MINOR + self.known.slot

    @property
    def port(self) -> int:
        return FIRST_PORT + self.known.slot

    @property
    def mount(self) -> str:
        return f"/run/phalanx-replicated/{self.name}"

    def on(self, machine: Machine) -> Device:
        return machine.device(self.minor)

    def file_on(self, machine: Machine) -> str:
        return self.known.files[[self.known.primary, self.known.standby].index(machine.name)]

    def is_paired(self) -> bool:
        record = self.read()
        if record.state != "Paired":
            return False
        primary = self.cluster.node(record.primary)
        return primary.is_on and self.on(primary).is_in_sync and self.read() == record

    def freeze(self) -> None:
        until(f"two current copies of {self.claim}", self.is_paired, pause=1)
        self.cluster.node(self.known.primary).run(f"fsfreeze --freeze {self.mount}")

    def compare(self) -> Path:
        """Compares the copies of a frozen volume, checks the file system, and returns the standby's data."""
        primary, standby = self.cluster.node(self.known.primary), self.cluster.node(self.known.standby)
        size = int(primary.run(f"blockdev --getsize64 /dev/drbd{self.minor}"))
        until(f"{self.claim} to be in sync at rest", self.is_paired, pause=1)

        ours, theirs = SCRATCH / "primary.copy", SCRATCH / "standby.copy"
        for machine, to in (primary, ours), (standby, theirs):
            machine.fetch(self.file_on(machine), to)
            require(to.stat().st_size > size, f"the copy on {machine} is smaller than the device")
            sh(f"truncate -s {size} {to}")

        with ours.open("rb") as one, theirs.open("rb") as other:
            blocks = [number for number in range(size // BLOCK) if one.read(BLOCK) != other.read(BLOCK)]
        require(not blocks, f"UNEQUAL COPIES: {self.claim} is Paired, but {len(blocks)} blocks differ: {blocks[:20]}")

        status, output = attempt(f"e2fsck -fn {theirs}")
        require(status == 0 and not re.search(r"\? no$", output, re.MULTILINE), f"e2fsck of {self.claim}:\n{output}")
        return theirs

    def thaw(self) -> None:
        self.cluster.node(self.known.primary).run(f"fsfreeze --unfreeze {self.mount}")
