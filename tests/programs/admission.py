"""Sends the same short sequences to a real control plane and to Phalanx, to compare rules that depend on other objects.

Those are quotas, default classes and LimitRanges. tests/README.md describes the COMPARE_* environment variables.
"""

import os
import sys

from comparison import reference
from comparison.client import Client
from harness import Debian, Machine

KUBERNETES = reference.PACKAGES
YAML = Debian("python3-yaml")
NEEDS = [KUBERNETES, YAML]

SERVICE_CIDR = "10.96.0.0/16"
CONTROLLERS = ["resourcequota", "serviceaccount", "root-ca-cert-publisher", "persistentvolume-binder", "pvc-protection"]


def check(machine: Machine) -> str:
    # PyYAML is installed only after the runner has read NEEDS.
    sys.path.append(str(YAML.path / "usr/lib/python3/dist-packages"))
    from sequences import classes, limit_ranges, objects, quotas, seeded
    from sequences.judge import Judge

    kubernetes = reference.start(machine, SERVICE_CIDR)
    phalanx = Client.from_kubeconfig(machine.cluster(f"--service-cidr={SERVICE_CIDR}").kubeconfig)
    for name in "local-path", "replicated":
        phalanx.require("DELETE", f"/apis/storage.k8s.io/v1/storageclasses/{name}")
    phalanx.require("DELETE", "/apis/networking.k8s.io/v1/ingressclasses/phalanx")

    # The quota controller would discover a later custom kind only after 30 seconds.
    judge = Judge(kubernetes, phalanx)
    judge.prepare(objects.SHARED)
    reference.start_controllers(machine, *CONTROLLERS)

    seed = int(os.environ.get("COMPARE_SEED", "1"))
    only = os.environ.get("COMPARE_SEQUENCES", "")
    # Classes come first, because a default class would also reach the claims of earlier sequences.
    for sequence in [*classes.SEQUENCES, *quotas.SEQUENCES, *limit_ranges.SEQUENCES, *seeded.sequences(seed)]:
        if only in sequence.__name__:
            judge.run(sequence)

    print(f"requests by Kubernetes' status code: {dict(sorted(judge.codes.items()))}")
    assert judge.codes, "no request was compared"
    machine.logs.clear()  # The reference's logs do not explain a difference.
    assert not judge.differences, f"{judge.differences} differences, with the seed {seed}"
    return f"Kubernetes {KUBERNETES.version('kubernetes-server')}, {judge.codes.total()} requests"
