"""What users do. An operation may fail or stay incomplete because of a fault."""

import contextlib
from random import Random

from harness import wait

from . import workloads
from .cluster import Cluster, name, new, space, url
from .workloads import APPS, COMPLETIONS, SPACE


def roll_out(cluster: Cluster, dice: Random) -> None:
    targets = [url("Deployment", SPACE, app) for app in APPS] * 2
    targets += [url("StatefulSet", SPACE, "db"), url("StatefulSet", "default", "fenced")]
    targets += [url("DaemonSet", "default", "site")]
    template = {"metadata": {"annotations": {"version": str(dice.randrange(4))}}}
    cluster.ask("PATCH", dice.choice(targets), {"spec": {"template": template}})


def scale(cluster: Cluster, dice: Random) -> None:
    targets = [url("StatefulSet", SPACE, "db"), *(url("Deployment", SPACE, app) for app in APPS)]
    cluster.ask("PATCH", dice.choice(targets), {"spec": {"replicas": dice.randrange(4)}})


def run_job(cluster: Cluster, dice: Random) -> None:
    policy = dice.choice(["Never", "OnFailure"])
    pod = workloads.pod(f"note start {policy}; sleep {dice.randrange(4)}; note done")
    spec = {
        "completions": COMPLETIONS,
        "completionMode": dice.choice(["Indexed", "NonIndexed"]),
        "parallelism": 2,
        "backoffLimit": 50,
        "template": {"spec": pod | {"restartPolicy": policy}},
    }
    cluster.create(SPACE, new("Job", f"job{dice.getrandbits(24)}", spec=spec))


def change_service(cluster: Cluster, dice: Random) -> None:
    service = dice.choice([*APPS])
    if dice.random() < 0.4:
        cluster.ask("DELETE", url("Service", SPACE, service))
    if dice.random() < 0.8:
        kind = dice.choice(["ClusterIP", "NodePort", "LoadBalancer"])
        cluster.apply(SPACE, workloads.service(service, dice.choice([*APPS, "db"]), type=kind))


def change_policy(cluster: Cluster, dice: Random) -> None:
    app = dice.choice([*APPS])
    if dice.random() < 0.3:
        cluster.ask("DELETE", url("NetworkPolicy", SPACE, app))
        return

    clients = [{"app": dice.choice(["site", "nobody"])}, {"app.kubernetes.io/name": "phalanx-ingress"}]
    peers = [{"namespaceSelector": {}, "podSelector": {"matchLabels": labels}} for labels in clients]
    spec = {"podSelector": {"matchLabels": {"app": app}}, "ingress": [{"from": peers}]}
    cluster.apply(SPACE, new("NetworkPolicy", app, spec=spec))


def change_config(cluster: Cluster, dice: Random) -> None:
    cluster.apply(SPACE, workloads.config(dice.getrandbits(20)))


def delete_pod(cluster: Cluster, dice: Random) -> None:
    if pods := cluster.ask("GET", url("Pod")).body.get("items"):
        pod = dice.choice(pods)
        cluster.ask("DELETE", url("Pod", space(pod), name(pod)))


def drain(cluster: Cluster, dice: Random) -> None:
    node = dice.choice(cluster.nodes).name
    cluster.ask("PATCH", url("Node", name=node), {"spec": {"unschedulable": True}})
    for pod in cluster.ask("GET", f"{url('Pod', SPACE)}?fieldSelector=spec.nodeName={node}").body.get("items", []):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name(pod)}}
        cluster.ask("POST", f"{url('Pod', SPACE, name(pod))}/eviction", eviction)

    uncordon = {"spec": {"unschedulable": None}}
    wait(f"{node} to be uncordoned", lambda: cluster.ask("PATCH", url("Node", name=node), uncordon).accepted)


def recreate_namespace(cluster: Cluster, _: Random) -> None:
    path = url("Namespace", name=SPACE)
    cluster.ask("DELETE", path)
    with contextlib.suppress(AssertionError):
        wait("the deletion", lambda: cluster.ask_once("GET", path).code == 404, timeout=10)
    workloads.create_changing(cluster)


OPERATIONS = [roll_out, scale] * 3 + [run_job, change_service, change_policy] * 2
OPERATIONS += [change_config, delete_pod, drain, recreate_namespace]
