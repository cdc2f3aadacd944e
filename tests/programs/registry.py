"""Pods pull from Docker's registry, which has a self-signed certificate and requires a password."""

import json
from typing import Any

from harness import ADDRESS, Machine, wait
from harness.certificates import OPENSSL, self_signed
from harness.docker_registry import PASSWORD, REGISTRY, USER, DockerRegistry
from harness.images import assemble

NEEDS = [REGISTRY, OPENSSL]
HOST = f"{ADDRESS}:5000"


def check(machine: Machine) -> str:
    registry = serve(machine)
    assert registry.tls
    certificate, _ = registry.tls
    first = push(machine, registry, "first")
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

    second = push(machine, registry, "second")
    runs("moved-tag", "right", "second", second)
    configure(auth={"username": USER, "password": PASSWORD})
    runs("node-password", None, "second", second)
    runs("by-digest", None, "first", first, f"@{first}")
    return f"docker-registry {REGISTRY.version('docker-registry')}"


def serve(machine: Machine) -> DockerRegistry:
    registry = DockerRegistry(HOST, needs_password=True, tls=self_signed(machine.work, "machine"))
    registry.start(machine)
    return registry


def push(machine: Machine, registry: DockerRegistry, version: str) -> str:
    """Pushes team/app:latest and returns its digest."""
    layout = machine.work / version
    assemble(layout, [], {"/version": version})
    blobs = {f"sha256:{path.name}": path.read_bytes() for path in layout.glob("blobs/sha256/*")}
    entry = json.loads((layout / "index.json").read_text())["manifests"][0]
    manifest = blobs.pop(entry["digest"])
    for digest, blob in blobs.items():
        registry.push_blob("team/app", digest, blob)
    registry.push_manifest("team/app", "latest", entry["mediaType"], manifest)
    return str(entry["digest"])
