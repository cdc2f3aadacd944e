"""A Docker engine with its own socket, data, cgroups and namespaces. Its network has no link to any other."""

import os
import shutil
import signal
import subprocess
from functools import partial
from pathlib import Path

from harness import ADDRESS, Conda, Debian, Machine, Skip, run, wait
from harness.commands import Word
from harness.hosts import own_cgroups

DOCKER = Debian("docker.io", "containerd", "runc", "tini")
COMPOSE = Conda("docker-compose")
SCRIPT = Path(__file__).with_name("files") / "engine"
IN_NETWORK = ["nsenter", "--net=/run/netns/engine"]


class Engine:
    def __init__(self, machine: Machine) -> None:
        if not shutil.which("iptables"):
            raise Skip("iptables is not installed")

        self.machine = machine
        self.directory = machine.work / "engine"
        self.variables = {"DOCKER_HOST": f"unix://{self.directory}/socket"}
        self.cgroups = [own / f"{machine.work.name}-engine" for own in own_cgroups()]
        self.process: subprocess.Popen[bytes] | None = None

        self.directory.mkdir()
        run("ip", "netns", "add", "engine")
        run(*IN_NETWORK, "ip", "-batch", "-", stdin=f"link set lo up\naddress add {ADDRESS}/32 dev lo")

    def start(self) -> None:
        for cgroup in self.cgroups:
            cgroup.mkdir()
            for file in ("cpuset.cpus", "cpuset.mems"):
                if (cgroup.parent / file).exists():
                    (cgroup / file).write_text((cgroup.parent / file).read_text())

        namespaces = ["unshare", "--ipc", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]
        enter = 'for cgroup in $CGROUPS; do echo 0 >"$cgroup/cgroup.procs"; done; exec unshare --cgroup "$@"'
        variables = {
            "CGROUPS": " ".join(map(str, self.cgroups)),
            "PATH": f"{DOCKER.path}/usr/sbin:{DOCKER.path}/usr/bin:{os.environ['PATH']}",
            "LD_LIBRARY_PATH": ":".join(map(str, DOCKER.path.glob("**/lib/*-linux-gnu"))),
        }
        command: list[Word] = [*IN_NETWORK, *namespaces, "sh", "-ec", enter, "sh", SCRIPT, self.directory]
        self.process = self.machine.start(*command, env=variables)
        wait("Docker's engine", lambda: self.docker("version"))

    def stop(self, how: signal.Signals) -> None:
        """With SIGTERM, the engine stops its containers first, as when its machine shuts down."""
        if self.process and self.process.poll() is None:
            for init in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split():
                os.kill(int(init), how)
            self.process.wait()

        for cgroup in filter(Path.exists, self.cgroups):
            wait(f"the removal of {cgroup}", partial(run, "find", cgroup, "-type", "d", "-delete", "-print"))

    def docker(self, *arguments: Word, check: bool = True) -> str:
        return run(DOCKER.bin("docker"), *arguments, env=self.variables, check=check)

    def compose(self, *arguments: Word) -> str:
        return run(COMPOSE.bin("docker-compose"), *arguments, env=self.variables)
