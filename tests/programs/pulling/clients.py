"""The two clients. Neither writes to a disk, because /run is in memory."""

import base64
import json
import re
import subprocess
from pathlib import Path
from urllib.parse import unquote

from harness import Machine, run, wait
from harness.docker_registry import USER
from harness.packages import CONTAINERD

from . import registries
from .answers import Failed, Pulled
from .cases import Case, Login
from .tokens import SECRETS

PULL_SECONDS_MAX = 300
MIRRORS = {registry.host: f"https://{registry.mirror}" for registry in registries.ALL if registry.mirror}


class Phalanx:
    """Pulls with the command line, which shares its client with the node. Each case has its own store."""

    def __init__(self, machine: Machine) -> None:
        self.binary = machine.phalanx

    def pull(self, case: Case, login: Login) -> Pulled | Failed:
        store = Path(f"/run/stores/{case.seed}")
        store.mkdir(parents=True, exist_ok=True)
        mirrors = {host: {"endpoint": [mirror]} for host, mirror in MIRRORS.items()}
        (store / "registries.yaml").write_text(json.dumps({"mirrors": mirrors}))
        logins = store.with_suffix(".json")
        logins.write_text(json.dumps({"auths": docker_logins(case, login)}))

        image = [self.binary, "image", "--store", store]
        command = [*image, "pull", "--docker-config", logins, case.name]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PULL_SECONDS_MAX)
        if done.returncode:
            assert done.returncode == 1, f"seed {case.seed}: exit code {done.returncode}: {done.stderr}"
            return Failed(done.stderr.strip())

        found = json.loads(run(*image, "inspect", "--output=json", case.name))
        return Pulled([*found.get("indexes", []), found["digest"]][0], found["manifest"]["config"]["digest"])


def docker_logins(case: Case, login: Login) -> dict[str, dict[str, str]]:
    """Returns what `docker login` saves. There is always a login for another registry, which must not be used."""
    logins = {"another.example": {"auth": base64.b64encode(b"another:password").decode()}}
    if login == Login.NONE:
        return logins

    saved = {"auth": base64.b64encode(f"{USER}:{SECRETS[login]}".encode()).decode()}
    if case.registry.has_identity_tokens:
        saved = {"identitytoken": SECRETS[login]}
    return logins | {case.registry.login_key or case.registry.host: saved}


class Containerd:
    """Pulls through the CRI, as a kubelet does."""

    def __init__(self, machine: Machine) -> None:
        self.directory = Path("/run/pulling")
        self.socket = self.directory / "containerd.sock"
        for host, mirror in MIRRORS.items():
            (self.directory / "hosts" / host).mkdir(parents=True)
            (self.directory / "hosts" / host / "hosts.toml").write_text(f'[host."{mirror}"]\n')

        config = self.directory / "config.toml"
        config.write_text(f"""
            version = 2
            root = "{self.directory}/root"
            state = "{self.directory}/state"
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            grpc.address = "{self.socket}"
            [plugins."io.containerd.grpc.v1.cri"]
            containerd.snapshotter = "native"
            registry.config_path = "{self.directory}/hosts"
        """)
        machine.start(CONTAINERD.bin("containerd"), "--config", config, "--log-level=warn")
        wait("containerd", lambda: isinstance(self.call("ListImages", b""), bytes))

    def pull(self, case: Case, login: Login) -> Pulled | Failed:
        request = field(1, field(1, case.name.encode()))
        if login != Login.NONE:
            secret = SECRETS[login].encode()
            password = field(1, USER.encode()) + field(2, secret)
            request += field(2, field(5, secret) if case.registry.has_identity_tokens else password)

        pulled = self.call("PullImage", request)
        if isinstance(pulled, Failed):
            return pulled

        [config] = re.findall(rb"sha256:\w{64}", pulled)
        status = self.call("ImageStatus", field(1, field(1, config)))
        assert isinstance(status, bytes), status
        [digest] = re.findall(rb"@(sha256:\w{64})", status)
        return Pulled(digest.decode(), config.decode())

    def call(self, method: str, message: bytes) -> bytes | Failed:
        """Makes a gRPC call. curl writes the headers and trailers to its standard error."""
        command = ["curl", "--silent", "--http2-prior-knowledge", "--unix-socket", self.socket]
        command += ["--header", "Content-Type: application/grpc", "--data-binary", "@-", "--dump-header", "/dev/stderr"]
        command += [f"http://localhost/runtime.v1.ImageService/{method}"]
        frame = b"\0" + len(message).to_bytes(4) + message
        done = subprocess.run(command, input=frame, capture_output=True, timeout=PULL_SECONDS_MAX)

        trailers = dict(re.findall(r"^(grpc-\w+): ?(.*?)\r$", done.stderr.decode(), re.MULTILINE))
        assert "grpc-status" in trailers, f"{method}: curl exited with {done.returncode}"
        return done.stdout if trailers["grpc-status"] == "0" else Failed(unquote(trailers["grpc-message"]))


def field(number: int, content: bytes) -> bytes:
    """Encodes a string or message of less than 16 KiB as a field of Protocol Buffers."""
    return bytes([number << 3 | 2, len(content) & 0x7F | 0x80, len(content) >> 7]) + content
