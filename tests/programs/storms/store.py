"""The real application in the storm's cluster, placed so that the faults of one machine test every kind of failover."""

import itertools
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from application import image, manifests
from application.connections import Connection, established, try_lock
from application.customers import WRITES, Customers
from application.manifests import NAMESPACE, SINGLETONS, TIERS
from comparison.values import Object
from harness import run, wait

from . import planted
from .cluster import PUBLIC, Cluster, name, space, uid, url
from .history import History, Watch, has_ended
from .machines import Node, in_network
from .state import is_calm

# The victim runs one pod of each of these tiers, and none of the others.
EXPOSED = [*SINGLETONS, "pgbouncer", "web"]
HOSTNAME = "kubernetes.io/hostname"
SETTLING_SECONDS_MAX = 180


class Store:
    def __init__(self, cluster: Cluster, history: History) -> None:
        self.cluster = cluster
        self.history = history
        # Loading the image is slow, and three machines suffice for two replicas and an extra one.
        self.machines = cluster.nodes[-3:]
        self.victim = self.machines[-1]
        self.customers = Customers(PUBLIC)
        self.nodes = Watch(cluster, "Node")
        self.locks = itertools.count()

    def load_image(self) -> None:
        def load(node: Node) -> None:
            node.run(f"phalanx image load --name {image.NAME} /shared/application")
            run("sync", "--file-system", node.disk)

        self.cluster.note("loading the application's image")
        layout = self.cluster.shared / "application"
        image.write(layout)
        with ThreadPoolExecutor() as threads:
            list(threads.map(load, self.machines))
        shutil.rmtree(layout)

    def create(self) -> None:
        self.cluster.note("creating the application")
        for item in manifests.objects():
            item["metadata"]["annotations"] = planted.annotations(item)
            if template := item.get("spec", {}).get("template"):
                template["spec"]["affinity"] = self.affinity(name(item))
                # `Node.containers` recognizes a pod by this variable.
                variable = {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}
                template["spec"]["containers"][0]["env"] = [variable]

            wait(f"{name(item)} to exist", lambda item=item: self.cluster.create(space(item), item).code in (201, 409))

    def affinity(self, tier: str) -> Object:
        required = "requiredDuringSchedulingIgnoredDuringExecution"
        preferred = "preferredDuringSchedulingIgnoredDuringExecution"
        if tier not in EXPOSED:
            return {"nodeAffinity": {required: {"nodeSelectorTerms": [one_of(self.machines[:-1])]}}}

        return {
            "nodeAffinity": {
                required: {"nodeSelectorTerms": [one_of(self.machines)]},
                preferred: [{"weight": 100, "preference": one_of([self.victim])}],
            },
            "podAntiAffinity": {required: [{"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"app": tier}}}]},
        }

    def arrange(self) -> None:
        """Waits until the pods are in place, and every tier works."""

        def is_in_place() -> bool:
            self.assert_calm()
            # The victim may have been suspect when a pod was scheduled.
            misplaced = [self.pods(tier)[0] for tier in EXPOSED if not self.on_victim(tier)]
            for pod in misplaced:
                self.cluster.ask("DELETE", url("Pod", NAMESPACE, name(pod)))
                self.forget_redis()
            return not misplaced

        wait("the application's pods to be in place", is_in_place, SETTLING_SECONDS_MAX)
        wait("the application to accept writes", lambda: all(map(self.customers.write, WRITES)))
        wait("a periodic task", lambda: name(self.pods("scheduler")[0]) in self.customers.schedulers())

    def forget_redis(self) -> None:
        """Excuses the writes that Redis loses in a restart."""
        self.customers.acknowledged["carts"].clear()
        self.customers.acknowledged["jobs"].clear()

    def assert_calm(self) -> bool:
        assert not self.is_victim_suspect(), f"{self.victim.name} is suspect"
        for tier, wanted in TIERS.items():
            pods = self.pods(tier)
            is_complete = len(pods) == wanted.replicas and all(map(is_calm, pods))
            assert is_complete, f"{tier} is not calm: {[pod['status'] for pod in pods]}"
        return True

    def assert_orders(self) -> bool:
        """PostgreSQL keeps its data under any fault."""
        assert self.customers.write("orders"), "a new order failed"
        problems = list(self.customers.problems("orders"))
        assert not problems, problems[0]
        return True

    def is_victim_suspect(self) -> bool:
        return any(name(node) == self.victim.name and not is_calm(node) for node in list(self.nodes.cache.values()))

    def pods(self, *tiers: str) -> list[Object]:
        """Reads the watch, because a request could block and prolong a fault."""
        pods = [pod for pod in list(self.history.pods.cache.values()) if space(pod) == NAMESPACE]
        return [pod for pod in pods if pod["metadata"]["labels"]["app"] in tiers and not has_ended(pod)]

    def on_victim(self, *tiers: str) -> list[Object]:
        return [pod for pod in self.pods(*tiers) if pod["spec"].get("nodeName") == self.victim.name]

    def processes(self) -> dict[str, int]:
        """Returns the first process of each pod by its address."""
        running = dict(container for node in self.machines for container in node.containers())
        return {pod["status"]["podIP"]: running[uid(pod)] for pod in self.pods(*TIERS)}

    def process(self, pod: Object) -> int:
        return dict(self.history.nodes[pod["spec"]["nodeName"]].containers())[uid(pod)]

    def connect(self, tier: str, client: Object | None = None) -> socket.socket:
        """Connects to a Service from a pod, by default from one that is not on the victim."""
        address = self.cluster.ask("GET", url("Service", NAMESPACE, tier)).body["spec"]["clusterIP"]
        network = f"/proc/{self.process(client or self.pods('worker')[0])}/ns/net"
        return in_network(network, lambda: socket.create_connection((address, TIERS[tier].port), timeout=10))

    def hold_lock(self, client: Object, server: Object) -> tuple[socket.socket, int]:
        """Returns a connection through the server's Service that is idle in a transaction, and the lock it holds."""
        tier = server["metadata"]["labels"]["app"]

        def attempt() -> tuple[socket.socket, int]:
            lock = next(self.locks)
            with ExitStack() as on_failure:
                session = on_failure.enter_context(self.connect(tier, client))
                assert try_lock(session, lock), "the lock is taken"
                connection = Connection(*session.getsockname(), tier)
                assert connection in established(self.process(server)), "the Service chose another pod"
                on_failure.pop_all()
            return session, lock

        return wait(f"a transaction on {name(server)}", attempt)

    def is_free(self, lock: int) -> bool:
        with self.connect("postgres") as session:
            return try_lock(session, lock)


def one_of(nodes: list[Node]) -> Object:
    return {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node.name for node in nodes]}]}
