"""The example `auction` runs as the StatefulSet of docs/embed/embedding.md, and keeps its state through restarts.

A real kube-apiserver must accept the manifest too. PHALANX_AUCTION is the absolute path of the example, if it is not in
`examples` next to the binary.
"""

import json
import os
import re
import shutil
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from comparison import reference
from harness import Cluster, Machine, Package, Skip, http, run, wait

NEEDS = [reference.PACKAGES]

PAGE = Path(__file__).resolve().parents[2] / "docs/embed/embedding.md"
WALLETS = 12
RESTRICTED = "pod-security.kubernetes.io/warn=restricted"


class Example(Package):
    """A program of this repository, as /usr/bin/shop."""

    def __init__(self, machine: Machine, program: Path) -> None:
        super().__init__(program.name)
        self.cache = machine.work
        (self.path / "usr/bin").mkdir(parents=True)
        shutil.copy(program, self.path / "usr/bin/shop")


def check(machine: Machine) -> str:
    program = Path(os.environ.get("PHALANX_AUCTION", machine.phalanx.parent / "examples/auction"))
    if not program.exists():
        raise Skip(f"{program} is missing; run `cargo build --example auction`")

    # The example has the settings of the guide's service, under another prefix.
    Path("shop.yaml").write_text(block("yaml").replace("SHOP_", "AUCTION_"))
    cluster = machine.cluster()
    cluster.image("shop:1", Example(machine, program))
    path = f"{os.environ['PATH']}:{reference.PACKAGES.path}/bin"
    run("sh", "-ec", block("sh"), env={"KUBECONFIG": str(cluster.kubeconfig), "PATH": path})
    deposit(cluster, 1)
    wait("a budget of one pod", lambda: cluster.get("pdb", "shop")["status"]["disruptionsAllowed"] == 1)

    cluster.kubectl("delete", "pod", "shop-0")
    before = deposit(cluster, 2)

    cluster.kubectl("rollout", "restart", "statefulset/shop")
    cluster.kubectl("rollout", "status", "statefulset/shop")
    assert not before & deposit(cluster, 3), "a pod was not replaced"

    cluster.kubectl("delete", "pods", "--selector=app=shop")
    deposit(cluster, 4)

    cluster.kubectl("delete", "--filename=shop.yaml")
    validate(machine)
    return f"kube-apiserver {reference.PACKAGES.version('kubernetes-server')}"


def block(language: str) -> str:
    """Returns the section's only code block in this language."""
    section = PAGE.read_text().split("\n## Run on Kubernetes\n")[1].split("\n## ")[0]
    [text] = re.findall(rf"^```{language}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    return str(text)


def deposit(cluster: Cluster, count: int) -> set[str]:
    """Adds a cent to each wallet through the Service, and expects `count` cents at every pod. Returns their UIDs."""
    pods = cluster.ready("app=shop", 3)
    service = cluster.get("service", "shop")["spec"]["clusterIP"]

    for wallet in range(WALLETS):
        request = Request(f"http://{service}/wallets/{wallet}/deposit/1", b"", {"Idempotency-Key": str(count)})
        wait("a deposit", partial(urlopen, request, timeout=15))
        for pod in pods:
            assert balance(pod, wallet) == count, f"wallet {wallet} has {balance(pod, wallet)} cents, not {count}"

    restarts = [pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods]
    assert restarts == [0, 0, 0], f"containers have restarted: {restarts}"
    return {pod["metadata"]["uid"] for pod in pods}


def balance(pod: Any, wallet: int) -> int:
    reply = wait("a balance", lambda: http(f"http://{pod['status']['podIP']}:8080/wallets/{wallet}"))
    return int(json.loads(reply)["cents"])


def validate(machine: Machine) -> None:
    """Kubernetes accepts the manifest without a warning, even under the Pod Security Standard `restricted`."""
    reference.start(machine, "10.96.0.0/16")
    kubectl = ["kubectl", f"--kubeconfig={machine.work}/reference/kubeconfig"]

    wait("the default namespace", lambda: run(*kubectl, "label", "namespace", "default", RESTRICTED))
    run(*kubectl, "apply", "--validate=strict", "--warnings-as-errors", "--filename=shop.yaml")
