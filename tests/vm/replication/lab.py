"""One booted cluster, on which scenarios run in a row."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from . import images
from .cluster import Cluster
from .host import SCRATCH, Failed, now, require, say, sh, until, within
from .ledger import Ledger
from .machines import Machine, take_count
from .volumes import ANNOTATION
from .workloads import Workload, Writers

TAKEOVER_SECONDS_MAX = 120
KERNEL_TROUBLE = re.compile(r".*(?:BUG|ASSERT|WARNING:|Oops|Kernel panic|Split-Brain).*")
W = TypeVar("W", bound=Workload)


@dataclass(frozen=True)
class Options:
    logs: Path
    kernel: str
    servers: int
    # Of the machines with the copies.
    role: str
    suspect_after: float
    encrypts: bool
    plant: str | None


class Lab:
    def __init__(self, options: Options, ledger: Ledger) -> None:
        self.options = options
        self.ledger = ledger
        self.storage_class = "local-path" if options.plant else "replicated"
        timeouts = dict.fromkeys(["suspectAfter", "suspectAfterMax"], f"{options.suspect_after * 1000:.0f}ms")
        # Servers without a pod network need no WireGuard in this machine's kernel.
        server_flags = "--runtime process" * options.encrypts
        self.cluster = Cluster(options.logs, options.kernel, timeouts, server_flags, options.role)
        self.workloads: list[Workload] = []
        self.usual: Writers | None = None
        self.faults = 0
        self.console_read: dict[Path, int] = {}

    def start(self) -> None:
        self.cluster.found("--encrypt-pod-traffic" * self.options.encrypts)
        self.cluster.grow(self.options.servers)

    def swap(self, binary: Path) -> None:
        """Restarts every node with another binary, and keeps their directories."""
        images.build_root(self.options.kernel, binary)
        for node in self.cluster.nodes:
            node.power_off()
        self.cluster.start_servers()
        self.cluster.boot(*self.cluster.machines)

    def writers(self, is_fresh: bool = False) -> Writers:
        """Returns the StatefulSet that most scenarios share, because a new one takes long to start."""
        if is_fresh or not self.usual:
            self.clear()
            began = now()
            self.usual = self.add(
                Writers(self.cluster, self.ledger, self.storage_class, 1, self.options.plant != "no-sync")
            )
            self.usual.create()
            self.usual.settle()
            say(f"{self.usual.name} writes {now() - began:.0f} s after its creation")
        return self.usual

    def add(self, workload: W) -> W:
        self.workloads.append(workload)
        return workload

    def delete(self, workload: Workload) -> None:
        workload.delete()
        self.workloads.remove(workload)

    def clear(self) -> None:
        self.usual = None
        for workload in list(self.workloads):
            self.delete(workload)

    def finish(self) -> None:
        """Audits what a scenario has left, and keeps only the shared workload."""
        for workload in list(self.workloads):
            workload.audit()
            if workload is not self.usual:
                self.delete(workload)

        plain, encrypted = take_count("plain"), take_count("encrypted")
        if self.options.encrypts:
            require(encrypted and not plain, f"PLAIN TEXT: {plain} bytes, beside {encrypted} encrypted ones")
            say(f"{encrypted >> 20} MiB were encrypted, and nothing was plain")

    def fault(self, text: str) -> float:
        self.faults += 1
        say(f"FAULT: {text}")
        return now()

    def fail_over(self, workload: Workload, primary: Machine, standby: Machine) -> tuple[float, float]:
        since = self.fault(f"the primary {primary} loses power")
        primary.power_off()
        return self.takeover(workload, standby, since)

    def takeover(self, workload: Workload, heir: Machine, since: float) -> tuple[float, float]:
        """Returns the seconds until the record named `heir`, and until the first writes there."""
        decided = None

        def has_resumed() -> float | None:
            nonlocal decided
            if not decided and all([volume.read().primary == heir.name for volume in workload.volumes]):
                decided = now()
            return decided and workload.resumed_on(heir, since)

        seconds = until(f"{workload.name} to write on {heir}", has_resumed, TAKEOVER_SECONDS_MAX)
        say(f"the record named {heir} after {decided - since:.1f} s, and {workload.name} wrote after {seconds:.1f} s")
        return decided - since, seconds

    def takes_over(self, workload: Workload, standby: Machine) -> bool:
        """Gives the standby several times as long as a takeover needs."""
        if within(20 + 2 * self.options.suspect_after, lambda: workload.volume.read().primary == standby.name, pause=1):
            return True

        say(f"{standby} is {workload.volume.on(standby)}, and waits")
        for pod in workload.pods():
            print(self.cluster.attempt(f"why pod/{pod['metadata']['name']}")[1], flush=True)
        return False

    def check_kernels(self) -> None:
        for machine in self.cluster.machines:
            console = machine.console.read_text(errors="replace")
            for line in KERNEL_TROUBLE.findall(console, self.console_read.get(machine.console, 0))[:5]:
                say(f"{machine}'s kernel: {line.strip()}")
            self.console_read[machine.console] = len(console)

    def diagnose(self) -> None:
        def show(title: str, read: Callable[..., object], *arguments: object) -> None:
            with suppress(Failed, OSError, StopIteration):
                result = read(*arguments)
                print(f"\n--- {title}\n{result[1] if isinstance(result, tuple) else result}", flush=True)

        def records() -> str:
            volumes = [volume["metadata"] for volume in self.cluster.get("persistentvolumes")["items"]]
            return "\n".join(f"{one['name']}: {one.get('annotations', {}).get(ANNOTATION)}" for one in volumes)

        for server in (server for server in self.cluster.servers if server.is_on):
            server.resume()
        show("records", records)
        show("objects", self.cluster.attempt, "get nodes,pvc,pods -o wide", 20)
        show("events", self.cluster.attempt, "events | tail -n 15", 20)
        for machine in self.cluster.machines:
            show(f"{machine}: /proc/drbd", machine.attempt, "cat /proc/drbd", 10)
            show(str(machine.console), sh, f"tail -n 20 {machine.console}")
        for node in self.cluster.nodes:
            show(str(node.log), sh, f"tail -n 20 {node.log} | cut -c-300")

    @contextmanager
    def backups(self, claim: str) -> Iterator[None]:
        """Provides a destination. The claim is saved only on request, and may pause as long as emulation needs."""
        self.cluster.phalanx(f"annotate --overwrite pvc {claim} phalanx.dev/backup=false phalanx.dev/backup-pause=60s")
        sh(f"mkdir -p {SCRATCH}/backups; umask 077; echo 'a passphrase for the lab' >{SCRATCH}/passphrase")
        files = [server.directory / "backup.yaml" for server in self.cluster.servers]
        for file in files:
            file.write_text(f"to: {SCRATCH}/backups\npassphraseFile: {SCRATCH}/passphrase\n")
        until("the destination", lambda: any((SCRATCH / "backups").iterdir()))
        yield
        for file in files:
            file.unlink()
