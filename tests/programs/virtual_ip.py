"""kubectl at the virtual IP of three servers, while the holder is lost in five ways. Prints what clients notice.

Run it on an idle machine: the gap is the longest time between two answers to a client that retries at once.
"""

import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from threading import Event

from harness import ADDRESS, Cluster, Machine, Package, run, wait

NEEDS: list[Package] = []
NETWORK = ADDRESS.rpartition(".")[0]
VIRTUAL_IP = f"{NETWORK}.100"
ROUNDS = 3
# Longer than a dead server's kernel keeps the address.
SETTLE_SECONDS = 6


class Server(Cluster):
    """A server in a network namespace of its own."""

    def __init__(self, machine: Machine, number: int, *options: str) -> None:
        self.name, address = f"s{number}", f"{NETWORK}.{10 + number}"
        super().__init__(machine, machine.work / self.name)
        run("ip", "netns", "add", self.name)
        run("ip", *f"link add name {self.name} up master switch type veth peer name eth0 netns {self.name}".split())
        setup = f"link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0"
        run("ip", "-netns", self.name, "-batch", "-", stdin=setup)
        self.start("--listen", address, "--api", address, *options)
        wait(f"the kubeconfig of {self.name}", lambda: VIRTUAL_IP in self.kubeconfig.read_text())

    def start(self, *options: str) -> None:
        command = ["server", "--dir", str(self.directory), "--name", self.name, "--runtime=process", *options]
        self.process = self.machine.start("nsenter", f"--net=/run/netns/{self.name}", self.machine.phalanx, *command)

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def stop(self, number: signal.Signals) -> None:
        self.send(number)
        self.process.wait()

    def cable(self, state: str) -> None:
        run("ip", "link", "set", self.name, state)

    def power_off(self) -> None:
        self.cable("down")
        self.stop(signal.SIGKILL)

    def power_on(self) -> None:
        self.cable("up")
        self.start()

    def holds(self) -> bool:
        return f"{VIRTUAL_IP}/32" in run("ip", "-netns", self.name, "address")


Step = Callable[[Server], object]
LOSSES: dict[str, tuple[Step, Step]] = {
    "killed": (lambda server: server.stop(signal.SIGKILL), Server.start),
    "frozen": (lambda server: server.send(signal.SIGSTOP), lambda server: server.send(signal.SIGCONT)),
    "power cut": (Server.power_off, Server.power_on),
    "cable pulled": (lambda server: server.cable("down"), lambda server: server.cable("up")),
    "restarted": (lambda server: server.stop(signal.SIGTERM), Server.start),
}


def gap(server: Server, done: Event) -> float:
    pki = server.directory / "pki"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(pki / "ca.crt")
    context.load_cert_chain(pki / "node.crt", pki / "node.key")
    answers = [time.monotonic()]
    while not done.wait(0.01):
        try:
            with socket.create_connection((VIRTUAL_IP, 6443), timeout=0.1) as tcp:
                with context.wrap_socket(tcp, server_hostname=VIRTUAL_IP) as tls:
                    tls.sendall(f"GET /api/v1/nodes/{server.name} HTTP/1.1\r\nHost: api\r\n\r\n".encode())
                    if tls.recv(12).endswith(b"200"):
                        answers.append(time.monotonic())
        except OSError:
            pass
    return max(after - before for before, after in pairwise([*answers, time.monotonic()]))


def commands(server: Server, done: Event) -> list[tuple[float, bool]]:
    """Returns the duration and the success of each kubectl command."""
    results = []
    while not done.is_set():
        began, command = time.monotonic(), ["kubectl", f"--kubeconfig={server.kubeconfig}", "get", "nodes"]
        succeeded = subprocess.run(command, capture_output=True).returncode == 0
        results.append((time.monotonic() - began, succeeded))
    return results


def holder(servers: list[Server]) -> Server:
    def probe() -> Server | None:
        holders = [server for server in servers if server.holds()]
        return holders[0] if len(holders) == 1 and holders[0].kubectl("get", "nodes") else None

    return wait("one holder that answers", probe)


def check(machine: Machine) -> str:
    run("ip", "-batch", "-", stdin="link add name switch up type bridge\nlink set wire master switch")
    first = Server(machine, 1, "--virtual-ip", VIRTUAL_IP)
    token = first.phalanx("token", "create", "--role=server").strip()
    servers = [first, Server(machine, 2, "--join", token), Server(machine, 3, "--join", token)]
    for name, (lose, restore) in LOSSES.items():
        gaps, results = [], []
        for _ in range(ROUNDS):
            lost, done = holder(servers), Event()
            with ThreadPoolExecutor() as pool:
                clients = pool.submit(gap, first, done), pool.submit(commands, first, done)
                try:
                    time.sleep(1)
                    lose(lost)
                    time.sleep(SETTLE_SECONDS)
                    holder([server for server in servers if server is not lost])
                    # The return is measured too: it must not disturb the new holder.
                    restore(lost)
                    time.sleep(SETTLE_SECONDS)
                finally:
                    done.set()
            gaps.append(f"{clients[0].result():.2f}")
            results += clients[1].result()
        failed, slowest = sum(not succeeded for _, succeeded in results), max(results)[0]
        print(f"{name}: gaps {', '.join(gaps)} s; {failed} of {len(results)} kubectl failed, slowest {slowest:.2f} s")
    holder(servers)
    for server in servers:
        server.stop(signal.SIGTERM)
    assert not any(server.holds() for server in servers), "the address outlives the cluster"
    return run("kubectl", "version", "--client").splitlines()[0]
