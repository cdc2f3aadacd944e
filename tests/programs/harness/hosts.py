"""Further machines on the isolated network: Debian with systemd and sshd, each in namespaces of its own."""

import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

from .commands import Word, run, wait
from .machine import ADDRESS, Machine
from .packages import INSTALL_SECONDS_MAX, Package

BOOT = Path(__file__).with_name("boot")
USER = "admin"
# They would act on the kernel or the hardware that all machines share.
MASKED = ["console-getty.service", "systemd-binfmt.service", "systemd-sysctl.service", "timers.target"]


class DebianRoot(Package):
    """A root file system with Debian's stable release, a user who may use sudo, and these packages."""

    def download(self) -> None:
        include = f"--include={','.join(self.names)}"
        run("debootstrap", "--variant=minbase", include, "bookworm", self.path, timeout=INSTALL_SECONDS_MAX)
        for command in (["apt-get", "clean"], ["useradd", "--create-home", "--password=*", USER]):
            run("chroot", self.path, *command)
        run("chroot", self.path, "systemctl", "mask", *MASKED)
        shutil.rmtree(self.path / "var/lib/apt/lists")
        (self.path / "etc/sudoers.d" / USER).write_text(f"{USER} ALL=NOPASSWD: ALL\n")


ROOT = DebianRoot("systemd-sysv", "dbus", "openssh-server", "sudo", "iproute2", "procps", "restic")


class Hosts:
    """Boots machines on the network of `machine`, and writes `ssh_config`, with which it can log in to them."""

    def __init__(self, machine: Machine, root: DebianRoot = ROOT) -> None:
        self.machine, self.root, self.directory = machine, root.path, machine.work / "hosts"
        self.all: list[Host] = []
        self.directory.mkdir()
        self.key, self.ssh_config = self.directory / "key", self.directory / "ssh_config"
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key)
        known = self.directory / "known_hosts"
        known.write_text("* " + (self.root / "etc/ssh/ssh_host_ed25519_key.pub").read_text())
        self.ssh_config.write_text(f"User {USER}\nIdentityFile {self.key}\nUserKnownHostsFile {known}\n")
        # The bridge would answer ARP for this machine with the MAC of a port, which disappears with a power cut.
        run("ip", "-batch", "-", stdin="link add name switch up arp off type bridge\nlink set wire master switch")

    def __enter__(self) -> "Hosts":
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        for host in self.all:
            if failure and host.process.poll() is None:
                print(f"--- {host.name}\n{host.run('journalctl --unit=phalanx* --lines=20', check=False)}")
            host.cut_power()

    def boot(self, *names: str, kind: type["Host"] | None = None) -> list["Host"]:
        """Boots new machines, and waits until they accept logins."""
        hosts = []
        for name in names:
            hosts.append((kind or Host)(self, name, f"{ADDRESS.rpartition('.')[0]}.{11 + len(self.all)}"))
            self.all.append(hosts[-1])
        for host in hosts:
            host.wait_for_login()
        return hosts


class Host:
    def __init__(self, hosts: Hosts, name: str, address: str) -> None:
        self.hosts, self.name, self.address = hosts, name, address
        self.mac = f"02:00:00:00:00:{int(address.rpartition('.')[2]):02x}"
        self.directory = hosts.directory / name
        self.cgroups = [own / f"{hosts.machine.work.name}-{name}" for own in own_cgroups()]
        etc = self.directory / "upper/etc"
        (etc / "ssh/sshd_config.d").mkdir(parents=True)
        files = {
            "hostname": name,
            "hosts": f"127.0.0.1 localhost\n{address} {name}",
            "machine-id": os.urandom(16).hex(),
            "resolv.conf": f"nameserver {ADDRESS}",
            "ssh/authorized_keys": hosts.key.with_suffix(".pub").read_text(),
            "ssh/sshd_config.d/keys.conf": "AuthorizedKeysFile /etc/ssh/authorized_keys",
        }
        for file, text in files.items():
            (etc / file).write_text(text + "\n")
        # Containers need a /var that is not an overlay itself.
        run("cp", "--archive", hosts.root / "var", self.directory)
        self.power_on()

    def power_on(self) -> None:
        run("ip", "netns", "add", self.name)
        peer = f"name eth0 address {self.mac} netns {self.name}"
        run("ip", *f"link add name {self.name} up master switch type veth peer {peer}".split())
        self.connect()
        for cgroup in self.cgroups:
            cgroup.mkdir()
            for file in ("cpuset.cpus", "cpuset.mems"):
                if (cgroup.parent / file).exists():
                    (cgroup / file).write_text((cgroup.parent / file).read_text())
            # A node gives itself three times the default CPU share, which would not count outside its machine's cgroup.
            for file, share in {"cpu.shares": "3072", "cpu.weight": "300"}.items():
                if (cgroup / file).exists():
                    (cgroup / file).write_text(share)
        # `unshare` waits outside the cgroups: with cgroup v2, it would keep systemd from enabling controllers.
        enter = 'for cgroup in $CGROUPS; do echo 0 >"$cgroup/cgroup.procs"; done; exec unshare --cgroup "$@"'
        namespaces = ["unshare", "--ipc", "--mount", "--uts", "--pid", "--kill-child"]
        command: list[Word] = ["nsenter", f"--net=/run/netns/{self.name}", *namespaces, "sh", "-ec", enter, "sh"]
        cgroups = {"CGROUPS": " ".join(map(str, self.cgroups))}
        self.process = self.hosts.machine.start(*command, BOOT, self.hosts.root, self.directory, env=cgroups)

    def connect(self) -> None:
        setup = f"link set eth0 up\naddress replace {self.address}/24 dev eth0\nroute add default via {self.gateway}"
        run("ip", "-netns", self.name, "-batch", "-", stdin=setup)

    @property
    def gateway(self) -> str:
        return f"{self.address.rpartition('.')[0]}.1"

    def wait_for_login(self) -> None:
        wait(f"sshd on {self.name}", lambda: self.run("echo up"))

    def run(self, script: str, stdin: str = "", check: bool = True) -> str:
        """Runs a shell command as root, over ssh."""
        return run(*self.ssh(f"sudo sh -c {shlex.quote(script)}"), stdin=stdin, check=check)

    def upload(self, source: Path, target: str) -> None:
        """Copies a program to the machine."""
        with source.open("rb") as file:
            subprocess.run(self.ssh(f"sudo install /dev/stdin {shlex.quote(target)}"), stdin=file, check=True)

    def ssh(self, command: str) -> list[Word]:
        return ["ssh", "-F", self.hosts.ssh_config, "-o", "ConnectTimeout=5", self.address, command]

    def cut_power(self) -> None:
        """Ends every process of the machine at once. Its files stay."""
        if not self.cgroups[0].exists():
            return
        run("ip", "link", "delete", "dev", self.name, check=False)
        if self.process.poll() is None:
            for init in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split():
                os.kill(int(init), signal.SIGKILL)
        self.process.wait()
        run("ip", "netns", "delete", self.name)
        for cgroup in self.cgroups:
            wait(f"the removal of {cgroup}", lambda: not run("find", cgroup, "-type", "d", "-delete"))


def own_cgroups() -> list[Path]:
    """Returns this process's directory in each mounted cgroup hierarchy."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    found = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        for _, target, kind, options, *_ in mounts:
            if kind == "cgroup2" and not controllers:
                # With cgroup v2, a cgroup with processes cannot pass controllers on to its children.
                found.append(Path(target))
            elif kind == "cgroup" and controllers.split(",")[0] in options.split(","):
                found.append(Path(target + path))
    return found
