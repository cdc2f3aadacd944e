"""A cluster of native servers and emulated machines, which grows and shrinks as the scenarios need."""

import base64
import http.client
import ipaddress
import itertools
import json
import re
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from . import machines
from .host import SCRATCH, Failed, now, say, sh, until, within
from .machines import Machine, Node, Server

Object = dict[str, Any]
READY = '"ready":true'


class Cluster:
    def __init__(self, logs: Path, kernel: str, settings: dict[str, str], server_flags: str, role: str) -> None:
        self.logs = logs
        self.kernel = kernel
        self.settings = settings
        self.server_flags = server_flags
        self.role = role
        self.servers: list[Server] = []
        self.machines: list[Machine] = []
        self.names = (f"{letter}{lap or ''}" for lap in itertools.count() for letter in "abcdefghij")

    @property
    def nodes(self) -> list[Node]:
        return [*self.servers, *self.machines]

    def node(self, name: str) -> Any:
        for node in self.nodes:
            if node.name == name:
                return node
        raise Failed(f"there is no node {name!r}, only {', '.join(map(str, self.nodes))}")

    def found(self, flags: str) -> None:
        self.servers.append(Server("s1", self.logs, self.server_flags))
        self.servers[0].start(flags)

        kubeconfig = (self.servers[0].directory / "kubeconfig").read_text()
        fields = dict(re.findall(r'([\w-]+)-data"?: "?([\w+/=]+)', kubeconfig))
        identity = SCRATCH / "identity.pem"
        identity.write_bytes(base64.b64decode(fields["client-certificate"]) + base64.b64decode(fields["client-key"]))
        self.tls = ssl.create_default_context(cadata=base64.b64decode(fields["certificate-authority"]).decode())
        self.tls.load_cert_chain(identity)

        self.configure()

    def configure(self, **more: str) -> None:
        metadata = {"name": "phalanx-failover", "namespace": "kube-system"}
        self.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": self.settings | more})

    def grow(self, servers: int = 1, agents: int = 2) -> None:
        while len(self.servers) < servers:
            self.servers.append(Server(f"s{len(self.servers) + 1}", self.logs, self.server_flags))
            self.servers[-1].start(self.join("server"))

        new = [Machine(next(self.names), self.logs, self.kernel, self.role) for _ in range(agents - len(self.machines))]
        if new:
            self.machines += new
            self.boot(*new, flags=self.join(self.role))

    def add_machine(self) -> Machine:
        self.grow(agents=len(self.machines) + 1)
        return self.machines[-1]

    def join(self, role: str) -> str:
        return "--join " + re.search(r"phx1\.\S+", self.phalanx(f"token create --role {role}"))[0]

    def boot(self, *these: Machine, flags: str = "") -> None:
        """Waits until their agents have started."""
        began = now()
        starts = {machine: self.starts(machine) for machine in these}
        for machine in these:
            machine.power_on(flags)

        until("the kernels", lambda: all(machine.booted.is_set() for machine in these), pause=0.1)
        booted = now() - began
        until("the agents", lambda: all(self.starts(machine) > starts[machine] for machine in these))
        say(f"{', '.join(map(str, these))}: booted in {booted:.0f} s, with an agent after {now() - began:.0f} s")

    def start_servers(self) -> None:
        """Starts them together, because each may wait for a quorum."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(Server.start, [server for server in self.servers if not server.is_on]))

    def restart_agent(self, machine: Machine) -> None:
        starts = self.starts(machine)
        machine.start_agent()
        until(f"{machine}'s agent", lambda: self.starts(machine) > starts)

    @staticmethod
    def starts(machine: Machine) -> int:
        return machine.log.read_text(errors="replace").count(READY) if machine.log.exists() else 0

    def remove(self, machine: Machine) -> None:
        machine.discard()
        self.machines.remove(machine)
        until(f"the removal of {machine}", lambda: self.attempt(f"node remove {machine}")[0] == 0, pause=2)

    def leader(self) -> Node:
        def term(server: Node) -> int:
            log = server.log.read_text(errors="replace")
            return max(map(int, re.findall(r"this server is the leader term=(\d+)", log)), default=-1)

        return max(self.nodes, key=term)

    def elect(self, machine: Machine) -> None:
        """Pauses each other leader until it is replaced."""

        def is_elected() -> bool:
            if (leader := self.leader()) is machine:
                return True
            leader.pause()
            within(4, lambda: self.leader() is not leader, pause=0.05)
            leader.resume()
            time.sleep(3)
            return False

        until(f"{machine} to lead", is_elected)

    def pod_range(self, name: str) -> ipaddress.IPv4Network:
        return ipaddress.IPv4Network(self.get(f"nodes/{name}")["spec"]["podCIDR"])

    def hide_store(self) -> None:
        """No agent reaches a server, but they still reach each other."""
        machines.cut(self.servers, self.machines)

    def isolate(self, machine: Machine) -> None:
        machines.cut([machine], self.nodes)

    def attempt(self, arguments: str, seconds: float = 240) -> tuple[int, str]:
        return next(server for server in self.servers if server.is_on).attempt(f"phalanx {arguments}", seconds)

    def phalanx(self, arguments: str, seconds: float = 240) -> str:
        return next(server for server in self.servers if server.is_on).run(f"phalanx {arguments}", seconds)

    def apply(self, *objects: Object) -> None:
        (SCRATCH / "manifest").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        self.phalanx(f"apply -f {SCRATCH}/manifest")

    def get(self, path: str) -> Object:
        """Reads below /api/v1, which costs far less than a command. Returns nothing for a missing object."""

        def ask() -> list[Object]:
            for server in (server for server in self.servers if server.is_on):
                connection = http.client.HTTPSConnection(server.address, 6443, timeout=5, context=self.tls)
                with suppress(OSError, http.client.HTTPException):
                    connection.request("GET", f"/api/v1/{path}")
                    response = connection.getresponse()
                    if response.status in (200, 404):
                        return [json.load(response) if response.status == 200 else {}]
            return []

        return until(f"an answer for {path}", ask, 60)[0]

    def close(self) -> None:
        machines.heal()
        for node in self.nodes:
            node.discard()
        sh(f"rm -rf {SCRATCH}/backups")
