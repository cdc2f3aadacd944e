"""Starts and stops the control planes. Each has one server, and acknowledges a write once it is on disk."""

import shutil
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from comparison import reference
from comparison.client import Client
from comparison.reference import PACKAGES
from harness import Machine, run

START_SECONDS_MAX, START_POLL_SECONDS = 120, 0.005
SERVICE_CIDR = "10.96.0.0/16"
# The namespace that the first write creates.
NAMESPACE = "bench"


@dataclass
class ControlPlane:
    machine: Machine
    directory: Path
    processes: list["subprocess.Popen[bytes]"] = field(default_factory=list)
    started: float = 0
    startup_seconds: float = 0

    @property
    def kubeconfig(self) -> Path:
        return self.directory / "kubeconfig"

    def client(self) -> Client:
        return Client.from_kubeconfig(self.kubeconfig)

    def start(self, *command: str | Path) -> None:
        self.started = self.started or time.monotonic()
        self.processes.append(self.machine.start(*command))

    def check(self) -> None:
        for process in self.processes:
            assert process.poll() is None, f"{process.args!r} exited with {process.returncode}"

    def wait(self, what: str, is_done: Callable[[], bool]) -> None:
        while not is_done():
            self.check()
            assert time.monotonic() < self.started + START_SECONDS_MAX, f"timed out waiting for {what}"
            time.sleep(START_POLL_SECONDS)

    def write_first(self) -> None:
        self.wait("the kubeconfig", self.kubeconfig.exists)
        client, namespace = self.client(), {"metadata": {"name": NAMESPACE}}
        # A conflict means that an earlier attempt succeeded.
        self.wait("the first write", lambda: client.request("POST", "/api/v1/namespaces", namespace).code in (201, 409))
        self.startup_seconds = time.monotonic() - self.started


class Contestant(ABC):
    name: str
    version: str

    @contextmanager
    def running(self, machine: Machine) -> Iterator[ControlPlane]:
        """Runs a control plane with a new data directory."""
        plane = ControlPlane(machine, machine.work / "data")
        machine.logs.clear()
        try:
            self.start(plane)
            account = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"
            plane.client().wait(account, lambda answer: answer.accepted)
            yield plane
            plane.check()
        finally:
            for process in reversed(plane.processes):
                process.kill()
                process.wait()
            self.clean_up(plane)
            shutil.rmtree(plane.directory, ignore_errors=True)

    @abstractmethod
    def start(self, plane: ControlPlane) -> None: ...

    def clean_up(self, plane: ControlPlane) -> None:
        """Removes what the processes left outside their directory."""


class Kubernetes(Contestant):
    def __init__(self, etcd: Path) -> None:
        self.etcd, self.name = etcd, "Kubernetes"
        self.version = f"{PACKAGES.version('kubernetes-server')} with etcd {run(etcd, '--version').split()[2]}"

    def start(self, plane: ControlPlane) -> None:
        directory = plane.directory
        reference.prepare(directory)
        plane.start(self.etcd, *reference.etcd_flags(directory))
        # A refused connection would cost the API server a backoff of one second.
        plane.wait("etcd", lambda: _listens(reference.ETCD_PORT))
        # By default, the objects of a namespace are deleted one at a time, each with its own write to disk.
        flags = [*reference.api_server_flags(directory, SERVICE_CIDR), "--delete-collection-workers=32"]
        # Priority and fairness exempts administrators, but queues a service account beyond its share of these limits.
        flags += ["--max-requests-inflight=4000", "--max-mutating-requests-inflight=2000"]
        plane.start(PACKAGES.bin("kube-apiserver"), *flags)
        plane.write_first()
        plane.client().wait("/readyz", lambda answer: answer.accepted)
        common = [f"--kubeconfig={plane.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        # By default, these clients limit themselves to 20 and 50 requests per second.
        common += ["--kube-api-qps=100000", "--kube-api-burst=100000"]
        plane.start(PACKAGES.bin("kube-scheduler"), *common)
        plane.start(
            PACKAGES.bin("kube-controller-manager"),
            *common,
            f"--root-ca-file={directory}/ca.crt",
            f"--service-account-private-key-file={directory}/ca.key",
            # The nodes send no heartbeats.
            "--node-monitor-grace-period=1h",
        )


class Phalanx(Contestant):
    def __init__(self, binary: Path, among: list[Path]) -> None:
        self.binary = binary
        is_unique = [each.name for each in among].count(binary.name) == 1
        self.name = "Phalanx" if len(among) == 1 else f"Phalanx `{binary.name if is_unique else binary}`"
        self.version = run(binary, "--version").split(maxsplit=1)[1].strip()

    def start(self, plane: ControlPlane) -> None:
        plane.start(self.binary, "--dir", plane.directory, "server", f"--service-cidr={SERVICE_CIDR}")
        plane.write_first()
        # The server is also a node, which must not run the pods. Release 766813f2 has no --node-taint.
        client = plane.client()
        client.wait("/api/v1/nodes", lambda answer: answer.body.get("items"))
        node = client.require("GET", "/api/v1/nodes")["items"][0]["metadata"]["name"]
        run(self.binary, "taint", "node", node, "bench:NoSchedule", f"--kubeconfig={plane.kubeconfig}")

    def clean_up(self, plane: ControlPlane) -> None:
        run(self.binary, "--dir", plane.directory, "down", "--now", check=False)


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
