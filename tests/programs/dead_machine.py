"""One `phalanx cluster apply` replaces a dead machine, and restores its claims, on machines with systemd and sshd.

The workloads are not in the file's manifests, so only their claims can make `apply` wait for them.
"""

import json
import re
import time
from pathlib import Path
from typing import Any

import registry
from cluster_file import ClusterFile
from harness import Machine, run, wait
from harness.hosts import ROOT, Host, Hosts

NEEDS = [ROOT, *registry.NEEDS]
# A pod becomes ready well after its restore, so an `apply` that does not wait for it is caught.
READY_AFTER_SECONDS = 8


def check(machine: Machine) -> str:
    registry.push(machine, registry.serve(machine), "answer")
    with Hosts(machine) as hosts:
        s1, a1, a2, a3 = hosts.boot("s1", "a1", "a2", "a3")
        file = create(machine, hosts, [s1, a1, a2])

        # The new host will lack this label.
        phalanx("label", "node", "a1", "a2", "disk=fast")
        start("a1", {"db": ["data", "wal"], "picky": ["index"]})
        phalanx("volume", "backup", "data", "wal", "index")
        write("db", "data", "too late")

        took_s = replaces_under_another_name(file, a1, a3)
        [fresh] = hosts.boot("new-a3")
        replaces_under_the_same_name(file, a3, fresh)
        spares_data_that_still_exists(file, a2)
    return f"three claims were restored and their pods ready after {took_s:.0f} s, with two interruptions"


def replaces_under_another_name(file: ClusterFile, dead: Host, new: Host) -> float:
    dead.cut_power()
    file.hosts = [new if host is dead else host for host in file.hosts]
    plan = plan_without(file, dead.name)
    for claim in ("data", "wal", "index"):
        assert re.search(rf"restore default/{claim} of a1 from its backup of \w+ ago, on a3", plan), plan
    assert "pass --yes" in file.failure()

    started = time.monotonic()
    file.kill_during("add agent a3", "--yes")
    assert "restore claims from their backups" in file.failure()
    file.kill_during("restore default/data", "--yes")
    file.apply("--yes")
    took_s = time.monotonic() - started

    assert ready_pods(file) == {"db-0": "a3", "picky-0": "a2"}
    for workload, claim in [("db", "data"), ("db", "wal"), ("picky", "index")]:
        assert read(workload, claim) == f"saved {claim}"
    file.assert_matches()
    return took_s


def replaces_under_the_same_name(file: ClusterFile, dead: Host, new: Host) -> None:
    start(dead.name, {"cache": ["unsaved"]})
    write("db", "data", "saved again")
    phalanx("volume", "backup", "data", "wal")

    dead.cut_power()
    file.names[new] = dead.name
    file.hosts = [new if host is dead else host for host in file.hosts]
    assert "default/unsaved of a3 has no recorded backup" in plan_without(file, dead.name)
    for _ in range(2):
        assert "their pods wait: default/unsaved\n" in file.failure("--yes")
    wait("the database", lambda: read("db", "data") == "saved again")
    assert "cache-0" not in ready_pods(file) and not new.run("find /var/lib/phalanx/volumes -name '*_unsaved*'")

    phalanx("volume", "restore", "unsaved", "--empty")
    file.apply()
    file.assert_matches()


def spares_data_that_still_exists(file: ClusterFile, stopped: Host) -> None:
    """Only the node is down. After its removal, `apply` cannot see the disk any more."""
    phalanx("label", "node", "a3", "disk=fast")
    stopped.run("systemctl stop phalanx")
    file.hosts.remove(stopped)
    assert "the disk of a2 still has its data" in plan_without(file, stopped.name)

    for _ in range(2):
        assert "default/index" in file.failure("--yes")
    assert "picky-0" not in ready_pods(file)
    assert stopped.run("cat /var/lib/phalanx/volumes/*_index*/text") == "saved index"


def create(machine: Machine, hosts: Hosts, members: list[Host]) -> ClusterFile:
    Path("phalanx").symlink_to(machine.phalanx)
    file = ClusterFile(machine, hosts, machine.phalanx)
    file.hosts = members
    file.manifests = []

    members[0].run("mkdir /var/backups/phalanx")
    Path("passphrase").write_text("correct horse battery staple")
    Path("backup.yaml").write_text("{to: /var/backups/phalanx, passphraseFile: /var/lib/phalanx/passphrase}")
    file.files |= {"passphrase": "passphrase", "backup.yaml": "backup.yaml"}
    file.apply()
    return file


def start(node: str, workloads: dict[str, list[str]]) -> None:
    """Starts StatefulSets while only `node` takes pods, and writes to their claims."""
    others = f"--selector=kubernetes.io/hostname!={node}"
    phalanx("cordon", others)
    for name, claims in workloads.items():
        objects = {"apiVersion": "v1", "kind": "List", "items": [*map(claim_named, claims), stateful_set(name, claims)]}
        phalanx("apply", "--filename=-", stdin=json.dumps(objects))

    for name, claims in workloads.items():
        phalanx("rollout", "status", f"statefulset/{name}", "--timeout=2m")
        for claim in claims:
            write(name, claim, f"saved {claim}")
    phalanx("uncordon", others)


def claim_named(name: str) -> Any:
    annotations = {"phalanx.dev/backup": "false" if name == "unsaved" else "true"}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    }


def stateful_set(name: str, claims: list[str]) -> Any:
    container = {
        "name": name,
        "image": f"{registry.HOST}/team/app",
        "command": ["sleep", "10000"],
        "readinessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": READY_AFTER_SECONDS},
        "volumeMounts": [{"name": claim, "mountPath": f"/{claim}"} for claim in claims],
    }
    pod = {
        "terminationGracePeriodSeconds": 1,
        "nodeSelector": {"disk": "fast"} if name == "picky" else {},
        "containers": [container],
        "volumes": [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims],
    }
    labels = {"app": name}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec}


def plan_without(file: ClusterFile, node: str) -> str:
    """Returns the plan, once the cluster has noticed that `node` is down."""
    step = f"{node}, which does not respond"
    plan = wait(step, lambda: found if step in (found := run(*file.command("plan"))) else None)
    print(plan, flush=True)
    return plan


def ready_pods(file: ClusterFile) -> dict[str, str]:
    def is_ready(pod: Any) -> bool:
        return any(one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", []))

    return {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in file.get("pods") if is_ready(pod)}


def write(workload: str, claim: str, text: str) -> None:
    phalanx("exec", f"{workload}-0", "--", "sh", "-c", f"printf '{text}' >/{claim}/text")


def read(workload: str, claim: str) -> str:
    return phalanx("exec", f"{workload}-0", "--", "cat", f"/{claim}/text")


def phalanx(*arguments: str, stdin: str = "") -> str:
    return run("./phalanx", "--kubeconfig=prod.kubeconfig", *arguments, stdin=stdin)
