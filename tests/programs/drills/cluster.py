"""A local cluster with production's failover, but shorter waits."""

import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import harness
from comparison.client import Answer, Client, api_root
from comparison.values import Object
from harness import Machine, run, wait
from harness.images import assemble

from .manifests import new
from .plan import IMAGE, RARE_IMAGE, Shape
from .sources import FILES

# In seconds. The first is above its default, to avoid false alarms on a busy machine.
SETTINGS = {"suspectAfter": 1, "replaceAfter": 8, "notReadyAfter": 12, "evictAfter": 7}
EVICTION_SECONDS = SETTINGS["notReadyAfter"] + SETTINGS["evictAfter"]
REQUEST_SECONDS_MAX = 5


class Cluster(harness.Cluster):
    """Works without kubectl, which the gate could not install from conda-forge."""

    def __init__(self, machine: Machine, shape: Shape) -> None:
        super().__init__(machine, Path(tempfile.mkdtemp(dir=machine.work)))
        self.shape = shape
        self.own_images = self.directory / "own-images"

        machine.clusters.append(self)
        self.phalanx("up", "--detach", "--runtime=oci", f"--nodes={len(shape.nodes)}", f"--servers={shape.servers}")

    def prepare(self) -> None:
        data = {key: f"{seconds}s" for key, seconds in SETTINGS.items()}
        self.put("kube-system", new("v1", "ConfigMap", "phalanx-failover", data=data))
        self.put("", new("scheduling.k8s.io/v1", "PriorityClass", "high", value=1000))
        self.phalanx("annotate", "nodes", "--all", "--overwrite", "phalanx.dev/not-ready-at-once=false")

        self.load(IMAGE, self.directory / "images")
        for node in filter(self.shape.has_own_images, self.shape.nodes):
            self.load(IMAGE, self.own_images)
            self.load(RARE_IMAGE, self.own_images)
            self.phalanx("chaos", "stop", node)
            self.start(node)

    def load(self, image: str, store: Path) -> None:
        self.phalanx("image", "load", "--store", store, "--name", image, self.layout(image))

    def layout(self, image: str) -> Path:
        layout = self.machine.work / image.partition(":")[0]
        if not layout.exists():
            assemble(layout, [], {"/name": image} | FILES)
        return layout

    def start(self, node: str) -> None:
        command: list[str | Path] = [self.machine.phalanx, "--dir", self.directory, "chaos", "start", node]
        if self.shape.has_own_images(node):
            # Local nodes share one image store, so this node sees another directory in its place.
            script = 'mount --bind "$1" "$2" && mount --make-rshared / && shift 2 && exec "$@"'
            command = ["unshare", "--mount", "sh", "-c", script, "sh", self.own_images, "images", *command]
        run(*command, cwd=self.directory)

    def network_on(self, node: str) -> Path:
        """Returns the network namespace of an idle pod on this node."""
        name = f"visitor-{node}"
        container = {"name": "main", "image": IMAGE, "command": ["sleep", "1d"]}
        spec = {"nodeName": node, "containers": [container], "tolerations": [{"operator": "Exists"}]}
        self.put("default", new("v1", "Pod", name, spec=spec))

        def find() -> Path | None:
            for process in Path("/proc").glob("[0-9]*"):
                with suppress(OSError):
                    if f"HOSTNAME={name}\0".encode() in (process / "environ").read_bytes():
                        return process / "ns/net"
            return None

        return wait(f"the pod {name}", find)

    def ask(self, method: str, path: str, body: Object | None = None) -> Answer:
        # A connection that is kept might lead to an unplugged server.
        client = Client.from_kubeconfig(self.kubeconfig)
        client.connection.timeout = REQUEST_SECONDS_MAX
        with closing(client.connection):
            return client.request(method, path, body)

    def require(self, method: str, path: str, body: Object | None = None) -> Object:
        def attempt() -> Object:
            answer = self.ask(method, path, body)
            if method == "POST" and body and answer.code == 409:
                answer = self.ask("PATCH", f"{path}/{body['metadata']['name']}", body)
            if answer.code in (400, 422):
                raise ValueError(f"{method} {path}: {answer}")
            assert answer.accepted or (method, answer.code) == ("DELETE", 404), answer
            return answer.body

        return wait(f"{method} {path}", attempt)

    def put(self, namespace: str, item: Object) -> Object:
        """Creates an object, or patches it if it exists."""
        return self.require("POST", url(item["apiVersion"], item["kind"], namespace), item)

    def items(self, version: str, kind: str, namespace: str = "") -> list[Object]:
        return list(self.require("GET", url(version, kind, namespace))["items"])

    def close(self) -> None:
        self.phalanx("down", "--now")
        self.machine.clusters.remove(self)

    def diagnose(self) -> None:
        for arguments in (["nodes"], ["pods", "--output=wide"], ["events", "--field-selector=type=Warning"]):
            print(self.phalanx("get", "--all-namespaces", *arguments, check=False)[-6000:], file=sys.stderr)


def url(version: str, kind: str, namespace: str) -> str:
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    return "/".join(filter(None, [api_root(version), namespace and f"namespaces/{namespace}", plural]))
