"""The isolated machine that a check runs on, and its cluster."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from .commands import Word, run, wait
from .images import BUSYBOX, assemble
from .packages import Conda, Package

# The machine's own address, which pods can reach. Its network has no other host.
ADDRESS = "192.0.2.1"
KUBECTL = Conda("kubernetes-client")
BASE = [BUSYBOX, KUBECTL]
# The PID namespace ends every process of a check. The shell is its init process, which reaps orphans.
ISOLATED = ["unshare", "--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]
ISOLATED += ["sh", "-c", 'trap : INT; "$@"; exit $?', "init"]


class Machine:
    """Sets up the new namespaces of this process. `work` is removed after the check."""

    def __init__(self, phalanx: Path, work: Path) -> None:
        assert os.getppid() == 1 and os.getpid() < 10, "this process must be started with ISOLATED"
        self.phalanx, self.work = phalanx, work
        self.clusters: list[Cluster] = []
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.logs: list[Path] = []
        for name in list(os.environ):
            if name.lower().endswith("_proxy") or name.startswith(("KUBE", "PHALANX_DIR", "AWS_", "OTEL_", "XDG_")):
                del os.environ[name]
        os.environ.update(HOME=str(work), PATH=f"{KUBECTL.path}/bin:{os.environ['PATH']}")
        run("hostname", "machine")
        links = ["link set lo up", "link add eth0 type veth peer name wire", "link set wire up", "link set eth0 up"]
        routes = [f"address add {ADDRESS}/24 dev eth0", "route add default dev eth0"]
        run("ip", "-batch", "-", stdin="\n".join(links + routes))
        # Nodes write to /run, /var/log and /var/lib/kubelet.
        for directory in ("/run", "/var/log"):
            run("mount", "-t", "tmpfs", "tmpfs", directory)
        for directory in ("/etc", "/var/lib"):
            upper, scratch = Path(f"/run/overlay{directory}/upper"), Path(f"/run/overlay{directory}/work")
            upper.mkdir(parents=True)
            scratch.mkdir()
            layers = f"lowerdir={directory},upperdir={upper},workdir={scratch}"
            run("mount", "-t", "overlay", "-o", layers, "overlay", directory)
        hosts = f"127.0.0.1 localhost\n{ADDRESS} machine\n"
        for file, text in {"/etc/resolv.conf": f"nameserver {ADDRESS}\n", "/etc/hosts": hosts}.items():
            Path(file).unlink(missing_ok=True)
            Path(file).write_text(text)
        run("mount", "--make-rshared", "/")

    def cluster(self, *options: str, nodes: int = 1) -> "Cluster":
        """Starts a cluster with one server. `options` are passed to `phalanx up`."""
        cluster = Cluster(self, self.work / f"cluster-{len(self.clusters)}")
        self.clusters.append(cluster)
        cluster.phalanx("up", "--detach", "--runtime=oci", f"--nodes={nodes}", "--servers=1", *options)
        wait("the default service account", lambda: cluster.get("serviceaccount", "default"))
        return cluster

    def node(self, role: str, *options: str) -> "Cluster":
        """Starts a `server` or an `agent` as on a real machine. Each node has its own images."""
        node = Cluster(self, self.work / f"{role}-{len(self.clusters)}")
        self.clusters.append(node)
        self.nodes.append(self.start(self.phalanx, "--dir", node.directory, role, "--runtime=oci", *options))
        if role == "server":
            wait("the default service account", lambda: node.get("serviceaccount", "default"))
        return node

    def start(self, *command: Word, env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        """Starts a program that runs until the check ends. Its output is printed if the check fails."""
        self.logs.append(self.work / f"{Path(command[0]).name}-{len(self.logs)}.log")
        with self.logs[-1].open("w") as log:
            variables = os.environ | (env or {})
            return subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def diagnose(self) -> None:
        for log in self.logs:
            print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}", file=sys.stderr)
        for cluster in self.clusters:
            cluster.diagnose()

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
            node.wait()
        for cluster in self.clusters:
            cluster.phalanx("down", "--now", check=False)


class Cluster:
    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine, self.directory = machine, directory
        self.kubeconfig = directory / "kubeconfig"

    def phalanx(self, *arguments: Word, stdin: str = "", check: bool = True) -> str:
        return run(self.machine.phalanx, "--dir", self.directory, *arguments, stdin=stdin, check=check)

    def kubectl(self, *arguments: Word, stdin: str = "", check: bool = True) -> str:
        return run("kubectl", "--kubeconfig", self.kubeconfig, *arguments, stdin=stdin, check=check)

    def apply(self, manifests: str) -> None:
        self.kubectl("apply", "--filename=-", stdin=manifests)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def exec(self, pod: str, *command: str, namespace: str = "default") -> str:
        return self.kubectl("exec", "--namespace", namespace, pod, "--", *command)

    def ready(self, selector: str, count: int = 1, namespace: str = "default") -> list[Any]:
        """Waits until exactly `count` pods with these labels are ready, and returns them."""

        def probe() -> list[Any] | None:
            pods = self.get("pods", "--namespace", namespace, "--selector", selector)["items"]
            pods = [pod for pod in pods if is_ready(pod)]
            return pods if len(pods) == count else None

        return wait(f"{count} ready pods with {selector}", probe)

    def image(self, name: str, *packages: Package, files: dict[str, str] | None = None) -> None:
        """Loads an image with busybox, `packages` on its PATH, executable `files`, and users 0 and 1000.

        Give `name` a tag other than `latest`, or pods try to pull it.
        """
        layout = self.machine.work / "layout"
        assemble(layout, packages, files or {})
        self.phalanx("image", "load", "--name", name, layout)
        shutil.rmtree(layout)

    def diagnose(self) -> None:
        for arguments in (["pods", "--output=wide"], ["events", "--field-selector=type=Warning"]):
            print(self.kubectl("get", "--all-namespaces", *arguments, check=False), file=sys.stderr)
        for line in self.kubectl("get", "pods", "--all-namespaces", "--no-headers", check=False).splitlines():
            namespace, pod = line.split()[:2]
            log = self.kubectl("logs", "--namespace", namespace, pod, "--all-containers", "--tail=25", check=False)
            print(f"--- {namespace}/{pod}\n{log}", file=sys.stderr)


def is_ready(pod: Any) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]
