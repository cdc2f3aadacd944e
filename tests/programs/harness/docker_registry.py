"""Docker's registry server, and pushes to it."""

import base64
import json
import ssl
from dataclasses import dataclass
from email.message import Message
from pathlib import Path
from urllib.request import Request, urlopen

from .commands import wait
from .machine import Machine
from .packages import Debian

REGISTRY = Debian("docker-registry")
USER, PASSWORD = "robot", "correct horse"
PASSWORD_BCRYPT = "$2b$04$cpvCYSm86TxZ/53XM9vCQ.0nJUiB1wKepVWz6v.Xk3XKJbJXCdvtC"


@dataclass(frozen=True)
class DockerRegistry:
    host: str
    needs_password: bool
    # A self-signed certificate and its key.
    tls: tuple[Path, Path] | None = None

    def start(self, machine: Machine) -> None:
        directory = machine.work / f"registry-{self.host}"
        directory.mkdir()
        (directory / "htpasswd").write_text(f"{USER}:{PASSWORD_BCRYPT}\n")

        tls = {"tls": {"certificate": str(self.tls[0]), "key": str(self.tls[1])}} if self.tls else {}
        auth = {"auth": {"htpasswd": {"realm": "registry", "path": str(directory / "htpasswd")}}}
        settings = {"version": "0.1", "storage": {"inmemory": {}}, "http": {"addr": self.host, **tls}}
        settings["log"] = {"level": "error", "accesslog": {"disabled": True}}
        (directory / "config.yaml").write_text(json.dumps(settings | (auth if self.needs_password else {})))

        machine.start(REGISTRY.bin("docker-registry"), "serve", directory / "config.yaml")
        wait("the registry", lambda: self.send("GET", self.root))

    @property
    def root(self) -> str:
        return f"{'https' if self.tls else 'http'}://{self.host}/v2/"

    def push_blob(self, repository: str, digest: str, content: bytes) -> None:
        upload = self.send("POST", f"{self.root}{repository}/blobs/uploads/")["Location"]
        self.send("PUT", f"{upload}&digest={digest}", content)

    def push_manifest(self, repository: str, reference: str, media_type: str, content: bytes) -> None:
        self.send("PUT", f"{self.root}{repository}/manifests/{reference}", content, media_type)

    def send(self, method: str, url: str, body: bytes = b"", media_type: str = "application/octet-stream") -> Message:
        """Returns the headers of the response."""
        login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        request = Request(url, body, {"Authorization": f"Basic {login}", "Content-Type": media_type}, method=method)
        context = ssl.create_default_context(cafile=self.tls[0]) if self.tls else None
        with urlopen(request, context=context, timeout=30) as response:
            return response.headers
