"""A cluster file creates, extends and upgrades a cluster on machines with systemd and sshd, while it serves requests.

The cluster starts with the binary in $PHALANX_OLD, or else with a copy of the tested one that has another checksum.
"""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import registry
from harness import Machine, http, run, wait
from harness.hosts import ROOT, Host, Hosts

NEEDS = [ROOT, *registry.NEEDS]
FIRST_APPLY_SECONDS_MAX = 60
PORT = 30080
VIRTUAL_IP = "192.0.2.100"
WEB = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 5
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 3
      containers:
      - name: web
        image: {registry.HOST}/team/app
        command: [httpd, -f, -p, "8080", -h, /]
        readinessProbe: {{tcpSocket: {{port: 8080}}, periodSeconds: 1, timeoutSeconds: 10}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{type: NodePort, selector: {{app: web}}, ports: [{{port: 8080, nodePort: {PORT}}}]}}
"""
# It passes the checks before the switch, and then never starts.
BROKEN = """#!/bin/sh
case "$*" in *--version* | *--help*) exec /usr/local/bin/phalanx "$@" ;; esac
exec sleep 1000
"""


def check(machine: Machine) -> str:
    registry.push(machine, registry.serve(machine), "answer")
    with Hosts(machine) as hosts:
        s1, s2, s3, a1, a2, a3, s4 = hosts.boot("s1", "s2", "s3", "a1", "a2", "a3", "s4")
        file = ClusterFile(machine, hosts, Path(os.environ.get("PHALANX_OLD", "old")))
        if "PHALANX_OLD" not in os.environ:
            with Path(shutil.copy(machine.phalanx, file.binary)).open("ab") as copy:
                copy.write(b"\0")
            file.settings["virtual-ip"] = VIRTUAL_IP

        file.hosts = [s1, s2, s3, a1, a2]
        started = time.monotonic()
        file.apply()
        wait("an answer", lambda: http(f"http://{a1.address}:{PORT}/version") == "answer")
        first_s = time.monotonic() - started
        assert Path("prod.kubeconfig").stat().st_mode & 0o777 == 0o600
        assert s1.run("stat -c %a /var/lib/phalanx/key") == "600\n" and not a1.run("find /var/lib/phalanx -name key")
        file.assert_matches()

        refuses_mistakes(file)

        with Load([s2, s3, a1, a2]) as load:
            file.hosts.append(a3)
            file.kill_during("add agent a3")
            file.apply()

            # The new server is listed first, and the old one created the cluster.
            file.hosts[0] = s4
            assert "pass --yes" in file.failure()
            file.apply("--yes")
            assert not s1.run("pgrep phalanx; ls /etc/systemd/system/phalanx*", check=False)
            assert {node["metadata"]["name"] for node in file.get("nodes")} == {host.name for host in file.hosts}

            containers, old = file.containers(), file.running()
            file.binary = machine.phalanx
            file.settings["virtual-ip"] = VIRTUAL_IP
            file.kill_during("upgrade server")
            file.apply()
            new = file.running()
            assert len(new) == 1 and new != old, (old, new)

            file.binary = Path("broken")
            file.binary.write_text(BROKEN)
            assert "runs with its previous binary" in file.failure()
            assert file.running() == new
            file.kill_during("upgrade server")
            file.binary = machine.phalanx
            file.assert_matches()
            assert file.containers() == containers

        a3.cut_power()
        assert "a3" in file.failure()
        file.hosts.remove(a3)
        Path("shop").mkdir()
        Path("shop/kustomization.yaml").write_text("configMapGenerator: [{name: shop, literals: [a=b]}]")
        service = {"image": f"{registry.HOST}/team/app", "command": "sleep 1000"}
        Path("shop/compose.yaml").write_text(json.dumps({"services": {"idle": service}}))
        file.manifests += ["shop", "shop/compose.yaml"]
        file.apply("--yes")
        assert VIRTUAL_IP in Path("prod.kubeconfig").read_text()
        del file.settings["virtual-ip"]
        assert "take back earlier changes" in file.failure()
        file.settings["virtual-ip"] = VIRTUAL_IP
        file.assert_matches()

        follows_new_addresses(file)
    result = f"five machines answered after {first_s:.0f} s; {load.count} requests, of which none failed"
    assert first_s < FIRST_APPLY_SECONDS_MAX, result
    return result


def refuses_mistakes(file: "ClusterFile") -> None:
    """Each mistake is refused before it reaches a machine."""
    for name, text, cause in [
        ("registries.yaml", "mirror: {}", 'unknown field "mirror"'),
        ("encryption.yaml", "resources: []", "pass --yes"),
        ("web.yaml", WEB.replace("replicas: 5", "replicas: -1"), "spec.replicas"),
    ]:
        before = Path(name).read_text()
        Path(name).write_text(text)
        assert cause in file.failure()
        Path(name).write_text(before)
    file.assert_matches()


def follows_new_addresses(file: "ClusterFile") -> None:
    """All machines boot with other addresses, so that only the file knows where they are."""
    for host in file.hosts:
        host.cut_power()

    for number, host in enumerate(file.hosts, start=150):
        host.address = f"192.0.2.{number}"
        host.power_on()
    for host in file.hosts:
        host.wait_for_login()

    file.apply()
    file.assert_matches()

    addresses = [address for node in file.get("nodes") for address in node["status"]["addresses"]]
    recorded = {address["address"] for address in addresses if address["type"] == "InternalIP"}
    assert recorded == {host.address for host in file.hosts}, recorded
    wait("all answers", lambda: all(http(f"http://{address}:{PORT}/version") == "answer" for address in recorded))


class ClusterFile:
    """The file in the working directory. Hosts whose name starts with s are servers."""

    def __init__(self, machine: Machine, hosts: Hosts, binary: Path) -> None:
        self.phalanx, self.ssh_config = machine.phalanx, hosts.ssh_config
        self.hosts: list[Host] = []
        # The nodes that are not named after their machines.
        self.names: dict[Host, str] = {}
        self.manifests = ["web.yaml"]
        # The machines share one disk, which may be nearly full.
        self.settings = {"eviction-hard": "nodefs.available<1Gi"}
        self.binary = binary
        self.files = {"images/registries.yaml": "registries.yaml", "key": "key", "encryption.yaml": "encryption.yaml"}
        login = {"username": registry.USER, "password": registry.PASSWORD}
        config = {"auth": login, "tls": {"insecure_skip_verify": True}}
        Path("registries.yaml").write_text(json.dumps({"configs": {registry.HOST: config}}))
        Path("key").write_text(base64.b64encode(os.urandom(32)).decode())
        Path("encryption.yaml").write_text("keys: [{file: /var/lib/phalanx/key}]")
        Path("web.yaml").write_text(WEB)

    def command(self, *arguments: str) -> list[str]:
        """Writes the file, and returns a command for it."""
        addresses = {self.names.get(host, host.name): host.address for host in self.hosts}
        hosts = [
            {"name": name, "address": address, "role": "server" if name[0] == "s" else "agent"}
            for name, address in addresses.items()
        ]
        content = {
            "name": "prod",
            "binary": str(self.binary),
            "ssh": {"config": str(self.ssh_config)},
            "settings": self.settings,
            "files": self.files,
            "hosts": hosts,
            "manifests": self.manifests,
        }
        Path("cluster.yaml").write_text(json.dumps(content))
        return [str(self.phalanx), "cluster", *arguments]

    def apply(self, *options: str) -> None:
        subprocess.run(self.command("apply", "--timeout=2m", *options), stdin=subprocess.DEVNULL, check=True)

    def failure(self, *options: str) -> str:
        """Returns the error of an apply that must fail."""
        command = self.command("apply", *options)
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        assert done.returncode == 1, done.stderr
        return done.stderr.partition("error: ")[2]

    def kill_during(self, step: str, *options: str) -> None:
        """Kills an apply and its connections once a step is in progress."""
        scratch = Path(tempfile.mkdtemp(dir="."))
        variables = os.environ | {"TMPDIR": str(scratch.resolve())}
        command = self.command("apply", *options)
        with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True) as apply:
            assert apply.stderr and any(step in line for line in apply.stderr), f"there was no step `{step}`"
            apply.kill()
        for socket in filter(Path.is_socket, scratch.glob("*/*")):
            run("ssh", "-S", socket, "-O", "exit", "host", check=False)

    def assert_matches(self) -> None:
        plan = json.loads(run(*self.command("plan", "--output=json")))
        assert plan == {"steps": [], "manifests": [], "ingress": {}, "warnings": [], "partial": False}, plan

    def get(self, resource: str) -> Any:
        return json.loads(run(self.phalanx, "--kubeconfig=prod.kubeconfig", "get", resource, "--output=json"))["items"]

    def containers(self) -> set[tuple[str, int]]:
        statuses = [status for pod in self.get("pods") for status in pod["status"]["containerStatuses"]]
        return {(status["containerID"], status["restartCount"]) for status in statuses}

    def running(self) -> set[str]:
        """Returns the checksums of the binaries that the nodes run."""
        return {host.run("cksum </proc/$(systemctl show --value -p MainPID phalanx)/exe") for host in self.hosts}


class Load:
    """Sends requests through the hosts in turn, each on a new connection. None may fail."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts, self.count = hosts, 0
        self.failures: list[str] = []
        self.done, self.thread = threading.Event(), threading.Thread(target=self.send)

    def __enter__(self) -> "Load":
        self.thread.start()
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        self.done.set()
        self.thread.join()
        assert failure or not self.failures, f"{len(self.failures)} of {self.count} failed: {self.failures[:5]}"

    def send(self) -> None:
        while not self.done.wait(0.02):
            host = self.hosts[self.count % len(self.hosts)]
            self.count += 1
            try:
                assert http(f"http://{host.address}:{PORT}/version") == "answer"
            except Exception as error:
                self.failures.append(f"{time.strftime('%T')} {host.name}: {error!r}")
                print(self.failures[-1], flush=True)
