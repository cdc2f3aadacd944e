"""A machine whose clock, address and routes can change."""

import shlex
import shutil
import subprocess

from harness import Debian, run, wait
from harness.commands import Word
from harness.hosts import Hosts

from ..machines import Node

FAKETIME = Debian("libfaketime")
COMMAND_SECONDS_MAX = 200


class AgingNode(Node):
    """The clock is that of the node and its commands. The kernel, shims and pods keep the real time."""

    def __init__(self, hosts: Hosts, name: str, address: str) -> None:
        self.has_network = True
        # Commands of `ip` that every boot repeats.
        self.routes: list[str] = []
        self.environment = [
            "LD_PRELOAD=/opt/faketime.so",
            f"FAKETIME_TIMESTAMP_FILE=/shared/{name}.clock",
            "FAKETIME_CACHE_DURATION=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "NO_FAKE_STAT=1",
        ]

        root = hosts.directory / name / "upper"
        (root / "opt").mkdir(parents=True)
        shutil.copy(next(FAKETIME.path.rglob("libfaketimeMT.so.1")), root / "opt/faketime.so")
        for unit in ("phalanx", "phalanx-shutdown"):
            settings = root / f"etc/systemd/system/{unit}.service.d"
            settings.mkdir(parents=True)
            (settings / "clock.conf").write_text(f"[Service]\nEnvironment={' '.join(self.environment)}\n")

        super().__init__(hosts, name, address)
        self.set_clock(0)

    def set_clock(self, offset_hours: int) -> None:
        self.offset_hours = offset_hours
        draft = self.log.with_suffix(".draft")
        draft.write_text(f"{offset_hours:+}h\n")
        draft.replace(self.log.with_suffix(".clock"))

    def connect(self) -> None:
        self.configure("link set lo up")
        if self.has_network:
            super().connect()
            self.configure(*self.routes)

    def disconnect(self) -> None:
        self.configure("route flush dev eth0", "address flush dev eth0 scope global")

    def remove_routes(self) -> None:
        self.configure(*(command.replace(" add ", " delete ") for command in reversed(self.routes)))
        self.routes = []

    def configure(self, *commands: str) -> None:
        run("ip", "-netns", self.name, "-batch", "-", stdin="\n".join(commands))

    def shut_down(self) -> None:
        self.run("systemctl --no-block start poweroff.target", check=False)
        wait(f"{self.name} to shut down", lambda: self.process.poll() is not None, COMMAND_SECONDS_MAX)
        self.cut_power()

    def ssh(self, command: str) -> list[Word]:
        """Logs in through the machine's own loopback interface, which works without a network, like a console."""
        return ["nsenter", f"--net=/run/netns/{self.name}", "ssh", "-F", self.hosts.ssh_config, "127.0.0.1", command]

    def attempt(self, arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs `phalanx` with the machine's clock."""
        prefix = shlex.join(["sudo", "timeout", str(COMMAND_SECONDS_MAX), "env", *self.environment, "phalanx"])
        return subprocess.run(self.ssh(f"{prefix} {arguments}"), input=stdin, capture_output=True, text=True)

    def phalanx(self, arguments: str, stdin: str = "") -> str:
        done = self.attempt(arguments, stdin)
        assert done.returncode == 0, f"`phalanx {arguments}` failed on {self.name}: {done.stderr}{done.stdout}"
        return done.stdout
