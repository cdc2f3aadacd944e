"""The two nodes. They take turns on the machine's network, each with its own files, processes and cgroups."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from comparison import reference
from comparison.client import Answer, Client
from harness import ADDRESS, CONTAINERD, Conda, Debian, Machine, run, wait
from harness.commands import Word
from harness.hosts import own_cgroups

from .images import PAUSE

KUBELET = Conda("kubernetes-node=1.34")
# The runc of Debian 13 does not run on Debian 12.
RUNC = Debian("runc")
REFERENCE_PACKAGES = [reference.PACKAGES, KUBELET, CONTAINERD, RUNC]

SCRIPTS = Path(__file__).with_name("files")
NAME = "machine"
SERVICES = "10.96.0.0/16"
PODS_MAX = 250
MACHINE_FILES = {
    "/etc/resolv.conf": f"# edited\nsearch corp.example lab.example.\nnameserver {ADDRESS}\noptions timeout:2 rotate\n",
    "/etc/hosts": f"127.0.0.1 localhost\n{ADDRESS} {NAME}\n192.0.2.77\tfiles.corp.example files # by hand\n",
}

START_PHALANX = f"""
    "$1" --dir=/var/lib/node image load "$2" >/dev/null
    exec "$1" --dir=/var/lib/node server --runtime=oci --listen={ADDRESS} --api={ADDRESS} \\
        --service-cidr={SERVICES} --max-pods={PODS_MAX}
"""


def reference_versions() -> str:
    kubelet_version = KUBELET.version("kubernetes-node")
    return f"kubelet {kubelet_version}, containerd {CONTAINERD.version('containerd')}, runc {RUNC.version('runc')}"


@contextmanager
def kubelet(machine: Machine, images: Path) -> Iterator[Client]:
    files = prepare(machine, "kubelet")
    configure_containerd(files)
    configure_kubelet(files)

    client = reference.start(machine, SERVICES)
    kubeconfig = machine.work / "reference/kubeconfig"
    reference.start_controllers(machine, "serviceaccount", "root-ca-cert-publisher", "nodelifecycle")
    scheduler = reference.PACKAGES.bin("kube-scheduler")
    machine.start(scheduler, f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0")

    programs = [KUBELET.bin("kubelet"), CONTAINERD.bin("containerd"), RUNC.bin("runc")]
    path = ":".join([*(str(program.parent) for program in programs), os.environ["PATH"]])
    flags = [f"--kubeconfig={kubeconfig}", f"--node-ip={ADDRESS}"]
    with enclosed(machine, files, "env", f"PATH={path}", SCRIPTS / "kubelet", images, *flags):
        wait("the kubelet", lambda: is_schedulable(client.request("GET", f"/api/v1/nodes/{NAME}")), timeout=600)
        yield client
    run("ip", "link", "delete", "cni0", check=False)


@contextmanager
def phalanx(machine: Machine, images: Path) -> Iterator[Client]:
    files = prepare(machine, "phalanx")

    def connect() -> Client | None:
        client = Client.from_kubeconfig(files / "node/kubeconfig")
        return client if is_schedulable(client.request("GET", f"/api/v1/nodes/{NAME}")) else None

    with enclosed(machine, files, "sh", "-ec", START_PHALANX, "sh", machine.phalanx, images):
        yield wait("Phalanx's node", connect, timeout=600)


def is_schedulable(node: Answer) -> bool:
    if not node.accepted:
        return False

    conditions = {each["type"]: each["status"] for each in node.body["status"]["conditions"]}
    return conditions["Ready"] == "True" and not node.body["spec"].get("taints")


def prepare(machine: Machine, name: str) -> Path:
    """Returns the directory that becomes a node's /var/lib. It has the targets of `hostPath` volumes."""
    for path, text in MACHINE_FILES.items():
        Path(path).write_text(text)

    files = machine.work / name
    files.mkdir()
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", files)
    script = "umask 022; mkdir -p host/dir; echo from-host >host/dir/file; ln -s dir host/link"
    run("sh", "-ec", script, cwd=files)
    return files


def configure_containerd(files: Path) -> None:
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "10.240.0.0/22"}}
    (files / "networks").mkdir()
    (files / "networks/pods.conflist").write_text(
        json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
    )

    # The two `unprivileged` settings are the defaults of containerd 2. Lowering an OOM score needs CAP_SYS_RESOURCE.
    (files / "containerd.toml").write_text(f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{PAUSE}"
        restrict_oom_score_adj = true
        enable_unprivileged_ports = true
        enable_unprivileged_icmp = true
        cni = {{ bin_dir = "{CONTAINERD.path}/usr/lib/cni", conf_dir = "/var/lib/networks" }}
    """)


def configure_kubelet(files: Path) -> None:
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        # Only the check can reach this network.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": ["10.96.0.10"],
        "clusterDomain": "cluster.local",
        "failSwapOn": False,
        "makeIPTablesUtilChains": False,
        "maxPods": PODS_MAX,
        "oomScoreAdj": 0,
        "volumePluginDir": "/var/lib/volume-plugins",
    }
    (files / "kubelet.json").write_text(json.dumps(config))


@contextmanager
def enclosed(machine: Machine, files: Path, *command: Word) -> Iterator[None]:
    """Runs a node, and then ends all of its processes and removes its cgroups."""
    cgroups = [own / f"{machine.work.name}-{files.name}" for own in own_cgroups()]
    for cgroup in cgroups:
        cgroup.mkdir()
        for file in ("cpuset.cpus", "cpuset.mems"):
            if (cgroup.parent / file).exists():
                (cgroup / file).write_text((cgroup.parent / file).read_text())

    namespaces = ["unshare", "--ipc", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]
    enter = 'for cgroup in $CGROUPS; do echo 0 >"$cgroup/cgroup.procs"; done; exec unshare --cgroup "$@"'
    variables = {"CGROUPS": " ".join(map(str, cgroups))}
    process = machine.start(*namespaces, "sh", "-ec", enter, "sh", SCRIPTS / "enclose", files, *command, env=variables)
    try:
        yield
    finally:
        if process.poll() is None:
            for init in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split():
                os.kill(int(init), signal.SIGKILL)
        process.wait()

        for cgroup in cgroups:
            wait(f"the removal of {cgroup}", partial(run, "find", cgroup, "-type", "d", "-delete", "-print"))
