"""HTTPS load, WebSockets and a download at the public address of three servers, through an upgrade and power cuts.

The machines run systemd, and a cluster file sets them up. Run it on an idle machine. It prints what the clients notice.
"""

import base64
import json
import re
import shutil
import socket
import ssl
import threading
import time
from collections.abc import Callable
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from harness import Cluster, Debian, Machine, run, wait
from harness.certificates import OPENSSL, self_signed
from harness.hosts import ROOT, Host, Hosts
from harness.images import assemble

NGINX = Debian("nginx")
WRK = Debian("wrk")
NEEDS = [ROOT, OPENSSL, NGINX, WRK]
PUBLIC = "192.0.2.80"
SITE = "www.example.org"
CLIENTS = 8
WEBSOCKETS = 6
SATURATION_SECONDS = 20
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
NGINX_CONF = """
daemon off; user root; pid /tmp/pid; error_log stderr;
events { worker_connections 4096; }
http {
  access_log off; keepalive_requests 1000000;
  server {
    listen 8080;
    location / { return 200 answer; }
    location /download { alias /tmp/download; limit_rate 64k; }
  }
}
"""
# Accepts the upgrade, and returns every frame as it came.
ECHO = r"""#!/bin/sh
while read -r line && [ "${#line}" -gt 1 ]; do :; done
printf 'HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n'
exec cat
"""
SERVE = """#!/bin/sh
mkdir -p /var/lib/nginx /var/log/nginx
truncate -s 1G /tmp/download
nc -ll -p 8081 -e /echo &
exec nginx -c /nginx.conf
"""
WEB = f"""
apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: web}}
spec:
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: web:1
        readinessProbe: {{tcpSocket: {{port: 8080}}, periodSeconds: 1, timeoutSeconds: 10}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{selector: {{app: web}}, ports: [{{name: http, port: 8080}}, {{name: echo, port: 8081}}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: web}}
spec:
  tls: [{{hosts: [{SITE}], secretName: site}}]
  defaultBackend: {{service: {{name: web, port: {{name: http}}}}}}
  rules:
  - http:
      paths: [{{path: /socket, pathType: Exact, backend: {{service: {{name: web, port: {{name: echo}}}}}}}}]
"""


def connect(timeout: float = 10) -> ssl.SSLSocket:
    tcp = socket.create_connection((PUBLIC, 443), timeout=timeout)
    tcp.settimeout(10)
    return TLS.wrap_socket(tcp, server_hostname=SITE)


class Visitor(HTTPConnection):
    def connect(self) -> None:
        self.sock = connect(self.timeout or 10)

    def get(self) -> bool:
        self.request("GET", "/")
        response = self.getresponse()
        body = response.read()
        assert (response.status, body) == (200, b"answer"), f"{response.status} {body[:100]!r}"
        return True


class Load:
    """Clients that never retry. Half of them keep their connections, and the others make one for each request."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.durations: list[float] = []
        self.failures: list[str] = []
        self.cut: list[str] = []
        jobs: list[Callable[[], None]] = [self.keep_asking, self.keep_connecting] * (CLIENTS // 2)
        jobs += [self.websocket] * WEBSOCKETS + [self.download]
        self.threads = [threading.Thread(target=job) for job in jobs]

    def __enter__(self) -> "Load":
        for thread in self.threads:
            thread.start()
        time.sleep(2)
        return self

    def __exit__(self, *_: object) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join()

    def __str__(self) -> str:
        requests = f"{len(self.failures)} of {len(self.durations)} GETs failed, slowest {max(self.durations):.2f} s"
        sockets = f"{sum(cut.startswith('WebSocket') for cut in self.cut)} of {WEBSOCKETS} WebSockets cut"
        download = "cut" if any(cut.startswith("download") for cut in self.cut) else "not cut"
        return f"{requests}; {sockets}; download {download}"

    def keep_connecting(self) -> None:
        self.keep_asking(reconnects=True)

    def keep_asking(self, reconnects: bool = False) -> None:
        visitor = Visitor(SITE, timeout=10)
        while not self.done.wait(0.02):
            began = time.monotonic()
            try:
                visitor.get()
            except (OSError, HTTPException, AssertionError) as error:
                self.failures.append(f"{time.strftime('%T')} {error!r}")
                visitor.close()
            self.durations.append(time.monotonic() - began)
            if reconnects:
                visitor.close()

    def websocket(self) -> None:
        key = base64.b64encode(bytes(16)).decode()
        headers = f"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}"
        ping = b"\x89\x80\0\0\0\0"
        try:
            with connect() as tls:
                tls.sendall(f"GET /socket HTTP/1.1\r\nHost: {SITE}\r\n{headers}\r\n\r\n".encode())
                assert (head := tls.recv(4096)).startswith(b"HTTP/1.1 101"), head
                while not self.done.wait(0.2):
                    tls.sendall(ping)
                    assert tls.recv(len(ping)) == ping
        except (OSError, AssertionError) as error:
            self.cut.append(f"WebSocket: {error!r}")

    def download(self) -> None:
        try:
            with connect() as tls:
                tls.sendall(f"GET /download HTTP/1.1\r\nHost: {SITE}\r\n\r\n".encode())
                assert (head := tls.recv(4096)).startswith(b"HTTP/1.1 200"), head
                while not self.done.is_set():
                    assert tls.recv(1 << 16)
        except (OSError, AssertionError) as error:
            self.cut.append(f"download: {error!r}")


class Site(Cluster):
    """The cluster, with a pod on each server."""

    def __init__(self, machine: Machine, hosts: Hosts) -> None:
        super().__init__(machine, machine.work)
        self.kubeconfig = machine.work / "prod.kubeconfig"
        self.servers = hosts.boot("s1", "s2", "s3")
        self.file = {
            "name": "prod",
            "binary": str(machine.phalanx),
            "ssh": {"config": str(hosts.ssh_config)},
            "settings": {"virtual-ip": "192.0.2.100", "runtime": "oci", "eviction-hard": "nodefs.available<1Gi"},
            "ingress": {"publicAddress": PUBLIC, "trustedProxies": ["198.51.100.0/24", "198.51.100.7"]},
            "hosts": [{"name": host.name, "address": host.address, "role": "server"} for host in self.servers],
        }
        assert f"configure the Ingress (publicAddress={PUBLIC}" in self.cluster("apply")
        assert "matches the file" in self.cluster("plan")

        assemble(Path("image"), [NGINX], {"/nginx.conf": NGINX_CONF, "/echo": ECHO, "/serve": SERVE}, "/serve")
        run(machine.phalanx, "image", "load", "--name=web:1", "image", env={"KUBECONFIG": str(self.kubeconfig)})
        certificate, key = self_signed(machine.work, SITE)
        TLS.load_verify_locations(certificate)
        self.kubectl("create", "secret", "tls", "site", f"--cert={certificate}", f"--key={key}")
        self.apply(WEB)
        self.settle()

    def cluster(self, command: str) -> str:
        Path("cluster.yaml").write_text(json.dumps(self.file))
        return run(self.machine.phalanx, "cluster", command, *(["--start-timeout=10s"] if command == "apply" else []))

    def settle(self) -> None:
        for host in self.servers:
            wait(f"a healthy {host.name}", partial(host.run, "phalanx doctor"))
        self.ready("app=web", len(self.servers))
        wait("an answer", lambda: Visitor(SITE, timeout=2).get())
        time.sleep(3)

    def holder(self) -> Host:
        (holder,) = [host for host in self.servers if has_address(host)]
        return holder

    def leader(self) -> str:
        return str(json.loads(self.servers[0].run("phalanx status -o json"))["leader"])


def has_address(host: Host) -> bool:
    return f"{PUBLIC}/32" in run("ip", "-netns", host.name, "address")


def upgrade(site: Site) -> None:
    shutil.copy(site.machine.phalanx, "next")
    with open("next", "ab") as binary:
        binary.write(b"another checksum")
    site.file["binary"] = "next"
    holder = site.holder()

    with Load() as load:
        site.cluster("apply")
        wait("a second data plane", lambda: len(holder.run("pgrep -f '^[^ ]* data-plane'").split()) == 2)
        time.sleep(3)
    print(f"rolling upgrade: {load}", flush=True)
    assert not load.failures + load.cut and site.holder() is holder, load.failures[:5] + load.cut


def crash(site: Site) -> None:
    holder = site.holder()
    with Load() as load:
        holder.run("systemctl kill --kill-whom=main --signal=KILL phalanx; systemctl stop phalanx; sleep 5")
        assert "in use" not in holder.run("phalanx doctor", check=False)
        holder.run("systemctl start phalanx")
        site.settle()
    print(f"the holder's node is killed, and down for 5 s: {load}", flush=True)
    assert not load.failures + load.cut and site.holder() is holder, load.failures[:5] + load.cut


def lose_backends(site: Site) -> None:
    holder = site.holder()
    for host in [host for host in site.servers if host is not holder]:
        role = "the leader" if site.leader() == host.name else "a follower"
        with Load() as load:
            host.cut_power()
            time.sleep(5)
        print(f"a backend's machine, {role}, loses power: {load}", flush=True)
        assert not load.failures and has_address(holder), load.failures[:5]
        host.power_on()
        site.settle()


def lose_holder(site: Site) -> None:
    holder = site.holder()
    role = "the leader" if site.leader() == holder.name else "a follower"
    with Load():
        began = time.monotonic()
        run("ip", "link", "set", holder.name, "down")
        power = threading.Thread(target=holder.cut_power)
        power.start()
        connected = since(began, lambda: connect(timeout=0.05).close())
        answered = since(began, lambda: Visitor(SITE, timeout=0.05).get())
        power.join()
    print(f"the holder, {role}, loses power: TLS after {connected:.2f} s, a GET after {answered:.2f} s", flush=True)
    assert connected < 1

    holder.power_on()
    site.settle()
    assert site.holder() is not holder, "the address has returned"


def since(began: float, attempt: Callable[[], object]) -> float:
    """Returns the time until `attempt` succeeds."""
    while time.monotonic() - began < 30:
        try:
            attempt()
            return time.monotonic() - began
        except (OSError, HTTPException, AssertionError):
            time.sleep(0.01)
    raise AssertionError("the public address does not answer")


def saturate(site: Site) -> None:
    def alarms() -> list[str]:
        logs = [host.run("journalctl --unit=phalanx --output=cat") for host in site.servers]
        return [line for log in logs for line in log.splitlines() if re.search("suspect|election|is the leader", line)]

    before = site.leader(), site.holder().name, alarms()
    options = ["--connections=256", f"--duration={SATURATION_SECONDS}s", "--timeout=10s", f"--header=Host: {SITE}"]
    libraries = ":".join(map(str, WRK.path.glob("usr/lib/*-linux-gnu")))
    report = run(WRK.bin("wrk"), *options, f"https://{PUBLIC}/", env={"LD_LIBRARY_PATH": libraries})
    figures = re.findall(r"\d+ requests in [^,]*|Socket errors.*|Non-2xx.*", report)
    print(f"saturation: {'; '.join(figures)}", flush=True)
    after = site.leader(), site.holder().name, alarms()
    assert after == before, f"{before} became {after}"
    assert len(figures) == 1, report


def uninstall(site: Site) -> None:
    holder = site.holder()
    holder.run("phalanx uninstall --yes")
    assert not has_address(holder) and not holder.run("pgrep -f '^[^ ]* data-plane'", check=False)
    wait("an answer", lambda: Visitor(SITE, timeout=2).get())


def check(machine: Machine) -> str:
    with Hosts(machine) as hosts:
        site = Site(machine, hosts)
        for trial in (saturate, upgrade, crash, lose_backends, lose_holder, lose_holder, uninstall):
            trial(site)
    return f"wrk {WRK.version('wrk')}"
