"""What must hold once the faults have ended: the objects are settled, and every machine agrees with them."""

import os
import re
import socket
from collections.abc import Callable, Iterator
from functools import partial

from application.manifests import NAMESPACE
from comparison.values import Object
from harness.machine import is_ready

from .cluster import KINDS, PUBLIC, Cluster, key, name, space, uid, url
from .history import History, has_ended, revision
from .machines import UID, Node, in_network, read
from .visitors import get
from .workloads import APPS, COMPLETIONS, SPACE

Problems = Iterator[str]
NAME_SERVER = ("10.96.0.10", 53)


class State:
    def __init__(self, cluster: Cluster, history: History) -> None:
        self.cluster = cluster
        self.history = history
        self.all = {kind: cluster.ask("GET", url(kind)).body["items"] for kind in KINDS}
        self.live = [pod for pod in self.all["Pod"] if not has_ended(pod)]
        self.services = {key(item): item for item in self.all["Service"] if item["spec"].get("selector")}

    def problems(self) -> list[str]:
        if unsettled := [*self.objects(), *self.workloads(), *self.endpoints()]:
            return unsettled

        found = [*self.servers(), *self.addresses()]
        for node in self.cluster.nodes:
            found += [f"{node.name}: {problem}" for problem in [*self.leftovers(node)] or self.traffic(node)]
        return found

    def of_app(self, namespace: str, app: str) -> list[Object]:
        return [pod for pod in self.live if space(pod) == namespace and pod["metadata"]["labels"].get("app") == app]

    def behind(self, service: str) -> list[Object]:
        item = self.services.get(service)
        return self.of_app(space(item), item["spec"]["selector"]["app"]) if item else []

    def on(self, node: Node) -> list[Object]:
        return [pod for pod in self.live if pod["spec"]["nodeName"] == node.name]

    def objects(self) -> Problems:
        healthy = {name(node) for node in self.all["Node"] if is_calm(node) and not node["spec"].get("taints")}
        yield from differ("the healthy nodes", healthy, {node.name for node in self.cluster.nodes})

        namespaces = {"", *map(name, self.all["Namespace"])}
        for kind, items in self.all.items():
            for item in items:
                if "deletionTimestamp" in item["metadata"] or space(item) not in namespaces:
                    yield f"{kind} {key(item)} is not deleted"

        for pod in self.live:
            if not is_calm(pod):
                yield f"{key(pod)} on {pod['spec'].get('nodeName')} is not calm: {pod['status'].get('conditions')}"

        bound = {volume["spec"]["claimRef"]["uid"] for volume in self.all["PersistentVolume"]}
        yield from differ(
            "the volumes without a claim", bound - set(map(uid, self.all["PersistentVolumeClaim"])), set()
        )

    def workloads(self) -> Problems:
        for item in self.all["Deployment"] + self.all["StatefulSet"] + self.all["DaemonSet"]:
            wanted = item["spec"].get("replicas", len(self.cluster.nodes))
            versions = [version(pod) for pod in self.of_app(space(item), name(item))]
            yield from differ(f"the pods of {key(item)}", versions, [version(item["spec"]["template"])] * wanted)

            fields = ["replicas", "readyReplicas", "updatedReplicas"] if "replicas" in item["spec"] else ["numberReady"]
            yield from differ(
                f"the counts of {key(item)}", {item["status"].get(field, 0) for field in fields}, {wanted}
            )

        done = self.history.notes("done")
        for job in self.all["Job"]:
            yield from differ(f"the successes of {key(job)}", job["status"].get("succeeded"), COMPLETIONS)
            if len({note.uid for note in done if note.pod.startswith(f"{key(job)}-")}) < COMPLETIONS:
                yield f"too few pods of {key(job)} have finished"

        for quota in self.all["ResourceQuota"]:
            pods = sum(space(pod) == space(quota) for pod in self.live)
            yield from differ("the pods in the quota", quota["status"]["used"]["pods"], str(pods))

    def endpoints(self) -> Problems:
        wanted = {service: addresses_of(self.behind(service)) for service in self.services}
        wanted["default/kubernetes"] = {server.address for server in self.cluster.servers}

        listed = {service: set() for service in wanted}
        for item in self.all["EndpointSlice"]:
            service = f"{space(item)}/{item['metadata']['labels']['kubernetes.io/service-name']}"
            for endpoint in item.get("endpoints") or []:
                suffix = "" if endpoint["conditions"]["ready"] else " (not ready)"
                listed.setdefault(service, set()).add(endpoint["addresses"][0] + suffix)

        for service in listed.keys() - {"kube-system/kube-dns"}:
            yield from differ(f"the endpoints of {service}", listed[service], wanted.get(service))

    def servers(self) -> Problems:
        for server in self.cluster.servers:
            ask = partial(self.cluster.ask_once, "GET", server=server)
            stored = set(map(name, ask(f"{url('ConfigMap', 'default')}?resourceVersion=0").body["items"]))
            yield from differ(f"the writes that {server.name} lacks", self.history.acknowledged - stored, set())
            yield from differ(f"the readiness of {server.name}", ask("/readyz").code, 200)

        for watch in self.history.watches:
            cached = set(map(revision, list(watch.cache.values())))
            if cached != set(map(revision, self.all[watch.kind])):
                yield f"the watch of {watch.kind} differs from the list"

    def addresses(self) -> Problems:
        balancers = [item for item in self.services.values() if item["spec"]["type"] == "LoadBalancer"]
        wanted = [PUBLIC, *(item["status"]["loadBalancer"]["ingress"][0]["ip"] for item in balancers)]
        held = [ip for node in self.cluster.nodes for ip in re.findall(r"(\S+)/32", node.ip("address", "show", "eth0"))]
        yield from differ("the held addresses", sorted(held), sorted(wanted))
        yield from sample("the public address", partial(get, PUBLIC), set(map(uid, self.behind("default/site"))))

    def leftovers(self, node: Node) -> Problems:
        running = sorted(pod for pod, _ in node.containers())
        yield from differ("the containers", running, sorted(map(uid, self.on(node))))
        yield from differ("the data planes", len(node.running("data-plane")), 1)

        known = {uid(pod) for pod in self.all["Pod"] if pod["spec"].get("nodeName") == node.name}
        traces = [cgroup for top in node.cgroups for cgroup, _, _ in os.walk(top)]
        traces += map(str, node.home.glob("agent/*/*"))
        traces += [line.split()[4] for line in read(f"/proc/{node.running(node.role)[0]}/mountinfo").splitlines()]
        traces += [read(f"/proc/{pid}/cmdline") for pid in node.processes()]
        # The data plane's socket is named after the boot id.
        orphans = [trace for trace in traces if set(re.findall(UID, trace)) - known and "data-plane" not in trace]
        volumes = str([volume["spec"] for volume in self.all["PersistentVolume"]])
        orphans += [path.name for path in node.home.glob("volumes/pvc*") if path.name not in volumes]
        yield from differ("the orphans", orphans[:3], [])

        routes = node.ip("route")
        to_pods = {ip for ip in re.findall(r"^(10\.24[\d.]+) dev px", routes, re.MULTILINE) if not ip.endswith(".255")}
        yield from differ("the routes to pods", to_pods, addresses_of(self.on(node)))
        ranges = {other["spec"]["podCIDR"] for other in self.all["Node"] if name(other) != node.name}
        yield from differ("the routes to nodes", set(re.findall(r"(\S+/24) via", routes)), ranges)

    def traffic(self, node: Node) -> Problems:
        client = next(pid for pod, pid in node.containers() if pod in map(uid, self.behind("default/site")))
        yield from in_network(f"/proc/{client}/ns/net", lambda: list(self.from_pod()))
        yield from in_network(f"/run/netns/{node.name}", lambda: list(self.mounted_files(node)))

        for item in synthetic(self.all["Ingress"]):
            wanted = set(map(uid, self.behind(key(item)))) or {"!503"}
            yield from sample(f"the Ingress {key(item)}", partial(get, node.address, host=name(item)), wanted)

    def from_pod(self) -> Problems:
        strict = [policy for policy in self.all["NetworkPolicy"] if "nobody" in str(policy["spec"])]
        denied = {uid(pod) for policy in strict for pod in self.of_app(SPACE, name(policy))}
        for pod in synthetic(self.live):
            is_allowed = uid(pod) not in denied
            answer = get(pod["status"]["podIP"], 8080, timeout=3 if is_allowed else 0.2)
            yield from differ(f"whether {key(pod)} answers", answer == uid(pod), is_allowed)

        for service in [*APPS, "db"]:
            pods = self.behind(f"{SPACE}/{service}")
            address = self.services.get(f"{SPACE}/{service}", {}).get("spec", {}).get("clusterIP", "None")
            records = addresses_of(pods) if address == "None" else {address}
            yield from differ(f"the records of {service}", resolve(f"{service}.{SPACE}.svc.cluster.local"), records)

            wanted = set(map(uid, pods)) or {"!ConnectionRefusedError"}
            if address != "None" and not wanted & denied:
                yield from sample(f"the Service {service}", partial(get, address), wanted)

    def mounted_files(self, node: Node) -> Problems:
        values = {space(item): item["data"]["v"] for item in self.all["ConfigMap"] if name(item) == "config"}
        for pod in synthetic(self.on(node)):
            yield from differ(
                f"the ConfigMap of {key(pod)}", get(pod["status"]["podIP"], 8080, "/v"), values[space(pod)]
            )


def synthetic(items: list[Object]) -> list[Object]:
    """Leaves out the real application, whose pods do not answer with their UID."""
    return [item for item in items if space(item) != NAMESPACE]


def differ(what: str, found: object, wanted: object) -> Problems:
    if found != wanted:
        yield f"{what}: {found}, not {wanted}"


def sample(what: str, request: Callable[[], str], wanted: set[str]) -> Problems:
    """Repeats a request until it has had all wanted answers, or another one."""
    seen = set()
    for count in range(100):
        seen.add(request())
        if seen - wanted or (seen == wanted and count >= 2 * len(wanted)):
            break
    yield from differ(f"the answers of {what}", seen, wanted)


def resolve(host: str) -> set[str]:
    """Returns the A records from the cluster's name server."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in host.split("."))
    query = b"\0\1\1\0\0\1" + bytes(6) + labels + b"\0\0\1\0\1"
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(3)
        client.sendto(query, NAME_SERVER)
        records = client.recv(4096)[len(query) :]
    return set(map(socket.inet_ntoa, re.findall(rb"\0\x01\0\x01....\0\x04(....)", records, re.DOTALL)))


def is_calm(item: Object) -> bool:
    marks = str([item["metadata"].get("annotations"), item["status"].get("conditions")])
    return is_ready(item) and not re.search("phalanx.dev/(Suspect|displaced)", marks)


def addresses_of(pods: list[Object]) -> set[str]:
    return {pod["status"].get("podIP", "") for pod in pods}


def version(item: Object) -> str | None:
    return item["metadata"].get("annotations", {}).get("version")
