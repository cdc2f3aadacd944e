"""The lab's network, its emulated agents and its native servers."""

import itertools
import queue
import re
import shlex
import signal
import socket
import subprocess
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .host import CACHE, JUDGE, SCRATCH, Failed, attempt, require, sh, until
from .images import INITRD, NODE_TEMPLATE, PHALANX, ROOT_DISK

NODE_DIRECTORY = "/var/lib/phalanx"
# QEMU keeps its translations by address, so without `norandmaps` it would translate each new process again.
KERNEL_OPTIONS = (
    "console=ttyS0 loglevel=7 panic=-1 mitigations=off norandmaps init_on_alloc=0 cryptomgr.notests no_timer_check "
    "tsc=reliable nowatchdog audit=0 rcupdate.rcu_expedited=1 pci=noacpi rodata=off"
)
# QEMU 7.2 can crash the kernel with invalid flags in its allocator, apparently after a CMPXCHG16B.
PROCESSOR = "qemu64,cx16=off,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq"
numbers = itertools.count(10)


def build_network() -> None:
    sh(f"ip link set lo up; ip link add lan type bridge; ip address add {JUDGE}/24 dev lan; ip link set lan up")
    sh("ip link set lan address 52:54:00:00:00:01")
    sh(
        """nft 'table bridge lab {
            set cuts { type ifname . ifname; }
            counter plain {}
            counter encrypted {}
            chain count {
                type filter hook forward priority 1;
                udp dport 7445 counter name encrypted return
                udp dport != 7443 meta length > 1000 counter name plain
                tcp dport 28500-29499 counter name plain
            }
            chain through { type filter hook forward priority 0; iifname . oifname @cuts drop; }
        }'"""
    )


def take_count(name: str) -> int:
    """The bytes of replication, `plain` or `encrypted`, that have crossed the network since the last call."""
    return int(re.search(r"bytes (\d+)", sh(f"nft reset counter bridge lab {name}"))[1])


def cut(these: Iterable["Node"], those: Iterable["Node"]) -> None:
    """Drops packets silently: no machine sees its link go down."""
    pairs = [f"{a.port} . {b.port}, {b.port} . {a.port}" for a, b in itertools.product(these, those) if a is not b]
    sh(f"nft 'add element bridge lab cuts {{ {', '.join(pairs)} }}'")


def heal() -> None:
    sh("nft flush set bridge lab cuts")


class Node:
    def __init__(self, name: str, logs: Path) -> None:
        self.name = name
        self.number = next(numbers)
        self.address = f"192.0.2.{self.number}"
        self.port = f"port{self.number}"
        self.log = logs / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None

    def __str__(self) -> str:
        return self.name

    @property
    def is_on(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def power_off(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def attempt(self, command: str, seconds: float = 120) -> tuple[int, str]:
        raise NotImplementedError

    def run(self, command: str, seconds: float = 120) -> str:
        status, output = self.attempt(command, seconds)
        require(status == 0, f"{self}: `{command}` failed with {status}:\n{output}")
        return output


class Server(Node):
    """Runs without emulation, in its own network namespace. Its taint keeps pods away."""

    def __init__(self, name: str, logs: Path, flags: str) -> None:
        super().__init__(name, logs)
        self.flags = flags
        self.directory = SCRATCH / self.port
        self.inside = f"ip netns exec {self.port}"
        sh(f"ip netns add {self.port}; ip link add {self.port} up master lan type veth peer eth0 netns {self.port}")
        self.run(f"ip link set lo up; ip address add {self.address}/24 dev eth0; ip link set eth0 up")
        self.run(f"ip route add default via {JUDGE}")

    def attempt(self, command: str, seconds: float = 120) -> tuple[int, str]:
        return attempt(f"PHALANX_DIR={self.directory} {self.inside} sh -ec {shlex.quote(command)}", seconds)

    def start(self, flags: str = "") -> None:
        command = f"{self.inside} {PHALANX} server --name {self} --dir {self.directory} --listen {self.address} {flags}"
        command += f" --api {self.address} --node-taint lab/server:NoSchedule {self.flags}"
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                command.split(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            )
        require(b'"ready":true' in self.process.stdout.readline(), f"{self} did not start")

    def discard(self) -> None:
        self.power_off()
        sh(f"ip link delete {self.port}; ip netns delete {self.port}; rm -rf {self.directory}")


@dataclass(frozen=True)
class Device:
    """A line of /proc/drbd."""

    link: str = "absent"
    role: str = ""
    disk: str = ""
    peer: str = ""
    is_frozen: bool = False

    @property
    def is_in_sync(self) -> bool:
        return (self.link, self.disk, self.peer) == ("Connected", "UpToDate", "UpToDate") and not self.is_frozen

    def __str__(self) -> str:
        return f"{self.link} {self.role} {self.disk}/{self.peer}" + " frozen" * self.is_frozen


class Machine(Node):
    """A virtual machine with a node. Only the node's directory survives a power loss, without the page cache."""

    commands = itertools.count()

    def __init__(self, name: str, logs: Path, kernel: str, role: str) -> None:
        super().__init__(name, logs)
        self.kernel = kernel
        self.role = role
        self.console = logs / f"{name}.console"
        self.disk = SCRATCH / f"{self.port}.disk"
        self.booted = threading.Event()
        self.answers: dict[str, queue.Queue[tuple[str, str]]] = {}

        sh(f"ip tuntap add {self.port} mode tap; ip link set {self.port} up master lan")
        sh(f"mkfs.ext4 -q -m0 -b4096 -E lazy_itable_init=0 -N 65536 -d {NODE_TEMPLATE} {self.disk} 4G")

    def power_on(self, flags: str = "") -> None:
        """Returns at once. The agent starts after the boot."""
        self.control, control = socket.socketpair()
        self.monitor, monitor = socket.socketpair()
        command = f"""qemu-system-x86_64 -machine pc -accel tcg -cpu {PROCESSOR} -smp 1 -m 1536 -nodefaults -no-reboot
            -display none -kernel {CACHE}/linux-{self.kernel}/vmlinux -initrd {INITRD}
            -chardev file,id=console,path={self.console},append=on -serial chardev:console
            -drive file={ROOT_DISK},format=raw,if=virtio,snapshot=on
            -drive file={self.disk},format=raw,if=virtio,werror=report,rerror=report
            -netdev tap,id=lan,ifname={self.port},script=no,downscript=no
            -device virtio-net-pci,netdev=lan,mac=52:54:00:00:00:{self.number:02x},romfile=
            -device virtio-rng-pci -device virtio-serial
            -chardev socket,id=control,fd={control.fileno()} -device virtserialport,chardev=control,nr=1
            -chardev file,id=log,path={self.log},append=on -device virtserialport,chardev=log,nr=2
            -chardev socket,id=monitor,fd={monitor.fileno()} -mon monitor -append"""

        self.booted.clear()
        self.process = subprocess.Popen(
            [*command.split(), f"{KERNEL_OPTIONS} name={self} address={self.address}"],
            stdin=subprocess.DEVNULL,
            pass_fds=[control.fileno(), monitor.fileno()],
        )
        control.close()
        monitor.close()
        threading.Thread(target=self.listen, args=(self.control, flags), daemon=True).start()
        threading.Thread(target=self.drain, args=(self.monitor,), daemon=True).start()

    def listen(self, control: socket.socket, flags: str) -> None:
        with suppress(OSError):
            for line in control.makefile(errors="replace"):
                kind, command, rest = (line.rstrip("\n").split(" ", 2) + ["", ""])[:3]
                if kind == "ready":
                    control.sendall(f"agent {self.agent_command(flags)}\n".encode())
                    self.booted.set()
                elif answers := self.answers.get(command):
                    answers.put((kind, rest))

    @staticmethod
    def drain(monitor: socket.socket) -> None:
        with suppress(OSError):
            while monitor.recv(4096):
                pass

    def attempt(self, command: str, seconds: float = 120) -> tuple[int, str]:
        """The status is 124 if the command hangs, or the machine is off."""
        if not self.is_on or not self.booted.wait(seconds):
            return 124, f"{self} is off"

        number, lines = str(next(self.commands)), []
        answers = self.answers[number] = queue.Queue()
        escaped = command.replace("\\", "\\\\").replace("\n", "\\n")
        try:
            self.control.sendall(f"{number} {escaped}\n".encode())
            while (answer := answers.get(timeout=seconds))[0] == "out":
                lines.append(answer[1])
            return int(answer[1]), "\n".join(lines)
        except (queue.Empty, OSError):
            return 124, "\n".join(lines)
        finally:
            del self.answers[number]

    def agent_command(self, flags: str = "") -> str:
        # Once the node has enabled controllers in its cgroup, a process can only join one below it.
        group = "/sys/fs/cgroup/phalanx.service"
        below = f"mkdir -p {group}/main; echo 0 >{group}/main/cgroup.procs"
        enter = f"echo 0 2>/dev/null >{group}/cgroup.procs || {{ {below}; }}"
        agent = f"phalanx {self.role} --name {self} --dir {NODE_DIRECTORY} --listen {self.address} {flags}"
        agent += f" --api {self.address}" * (self.role == "server")
        return f"({enter}; exec setsid {agent}) >/run/log 2>&1 & echo $! >/run/agent.pid"

    def start_agent(self) -> None:
        self.run(self.agent_command())

    def signal_agent(self, how: str) -> None:
        self.run(f"read pid </run/agent.pid; kill -{how} $pid")

    def stop_agent(self, how: str) -> None:
        self.signal_agent(how)
        until(f"the end of {self}'s agent", lambda: self.attempt("read pid </run/agent.pid; [ -e /proc/$pid/exe ]")[0])

    def device(self, minor: int) -> Device:
        status, text = self.attempt("cat /proc/drbd", 30)
        if status == 124:
            raise Failed(f"{self} does not answer")
        found = re.search(rf"^ *{minor}: cs:(\w+) ro:(\w+)/\w+ ds:(\w+)/(\w+) . (.)", text, re.MULTILINE)
        return Device(*found.groups()[:4], found[5] == "s") if found else Device()

    def slow_disk(self, octets: int = 0, requests: int = 0) -> None:
        """Both are per second, and 0 is unlimited. At one octet, one more request passes, and then the disk hangs."""
        self.monitor.sendall(f"block_set_io_throttle virtio1 {octets} 0 0 {requests} 0 0\n".encode())

    def break_disk(self) -> None:
        """Fails every request until the next boot."""
        self.monitor.sendall(b"drive_del virtio1\n")

    def fetch(self, path: str, to: Path) -> None:
        """Copies a file of the node's directory, from outside. Freezing writes the journal back."""
        self.run(f"fsfreeze --freeze {NODE_DIRECTORY}; fsfreeze --unfreeze {NODE_DIRECTORY}")
        to.unlink(missing_ok=True)
        output = sh(f"debugfs -c -R 'dump {path.removeprefix(NODE_DIRECTORY)} {to}' {self.disk}")
        require(to.exists(), f"cannot read {path} on {self}: {output}")

    def discard(self) -> None:
        self.power_off()
        sh(f"ip link delete {self.port}; rm {self.disk}")
