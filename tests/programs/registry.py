"""Pods pull from Docker's registry, which has a self-signed certificate and requires a password."""

import base64
import json
import ssl
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from harness import ADDRESS, Debian, Machine, wait
from harness.certificates import OPENSSL, self_signed
from harness.images import assemble

REGISTRY = Debian("docker-registry")
NEEDS = [REGISTRY, OPENSSL]
HOST = f"{ADDRESS}:5000"
USER, PASSWORD = "robot", "correct horse"
PASSWORD_BCRYPT = "$2b$04$cpvCYSm86TxZ/53XM9vCQ.0nJUiB1wKepVWz6v.Xk3XKJbJXCdvtC"


def check(machine: Machine) -> str:
    certificate = serve(machine)
    first = push(machine, certificate, "first")
    cluster = machine.cluster()
    for name, password in {"right": PASSWORD, "wrong": "incorrect"}.items():
        login = [f"--docker-server={HOST}", f"--docker-username={USER}", f"--docker-password={password}"]
        cluster.kubectl("create", "secret", "docker-registry", name, *login)

    def start(pod: str, secret: str | None, reference: str = ":latest") -> None:
        spec = {"imagePullSecrets": [{"name": secret}] if secret else []}
        options = [f"--image={HOST}/team/app{reference}", f"--overrides={json.dumps({'spec': spec})}"]
        cluster.kubectl("run", pod, "--restart=Never", *options, "--", "cat", "/version")

    def state(pod: str) -> Any:
        return cluster.get("pod", pod)["status"]["containerStatuses"][0]

    def fails(pod: str, secret: str | None, cause: str) -> None:
        start(pod, secret)
        message = wait(f"the pull of {pod} to fail", lambda: state(pod)["state"]["waiting"]["message"])
        assert cause in message.lower(), message
        cluster.kubectl("delete", "pod", pod)

    def runs(pod: str, secret: str | None, version: str, digest: str, reference: str = ":latest") -> None:
        start(pod, secret, reference)
        wait(f"{pod} to finish", lambda: state(pod)["state"]["terminated"])
        assert cluster.kubectl("logs", pod) == version
        assert state(pod)["imageID"] == f"{HOST}/team/app@{digest}", state(pod)

    def configure(**settings: object) -> None:
        config = {"configs": {HOST: {"tls": {"ca_file": str(certificate)}, **settings}}}
        (cluster.directory / "images").mkdir(exist_ok=True)
        (cluster.directory / "images/registries.yaml").write_text(json.dumps(config))

    fails("untrusted", "right", "certificate")
    configure()
    fails("anonymous", None, "add a pull secret")
    fails("wrong-password", "wrong", f"password of {USER} was rejected")
    runs("pull-secret", "right", "first", first)

    second = push(machine, certificate, "second")
    runs("moved-tag", "right", "second", second)
    configure(auth={"username": USER, "password": PASSWORD})
    runs("node-password", None, "second", second)
    runs("by-digest", None, "first", first, f"@{first}")
    return f"docker-registry {REGISTRY.version('docker-registry')}"


def serve(machine: Machine) -> Path:
    """Starts the registry and returns its certificate."""
    certificate, key = self_signed(machine.work, "machine")
    users, config = machine.work / "htpasswd", machine.work / "registry.yaml"
    users.write_text(f"{USER}:{PASSWORD_BCRYPT}\n")
    settings = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(machine.work / "registry")}},
        "http": {"addr": HOST, "tls": {"certificate": str(certificate), "key": str(key)}},
        "auth": {"htpasswd": {"realm": "registry", "path": str(users)}},
    }
    config.write_text(json.dumps(settings))
    machine.start(REGISTRY.bin("docker-registry"), "serve", config)
    wait("the registry", lambda: send(certificate, "GET", f"https://{HOST}/v2/"))
    return certificate


def push(machine: Machine, certificate: Path, version: str) -> str:
    """Pushes team/app:latest and returns its digest."""
    layout, repository = machine.work / version, f"https://{HOST}/v2/team/app"
    assemble(layout, [], {"/version": version})
    blobs = {f"sha256:{path.name}": path.read_bytes() for path in layout.glob("blobs/sha256/*")}
    entry = json.loads((layout / "index.json").read_text())["manifests"][0]
    manifest = blobs.pop(entry["digest"])
    for digest, blob in blobs.items():
        upload = send(certificate, "POST", f"{repository}/blobs/uploads/")["Location"]
        send(certificate, "PUT", f"{upload}&digest={digest}", blob)
    send(certificate, "PUT", f"{repository}/manifests/latest", manifest, entry["mediaType"])
    return str(entry["digest"])


def send(certificate: Path, method: str, url: str, body: bytes = b"", kind: str = "application/octet-stream") -> Any:
    """Returns the headers of the response."""
    login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    request = Request(url, body, {"Authorization": f"Basic {login}", "Content-Type": kind}, method=method)
    with urlopen(request, context=ssl.create_default_context(cafile=certificate), timeout=30) as response:
        return response.headers
