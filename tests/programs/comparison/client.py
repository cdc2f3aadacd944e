"""A Kubernetes API client that keeps one connection open and returns errors as answers."""

import base64
import http.client
import json
import ssl
import tempfile
import time
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .values import Object

TIMEOUT_SECONDS = 120
HEADERS = {"User-Agent": "comparison", "Accept": "application/json", "Content-Type": "application/json"}


@dataclass(frozen=True)
class Answer:
    code: int
    """The HTTP status, or 0 if the server did not answer."""
    body: Object

    @property
    def accepted(self) -> bool:
        return 200 <= self.code < 300

    @property
    def causes(self) -> list[Object]:
        return (self.body.get("details") or {}).get("causes") or []

    def __str__(self) -> str:
        return "accepted" if self.accepted else f"{self.code} {self.body.get('message')}"


class Client:
    def __init__(self, url: str, tls: ssl.SSLContext) -> None:
        address = urllib.parse.urlsplit(url).netloc
        self.connection = http.client.HTTPSConnection(address, context=tls, timeout=TIMEOUT_SECONDS)

    @classmethod
    def from_kubeconfig(cls, path: Path) -> "Client":
        """Reads a kubeconfig as Phalanx writes it: JSON, one cluster, and one user with a certificate."""
        config = json.loads(path.read_text())
        return cls(config["clusters"][0]["cluster"]["server"], tls_of(config))

    def request(self, method: str, path: str, body: Object | None = None) -> Answer:
        data = None if body is None else json.dumps(body).encode()
        headers = HEADERS | {"Content-Type": "application/strategic-merge-patch+json"} if method == "PATCH" else HEADERS
        for _ in range(2):  # The server may have closed an idle connection.
            try:
                self.connection.request(method, path, data, headers)
                response = self.connection.getresponse()
                text = response.read().decode(errors="replace")
                return Answer(response.status, json.loads(text) if text.startswith("{") else {"message": text})
            except (OSError, http.client.HTTPException) as error:
                self.connection.close()
                failure = repr(error)
        return Answer(0, {"message": failure})

    def require(self, method: str, path: str, body: Object | None = None) -> Object:
        """Sends a request that must succeed."""
        answer = self.request(method, path, body)
        assert answer.accepted, f"{method} {path}: {answer}"
        return answer.body

    def wait(self, path: str, condition: Callable[[Answer], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        pause = 0.005
        while not condition(answer := self.request("GET", path)):
            assert time.monotonic() < deadline, f"timed out waiting for {path}; last answer: {answer}"
            time.sleep(pause := min(2 * pause, 0.2))


def tls_of(config: Object) -> ssl.SSLContext:
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with tempfile.NamedTemporaryFile() as file:
        file.write(b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
        file.flush()
        tls.load_cert_chain(file.name)
    return tls


def api_root(api_version: str) -> str:
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"
