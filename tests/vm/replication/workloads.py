"""The pods under test, with what they have acknowledged."""

import ipaddress
import itertools
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from .cluster import Cluster, Object
from .host import JUDGE, SCRATCH, WAIT_SECONDS_MAX, now, require, say, sh, until
from .images import WRITER
from .ledger import Ledger
from .machines import Machine
from .volumes import Volume

KINDS = "fsync", "direct", "sqlite"
numbers = itertools.count(1)


def claim(name: str, storage_class: str, size: str, **more: Object) -> Object:
    spec = {"storageClassName": storage_class, "accessModes": ["ReadWriteOnce"], **more}
    spec["resources"] = {"requests": {"storage": size}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


class Workload:
    """One replica, as a chart would declare it. Its claims are mounted under the names in `mounts`."""

    def __init__(self, cluster: Cluster, ledger: Ledger, prefix: str, storage_class: str, claims: int = 1) -> None:
        self.cluster = cluster
        self.ledger = ledger
        self.storage_class = storage_class
        self.number = next(numbers)
        self.name = f"{prefix}{self.number}"
        self.mounts = [f"{self.name}-{index}" for index in range(claims)]
        self.streams: list[str] = []
        self.volumes: list[Volume] = []
        self.objects: list[str] = []

    def container(self) -> Object:
        raise NotImplementedError

    def create(self, kind: str = "StatefulSet", size: str = "64Mi", **claim_fields: Object) -> None:
        labels = {"app": self.name}
        container = {"name": "main", "imagePullPolicy": "Never", **self.container()}
        container["volumeMounts"] = [{"name": mount, "mountPath": f"/{mount}"} for mount in self.mounts]
        pod = {"containers": [container], "automountServiceAccountToken": False}
        pod["securityContext"] = {"runAsUser": 65534, "runAsGroup": 65534, "fsGroup": 65534}
        spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
        objects = [{"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": self.name}, "spec": spec}]

        claims = [claim(mount, self.storage_class, size, **claim_fields) for mount in self.mounts]
        if kind == "StatefulSet":
            spec["volumeClaimTemplates"] = claims
            names = [f"{mount}-{self.name}-0" for mount in self.mounts]
        else:
            pod["volumes"] = [{"name": mount, "persistentVolumeClaim": {"claimName": mount}} for mount in self.mounts]
            objects = claims + objects
            names = self.mounts

        self.volumes = [Volume(self.cluster, name) for name in names]
        self.objects += [f"{kind}/{self.name}", *(f"pvc/{name}" for name in names)]
        self.cluster.apply(*objects)

    def delete(self) -> None:
        self.cluster.phalanx(f"delete {' '.join(self.objects)}")
        names = [volume.name for volume in self.volumes]
        until("the volumes to go", lambda: not any(self.cluster.get(f"persistentvolumes/{name}") for name in names))
        self.judge()

    @property
    def volume(self) -> Volume:
        return self.volumes[0]

    def pods(self) -> list[Object]:
        return self.cluster.get(f"namespaces/default/pods?labelSelector=app%3D{self.name}")["items"]

    def identity(self) -> list[tuple[str, int]]:
        """Changes if the pod is replaced, or its container restarts."""
        return [
            (
                pod["metadata"]["uid"],
                sum(status["restartCount"] for status in pod["status"].get("containerStatuses", [])),
            )
            for pod in self.pods()
            if "deletionTimestamp" not in pod["metadata"]
        ]

    def judge(self) -> None:
        for stream in self.streams:
            self.ledger.judge(stream)

    def has_written(self, since: float, count: int = 1) -> bool:
        self.judge()
        return all(len(self.ledger.times(stream, since)) >= count for stream in self.streams)

    def progress(self, count: int = 5, seconds: float = WAIT_SECONDS_MAX) -> None:
        began = now()
        until(f"writes of {self.name}", lambda: self.has_written(began, count), seconds)

    def acknowledged(self) -> list[int]:
        return [self.ledger.last(stream) for stream in self.streams]

    def go_on_alone(self) -> None:
        until("the record Alone", lambda: self.volume.read().state == "Alone")
        self.progress()

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Fails if the pod restarts meanwhile, and prints its longest stall."""
        before, since = (self.identity(), self.starts()), now()
        yield
        self.progress()
        after = self.identity(), self.starts()
        require(after == before, f"the pod has restarted: {before} became {after}")
        say(f"no restart in {now() - since:.0f} s; the longest stall was {self.stall(since):.1f} s")

    def starts(self) -> int:
        return sum(len(self.ledger.runs(stream)) for stream in self.streams)

    def resumed_on(self, machine: Machine, since: float) -> float | None:
        """Returns how long it took until every stream was acknowledged on this machine."""
        self.judge()
        firsts = []
        for stream in self.streams:
            runs = [run for run in self.ledger.runs(stream) if run.node == machine.name]
            firsts.append(min((at for run in runs for at in run.times if at > since), default=None))
        return None if None in firsts else max(firsts) - since

    def stall(self, since: float) -> float:
        pairs = (pair for stream in self.streams for pair in itertools.pairwise(self.ledger.times(stream)))
        return max((after - before for before, after in pairs if after > since), default=0)

    def settle(self) -> tuple[Machine, Machine]:
        """Waits for writes on two current copies, and returns the primary and the standby."""

        def is_settled() -> bool:
            self.judge()
            return all([volume.read().state == "Local" or volume.is_paired() for volume in self.volumes])

        until(f"two current copies of {self.name}", is_settled, pause=1)
        self.progress()
        until(f"two current copies of {self.name}", is_settled, pause=1)

        places = {(volume.known.primary, volume.known.standby) for volume in self.volumes}
        require(len(places) == 1, f"the claims of one pod are on different machines: {places}")
        primary = self.cluster.node(self.volume.known.primary)
        if self.volume.known.state == "Local":
            return primary, next(machine for machine in self.cluster.machines if machine is not primary)
        return primary, self.cluster.node(self.volume.known.standby)

    def audit(self) -> None:
        self.settle()
        # All at once, because a comparison freezes the disk below them.
        for volume in self.volumes:
            require(volume.known.state != "Local", f"ONE COPY: {volume.claim} is only on {volume.known.primary}")
            volume.freeze()
        for mount, volume in zip(self.mounts, self.volumes, strict=True):
            self.inspect(mount, volume.compare())
        for volume in self.volumes:
            volume.thaw()
        self.progress()
        say(f"{self.name}: the copies are equal, e2fsck finds nothing, and no acknowledged write is missing")

    def inspect(self, mount: str, image: Path) -> None:
        """Checks the image of a frozen volume."""


class Writers(Workload):
    """Writes with fsync, with O_DIRECT and O_DSYNC, and to SQLite."""

    def __init__(self, cluster: Cluster, ledger: Ledger, storage_class: str, claims: int = 1, syncs: bool = True):
        super().__init__(cluster, ledger, "writers", storage_class, claims)
        self.syncs = syncs
        self.streams = [f"{mount}/{kind}" for mount in self.mounts for kind in KINDS]

    def container(self) -> Object:
        env = [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]
        env += [] if self.syncs else [{"name": "NO_SYNC", "value": "1"}]
        return {"image": "writer", "env": env, "command": ["writer", "run", JUDGE, "$(NODE)", *self.mounts]}

    def pause(self, primary: Machine) -> None:
        primary.run("kill -STOP $(pidof writer); sync")

    def inspect(self, mount: str, image: Path) -> None:
        """Checks without the help of the cluster, so that the last run's writes count too."""
        files = SCRATCH / "files"
        sh(f"rm -rf {files}; mkdir {files}; debugfs -R 'rdump / {files}' {image}")
        found = next(files.rglob("fsync"), None)
        require(found, f"LOST WRITES: the standby of {mount} has no files")

        for kind, number in map(str.split, sh(f"{WRITER} check", cwd=found.parent).splitlines()):
            last = self.ledger.last(f"{mount}/{kind}")
            require(int(number) >= last, f"LOST WRITES: the standby has {number} of {last} writes of {mount}/{kind}")


class Idle(Workload):
    """Only holds its claims."""

    def container(self) -> Object:
        return {"image": "writer", "command": ["sh", "-c", "trap exit TERM; sleep 99999 & wait"]}


class Listener(Workload):
    """Greets each client with the name of its node, and then stays silent. It has a virtual and a headless Service."""

    PORT = 7001

    def container(self) -> Object:
        env = [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]
        script = f"trap exit TERM; nc -ll -p {self.PORT} -e sh -c 'echo $NODE; exec cat' & wait"
        return {"image": "writer", "env": env, "command": ["sh", "-c", script]}

    def start(self) -> None:
        self.services = {f"{self.name}-virtual": {}, f"{self.name}-headless": {"clusterIP": "None"}}
        for name, fields in self.services.items():
            spec = {"selector": {"app": self.name}, "ports": [{"port": self.PORT}], **fields}
            self.cluster.apply({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
            self.objects.append(f"service/{name}")
        self.create()

    def connect_from(self, machine: Machine) -> None:
        """Starts a pod that holds a connection through each Service, sends nothing, and reconnects when it ends."""
        # Its input never ends, because `nc` would then close its half of the connection.
        hold = f"while :; do nc -w 3 $name {self.PORT} <>/tmp/idle | (read node && echo $name $node); sleep 1; done"
        script = f"trap exit TERM; mkfifo /tmp/idle; for name in {' '.join(self.services)}; do {hold} & done; wait"
        container = {"name": "main", "image": "writer", "imagePullPolicy": "Never", "command": ["sh", "-c", script]}
        spec = {"nodeName": machine.name, "containers": [container], "automountServiceAccountToken": False}
        metadata = {"name": f"{self.name}-client"}
        self.cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        self.objects.append(f"pod/{self.name}-client")

    def greetings(self, machine: Machine) -> list[int]:
        """Counts, for each Service, the client's connections that this machine has answered."""
        lines = self.cluster.attempt(f"logs {self.name}-client")[1].splitlines()
        return [lines.count(f"{name} {machine}") for name in self.services]


class Postgres(Workload):
    """An unchanged PostgreSQL. Its client runs outside, and connects through a node port of a server."""

    def __init__(self, cluster: Cluster, ledger: Ledger, storage_class: str) -> None:
        super().__init__(cluster, ledger, "postgres", storage_class)
        self.streams = [f"{self.name}/rows"]
        self.port = 30000 + self.number
        self.is_wanted = threading.Event()

    def container(self) -> Object:
        data = f"/{self.mounts[0]}/data"
        script = (
            f"[ -d {data} ] || {{ cp -r /seed {data}.new; sync -f {data}.new; mv {data}.new {data}; sync -f {data}; }}"
        )
        script += f"; chmod 700 {data}; exec postgres -D {data} -k '' -h '*' -c jit=off -c shared_buffers=32MB"
        script += " -c max_wal_size=32MB -c min_wal_size=2MB -c dynamic_shared_memory_type=sysv"
        return {"image": "postgres", "command": ["sh", "-ec", script]}

    def start(self) -> None:
        spec = {"type": "NodePort", "selector": {"app": self.name}, "ports": [{"port": 5432, "nodePort": self.port}]}
        self.cluster.apply({"apiVersion": "v1", "kind": "Service", "metadata": {"name": self.name}, "spec": spec})
        self.objects.append(f"service/{self.name}")
        self.create(size="192Mi")
        self.is_wanted.set()
        threading.Thread(target=self.insert, daemon=True).start()

    def delete(self) -> None:
        self.is_wanted.clear()
        super().delete()

    def insert(self) -> None:
        for nonce in map(str, itertools.count()):
            if not self.is_wanted.is_set():
                return
            address = self.cluster.servers[0].address, self.port
            with suppress(OSError), socket.create_connection(address, timeout=0.5) as connection:
                connection.settimeout(4)
                self.session(connection.makefile("rwb"), nonce)
            time.sleep(0.2)

    def session(self, wire: BinaryIO, nonce: str) -> None:
        def note(what: str, number: int = 0) -> None:
            self.ledger.note(self.streams[0], nonce, node, what, number)

        self.exchange(wire, b"", struct.pack("!I", 196608) + b"user\0nobody\0database\0postgres\0\0")
        node = self.node_of(self.query(wire, "select host(inet_server_addr())"))
        note("begin")
        self.query(wire, "create table if not exists t(n int primary key)")
        intact = "select count(*) from (select n, row_number() over (order by n) as place from t) rows where n = place"
        found = int(self.query(wire, intact))
        note("found", found)

        for number in itertools.count(found + 1):
            if not self.is_wanted.is_set():
                return
            self.query(wire, f"insert into t values({number})")
            note("ack", number)
            time.sleep(0.1)

    def node_of(self, address: str) -> str:
        for machine in self.cluster.machines:
            if ipaddress.ip_address(address) in self.cluster.pod_range(machine.name):
                return machine.name
        raise OSError(f"no node has {address}")

    def query(self, wire: BinaryIO, text: str) -> str:
        return self.exchange(wire, b"Q", text.encode() + b"\0")

    @staticmethod
    def exchange(wire: BinaryIO, kind: bytes, body: bytes) -> str:
        """Returns the first value of the last row, once the server is ready for the next query."""
        wire.write(kind + struct.pack("!I", len(body) + 4) + body)
        wire.flush()

        value = ""
        while len(header := wire.read(5)) == 5:
            body = wire.read(struct.unpack("!I", header[1:])[0] - 4)
            if header[:1] == b"E":
                break
            if header[:1] == b"D":
                value = body[6:].decode()
            if header[:1] == b"Z":
                return value
        raise OSError(f"PostgreSQL ended the session: {body!r}")
