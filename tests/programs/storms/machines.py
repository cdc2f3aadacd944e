"""A machine that can hang, and whose disk forgets unflushed writes when its power fails."""

import contextlib
import ctypes
import fcntl
import os
import re
import struct
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from harness import run, wait
from harness.hosts import Host, Hosts

T = TypeVar("T")
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
UID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"


class Node(Host):
    """All machines and the check share the directory /shared, which no fault affects."""

    def __init__(self, hosts: Hosts, name: str, address: str) -> None:
        self.role = {"s": "server", "w": "witness"}.get(name[0], "agent")
        self.busy = threading.Lock()
        self.power_cuts: list[float] = []
        self.hangs: list[tuple[float, float]] = []
        shared = hosts.directory / "shared"
        self.log = shared / f"{name}.log"

        directory = hosts.directory / name
        self.disk = directory / "var"
        self.image = directory / "var.ext4"
        self.home = self.disk / "lib/phalanx"
        files = {
            "upper/usr/local/bin/phalanx": "",
            # The journal would lose the last lines before a power cut.
            "upper/etc/systemd/system/phalanx.service.d/1.conf": f"[Service]\nStandardError=append:/shared/{name}.log",
            "fstab": f"""{hosts.machine.phalanx} /usr/local/bin/phalanx none bind,ro
                {shared} /shared none bind,X-mount.mkdir
                {directory}/boot_id /proc/sys/kernel/random/boot_id none bind""",
        }
        for file, text in files.items():
            (directory / file).parent.mkdir(parents=True, exist_ok=True)
            (directory / file).write_text(text + "\n")

        shared.mkdir(exist_ok=True)
        run("mkfs.ext4", "-q", "-m0", "-Jsize=16", "-N40000", self.image, "8G")
        self.mount()
        super().__init__(hosts, name, address)

    def mount(self) -> None:
        run("mount", "--mkdir", "-o", "loop", self.image, self.disk)

    def power_on(self) -> None:
        (self.directory / "boot_id").write_text(f"{uuid.uuid4()}\n")
        super().power_on()

    def pull_plug(self) -> None:
        """No FIN or RST leaves the machine, and its disk keeps only what was flushed."""
        self.power_cuts.append(uptime())
        run("ip", "link", "set", "dev", self.name, "nomaster")
        self.freeze(True)
        wait(f"{self.name} to stop", lambda: "frozen 1" in read(self.cgroup / "cgroup.events"))

        descriptor = os.open(self.disk, os.O_RDONLY)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(descriptor)
        self.cut_power()

        # A machine that is just booting may still have the old file system mounted.
        copy = self.image.with_suffix(".new")
        run("cp", self.image, copy)
        run("umount", "--lazy", self.disk)
        copy.replace(self.image)
        self.mount()

    def freeze(self, is_frozen: bool) -> None:
        """Stops or resumes all programs. The kernel keeps answering."""
        (self.cgroup / "cgroup.freeze").write_text(str(int(is_frozen)))

    @property
    def cgroup(self) -> Path:
        return next(cgroup for cgroup in self.cgroups if (cgroup / "cgroup.freeze").exists())

    def processes(self) -> list[int]:
        return [int(pid) for cgroup, _, _ in os.walk(self.cgroup) for pid in read(f"{cgroup}/cgroup.procs").split()]

    def running(self, subcommand: str) -> list[int]:
        return [pid for pid in self.processes() if read(f"/proc/{pid}/cmdline").split("\0")[1:2] == [subcommand]]

    def signal(self, subcommand: str, number: int) -> None:
        for pid in self.running(subcommand):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def containers(self) -> list[tuple[str, int]]:
        """Returns the pod's UID and the first process of each container."""
        first = [pid for pid in self.processes() if re.search(r"NSpid:.*\t1\n", read(f"/proc/{pid}/status"))]
        return [(uid, pid) for pid in first for uid in re.findall(f"POD_UID=({UID})", read(f"/proc/{pid}/environ"))]

    def ip(self, *arguments: str) -> str:
        return run("ip", "-netns", self.name, "-oneline", *arguments, check=False)


def uptime() -> float:
    """Returns the clock that pods read from /proc/uptime."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def read(path: str | Path) -> str:
    """Returns no text for a file that has just disappeared."""
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def in_network(namespace: str, function: Callable[[], T]) -> T:
    def enter_and_call() -> T:
        with open(namespace) as file:
            assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0, f"cannot enter {namespace}"
        return function()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(enter_and_call).result()
