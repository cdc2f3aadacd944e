"""The activities. Each round creates objects under a new name, checks that they work, and deletes them.

Workloads run in the namespace `default`, because deleting a namespace would remove what they leave behind.
"""

import json
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from pathlib import Path

from comparison.values import Object
from harness import Cluster, Conda, http, run, wait
from harness.machine import is_ready

import manifests
from api import RETRY_SECONDS, Api
from manifests import PORT, manifest, pod_spec
from nodes import AGENT, VICTIM

HELM = Conda("kubernetes-helm")
CHART = Path(__file__).resolve().parent / "chart"
RESIDENT = "resident"
PODS = "/api/v1/namespaces/default/pods"
CUSTOM_RESOURCES = 10
# Slightly more than the history's 64 MiB, in versions of the same average size as the workload's (740 bytes).
HISTORY_NAMESPACES, HISTORY_OBJECTS, HISTORY_DATA = 48, 2000, {"data": "x" * 300}
HISTORY_CLIENTS = 8


def prepare(api: Api) -> str:
    """Loads the image, starts the one pod that runs throughout, and returns its UID."""
    api.cluster.image(manifests.IMAGE, files={"/www/index.html": "hello"})
    path = api.create(manifest("v1", "Pod", RESIDENT, spec=pod_spec(nodeName=AGENT)))
    api.until(path, is_ready)
    return str(api.send("GET", path)["metadata"]["uid"])


def fill_history(cluster: Cluster, interrupted: threading.Event) -> None:
    """Deleted objects are kept up to a total size. The workload alone would need more than six hours to reach it."""

    def fill(number: int) -> None:
        api, namespace = Api(cluster), f"history-{number}"
        with api.temporary(manifest("v1", "Namespace", namespace, None)):
            for index in takewhile(lambda _: not interrupted.is_set(), range(HISTORY_OBJECTS)):
                api.create(manifest("v1", "ConfigMap", f"filler-{index}", namespace, data=HISTORY_DATA))

    with ThreadPoolExecutor(HISTORY_CLIENTS) as pool:
        list(pool.map(fill, range(HISTORY_NAMESPACES)))


def pods(api: Api, name: str) -> None:
    """A pod with volumes, whose container is killed once. It avoids the node that is killed, which would delete it."""
    elsewhere = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [VICTIM]}]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [elsewhere]}}}
    volumes: dict[str, Object] = {
        "config": {"configMap": {"name": name}},
        "secret": {"secret": {"secretName": name}},
        "scratch": {"emptyDir": {"medium": "Memory"}},
    }
    with (
        api.temporary(manifest("v1", "ConfigMap", name, data={"name": name})),
        api.temporary(manifest("v1", "Secret", name, stringData={"name": name})),
        api.temporary(manifest("v1", "Pod", name, spec=pod_spec(volumes=volumes, affinity=affinity))) as pod,
    ):
        api.until(pod, is_ready)
        assert retry(api, "exec", name, "--", "cat", "/mnt/config/name", "/mnt/secret/name") == name * 2
        assert "started" in retry(api, "logs", name)
        retry(api, "chaos", "crash", name)
        api.until(pod, lambda pod: is_ready(pod) and pod["status"]["containerStatuses"][0]["restartCount"])


def deployments(api: Api, name: str) -> None:
    """A Deployment behind a Service and a network policy, called by its DNS name and then rolled out again."""
    service = {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": PORT}]}

    def rolled_out(deployment: Object) -> bool:
        status = deployment["status"]
        counts = {status[count] for count in ("replicas", "updatedReplicas", "readyReplicas")}
        return status["observedGeneration"] == deployment["metadata"]["generation"] and len(counts) == 1

    with (
        api.temporary(manifests.deployment(name)) as deployment,
        api.temporary(manifest("v1", "Service", name, spec=service)),
        api.temporary(manifests.network_policy(name, RESIDENT)),
    ):
        api.until(deployment, rolled_out)
        assert retry(api, "exec", RESIDENT, "--", "timeout", "5", "wget", "-qO-", f"http://{name}") == "hello"
        api.update(deployment, lambda it: it["spec"]["template"]["metadata"].update(annotations={"again": "true"}))
        api.until(deployment, rolled_out)


def jobs(api: Api, name: str) -> None:
    """A Job that writes to a new persistent volume."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    volumes = {"data": {"persistentVolumeClaim": {"claimName": name}}}
    template = manifests.template(name, pod_spec("date | tee /mnt/data/date", volumes, restartPolicy="Never"))
    with (
        api.temporary(manifest("v1", "PersistentVolumeClaim", name, spec=claim)),
        api.temporary(manifest("batch/v1", "Job", name, spec={"template": template})) as job,
    ):
        api.until(job, lambda job: job["status"]["succeeded"])


def helm(api: Api, name: str) -> None:
    """A Helm release in its own namespace is installed, upgraded and uninstalled."""
    command = [HELM.bin("helm"), f"--kubeconfig={api.cluster.kubeconfig}", f"--namespace={name}"]
    with api.temporary(manifest("v1", "Namespace", name, None)):
        for verb in ("install", "upgrade"):
            values = f"--set=image={manifests.IMAGE},step={verb}"
            run(*command, verb, name, CHART, values, "--wait", f"--timeout={RETRY_SECONDS}s")
        run(*command, "uninstall", name)


def resources(api: Api, name: str) -> None:
    """A CRD in a new group, whose resources are written and watched. They own ConfigMaps, and go with the CRD."""
    group = f"{name}.soak.test"
    with api.temporary(manifests.definition(group)):
        for size in range(CUSTOM_RESOURCES):
            widget = api.create(manifest(f"{group}/v1", "Widget", f"{name}-{size}", size=size))
            api.update(widget, lambda widget: widget.update(size=widget["size"] + 1))
        uid = api.send("GET", widget)["metadata"]["uid"]
        owned = manifest("v1", "ConfigMap", name)
        owner = {"apiVersion": f"{group}/v1", "kind": "Widget", "name": Path(widget).name, "uid": uid}
        owned["metadata"]["ownerReferences"] = [owner]
        api.create(owned)
        api.send("GET", f"/openapi/v3/apis/{group}/v1")
        assert api.first_event(f"/apis/{group}/v1/widgets?labelSelector=app={name}-0")["type"] == "ADDED"


def namespaces(api: Api, name: str) -> None:
    """A namespace with a quota, and a service account that reads it with a new token."""
    with api.temporary(manifest("v1", "Namespace", name, None)):
        api.create(manifest("v1", "ResourceQuota", name, name, spec={"hard": {"configmaps": "10"}}))
        api.create(manifest("v1", "ConfigMap", name, name, data={"name": name}))
        api.create(manifests.viewer_binding(name))
        account = api.create(manifest("v1", "ServiceAccount", name, name))
        token = api.send("POST", f"{account}/token", {"spec": {}})["status"]["token"]
        config = json.loads(api.cluster.kubeconfig.read_text())
        config["users"][0]["user"] = {"token": token}
        kubeconfig = api.cluster.machine.work / "token.kubeconfig"
        kubeconfig.write_text(json.dumps(config))
        retry(api, f"--kubeconfig={kubeconfig}", f"--namespace={name}", "get", "configmap", name)


def streams(api: Api, name: str) -> None:
    """Connections to the resident pod. The client is killed while it forwards a port or follows the log."""
    assert retry(api, "exec", RESIDENT, "--", "echo", name).strip() == name
    assert api.first_event(f"{PODS}?labelSelector=app in ({RESIDENT},{name})".replace(" ", "+"))["type"] == "ADDED"
    for arguments in (["logs", "--follow", RESIDENT], ["port-forward", RESIDENT, f":{PORT}"]):
        command = [str(api.cluster.machine.phalanx), f"--dir={api.cluster.directory}", *arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as client:
            try:
                line = client.stdout.readline() if client.stdout else ""
                if address := re.match(r"Forwarding from (127\.0\.0\.1:\d+)", line):
                    assert http(f"http://{address[1]}") == "hello"
                else:
                    assert line == "started\n", line
            finally:
                client.kill()


def retry(api: Api, *arguments: str) -> str:
    """Returns the output of a `phalanx` command."""
    return wait(f"phalanx {arguments[0]}", lambda: [api.cluster.phalanx(*arguments)], RETRY_SECONDS)[0]


PERIOD_SECONDS = {pods: 10, deployments: 30, jobs: 15, helm: 60, resources: 12, namespaces: 8, streams: 7}
