"""Sends the same mistakes and changes to a real kube-apiserver and to Phalanx, and compares the answers.

Fails on any difference of verdict or stored object that docs/reference/differences.md does not list. That page also describes
the COMPARE_* environment variables.
"""

import os
import sys
from contextlib import nullcontext
from pathlib import Path

from comparison import intended, reference
from comparison.client import Client
from comparison.pair import Servers
from comparison.tally import Tally
from harness import Debian, Machine

KUBERNETES = reference.PACKAGES
YAML = Debian("python3-yaml")
NEEDS = [KUBERNETES, YAML]

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/differences.md"
SERVICE_CIDR = "10.96.0.0/16"
# Relative paths start where the runner was called. A check runs in a temporary directory.
START = Path(os.environ.get("PWD", "/"))


def check(machine: Machine) -> str:
    # PyYAML is installed only after the runner has read NEEDS.
    sys.path.append(str(YAML.path / "usr/lib/python3/dist-packages"))
    from comparison import kinds, manifests

    listed = intended.read(PAGE)
    extra = [each for name in setting("MANIFESTS", ":") for each in manifests.read(START / name)]
    details = os.environ.get("COMPARE_DETAILS")
    kubernetes = reference.start(machine, SERVICE_CIDR)
    phalanx = Client.from_kubeconfig(machine.cluster(f"--service-cidr={SERVICE_CIDR}").kubeconfig)
    with (START / details).open("w") if details else nullcontext() as file:
        tally = Tally(listed, file)
        try:
            seed = int(os.environ.get("COMPARE_SEED", "1"))
            kinds.compare(Servers(kubernetes, phalanx, tally), extra, set(setting("KINDS", ",")), seed)
        finally:
            tally.report()
    assert tally.compared, "no case was compared"
    machine.logs.clear()  # The reference's logs do not explain a difference.
    assert not tally.unlisted, f"{len(tally.unlisted)} groups of differences are not listed in docs/reference/differences.md"
    return f"kube-apiserver {KUBERNETES.version('kubernetes-server')}, etcd {KUBERNETES.version('etcd')}"


def setting(name: str, separator: str) -> list[str]:
    return [each for each in os.environ.get(f"COMPARE_{name}", "").split(separator) if each]
