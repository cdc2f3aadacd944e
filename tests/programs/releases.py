"""One node with a small disk takes many releases of distinct images from a registry, while it serves requests.

It never reports pressure, no pod waits for space, no request fails, and PostgreSQL keeps its connection and rows.
`RELEASES` sets the number of releases.
"""

import hashlib
import io
import json
import os
import shutil
import signal
import socket
import statistics
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from application import image, manifests
from application.connections import exchange
from harness import ADDRESS, Cluster, Machine, http, run, wait
from harness.images import OCI, assemble

NEEDS = [image.PROGRAMS]
RELEASES = int(os.environ.get("RELEASES", "300"))
DISK_MIB = 1024
# A node stores each layer twice: as a blob, and unpacked.
LAYER_MIB = 12
RELEASE_SECONDS_MAX = 120
REGISTRY_PORT = 5000
NODE_PORT = 30080
URL = f"http://{ADDRESS}:{NODE_PORT}/version"
DELAYS = {"Evicted", "EvictionThresholdMet", "Failed", "FailedScheduling", "NodeHasDiskPressure"}


def check(machine: Machine) -> str:
    disk = small_disk(machine)
    cluster = machine.node("server", f"--listen={ADDRESS}")
    assert cluster.directory == disk
    registry = Registry(machine.work / "base")
    database = start_database(cluster)
    start_web(cluster, registry.publish(0))
    cluster.kubectl("delete", "events", "--all", "--all-namespaces")

    seconds = []
    free_mib = []
    finished = threading.Event()
    with ThreadPoolExecutor() as pool:
        customer = pool.submit(send_requests, database, finished)
        try:
            for number in range(1, RELEASES + 1):
                # The time limit of a check applies to each release instead.
                signal.alarm(3 * RELEASE_SECONDS_MAX)
                seconds.append(release(cluster, registry.publish(number), number))
                free_mib.append(shutil.disk_usage(disk).free >> 20)
                assert not customer.done(), f"a request failed in release {number}: {customer.exception()!r}"

                if number % 20 == 0 or number == RELEASES:
                    print(f"release {number}: {seconds[-1]:.1f} s, {free_mib[-1]} MiB free", flush=True)
                    require_no_pressure(cluster)
        finally:
            finished.set()

    return (
        f"{RELEASES} releases of {LAYER_MIB} MiB on a disk of {DISK_MIB} MiB, with at least {min(free_mib)} MiB free; "
        f"median {statistics.median(seconds):.1f} s, longest {max(seconds):.1f} s; {customer.result()} requests"
    )


def small_disk(machine: Machine) -> Path:
    file = machine.work / "disk.img"
    directory = machine.work / "server-0"
    run("mkfs.ext4", "-q", "-m0", file, f"{DISK_MIB}M")
    run("mount", "--mkdir", "-o", "loop", file, directory)
    (directory / "lost+found").rmdir()
    return directory


def start_database(cluster: Cluster) -> socket.socket:
    postgres = manifests.postgres()
    [container] = postgres["spec"]["template"]["spec"]["containers"]
    layout = cluster.machine.work / "database"
    image.write(layout)
    cluster.phalanx("image", "load", "--name", container["image"], layout)

    cluster.kubectl("create", "namespace", manifests.NAMESPACE)
    cluster.apply(json.dumps(postgres))
    [pod] = cluster.ready("app=postgres", namespace=manifests.NAMESPACE)

    def log_in() -> socket.socket:
        database = socket.create_connection((pod["status"]["podIP"], 5432), timeout=60)
        exchange(database, b"", b"\0\3\0\0user\0postgres\0\0")
        return database

    return wait("PostgreSQL", log_in)


def start_web(cluster: Cluster, name: str) -> None:
    container = {
        "name": "web",
        "image": name,
        "command": ["sh", "-c", "trap exit TERM; httpd -f -h / & wait"],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1},
        "lifecycle": {"preStop": {"sleep": {"seconds": 3}}},
    }
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    deployment = {"selector": {"matchLabels": labels}, "template": template}
    service = {"type": "NodePort", "selector": labels, "ports": [{"port": 80, "nodePort": NODE_PORT}]}

    cluster.apply(json.dumps(manifests.new("apps/v1", "Deployment", "web", deployment)))
    cluster.apply(json.dumps(manifests.new("v1", "Service", "web", service)))
    wait("the first release", lambda: http(URL))


def release(cluster: Cluster, name: str, number: int) -> float:
    """Returns the time until the new version answers."""
    started = time.monotonic()
    cluster.kubectl("set", "image", "--namespace", manifests.NAMESPACE, "deployment/web", f"web={name}")
    wait(f"release {number}", lambda: http(URL) == str(number), RELEASE_SECONDS_MAX)
    return time.monotonic() - started


def send_requests(database: socket.socket, finished: threading.Event) -> int:
    """Fetches a page and commits a row, over and over. Returns how often."""
    count = 0
    while not finished.wait(0.1):
        assert http(URL).isdigit()
        assert b"INSERT 0 1\0" in exchange(database, b"Q", b"insert into records values ('visit', '%d')\0" % count)
        count += 1

    assert b"SELECT %d\0" % count in exchange(database, b"Q", b"select from records\0"), "rows are missing"
    return count


def require_no_pressure(cluster: Cluster) -> None:
    for reason in sorted(DELAYS):
        events = cluster.get("events", "--all-namespaces", f"--field-selector=reason={reason}")["items"]
        assert not events, f"{reason}: {events[0]['message']}"


class Registry:
    """Serves only the latest release: busybox, and a layer of its own."""

    def __init__(self, layout: Path) -> None:
        assemble(layout, [], {})
        self.base = {f"sha256:{path.name}": path.read_bytes() for path in layout.glob("blobs/sha256/*")}
        self.manifest = json.loads((layout / "index.json").read_text())["manifests"][0]["digest"]
        self.files: dict[str, bytes] = {}
        registry = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = registry.files.get(self.path.split("?")[0].rsplit("/", 1)[1], b"")
                self.send_response(200 if body else 404)
                self.send_header("Content-Type", f"{OCI}.manifest.v1+json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: Any) -> None:
                pass

        server = ThreadingHTTPServer(("127.0.0.1", REGISTRY_PORT), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def publish(self, number: int) -> str:
        """Returns the name of the new image."""
        self.files = {"": b"{}"} | self.base
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            for name, content in {"version": b"%d" % number, "program": os.urandom(1 << 20) * LAYER_MIB}.items():
                entry = tarfile.TarInfo(name)
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
        layer = self.add("layer.v1.tar", packed.getvalue())

        manifest = json.loads(self.base[self.manifest])
        config = json.loads(self.base[manifest["config"]["digest"]])
        config["rootfs"]["diff_ids"].append(layer["digest"])
        manifest["layers"].append(layer)
        manifest["config"] = self.add("config.v1+json", json.dumps(config).encode())

        self.files[str(number)] = json.dumps(manifest).encode()
        return f"localhost:{REGISTRY_PORT}/web:{number}"

    def add(self, kind: str, content: bytes) -> dict[str, object]:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.files[digest] = content
        return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(content)}
