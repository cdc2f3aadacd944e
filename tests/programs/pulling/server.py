"""One HTTPS server on the loopback interface, which answers under the names of all registries."""

import os
import ssl
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

from harness.certificates import issued

# Nothing listens at its address.
UNREACHABLE = "unreachable.example"


@dataclass(frozen=True)
class Request:
    method: str
    host: str
    path: str
    # Those of the query, and those of a form.
    parameters: dict[str, list[str]]
    headers: Message

    def parameter(self, name: str) -> str:
        return " ".join(self.parameters.get(name, []))


@dataclass
class Response:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    has_length: bool = True
    # Whether the connection is closed in the middle of the body.
    is_cut: bool = False


Responder = Callable[[Request], Response]


def serve(work: Path, hosts: list[str], respond: Responder, address: str = "127.0.0.1") -> None:
    """Programs that start afterwards find `hosts` at this server, and trust no other. Call it only in a `Machine`."""
    names = [host.partition(":")[0] for host in hosts]
    with open("/etc/hosts", "a") as file:
        file.write(f"{address} {' '.join(names)}\n127.0.0.2 {UNREACHABLE}\n")

    authority, certificate, key = issued(work, names)
    os.environ["SSL_CERT_FILE"] = str(authority)
    os.environ.pop("SSL_CERT_DIR", None)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)

    for port in {int(host.partition(":")[2] or 443) for host in hosts}:
        server = Server((address, port), respond)
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, address: tuple[str, int], respond: Responder) -> None:
        super().__init__(address, Handler)
        self.respond = respond

    def handle_error(self, *arguments: Any) -> None:
        # A client whose pull has failed drops its other connections.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(*arguments)


class Handler(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self) -> None:
        path, _, query = self.path.partition("?")
        form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        request = Request(self.command, self.headers["Host"], path, parse_qs(f"{query}&{form}"), self.headers)
        response = self.server.respond(request)

        self.send_response(response.status)
        length = {"Content-Length": str(len(response.body))}
        framing = length if response.has_length else {"Transfer-Encoding": "chunked"}
        for name, value in (framing | response.headers).items():
            self.send_header(name, value)
        self.end_headers()

        body = response.body if response.has_length else chunked(response.body)
        if self.command != "HEAD":
            self.wfile.write(body[: len(body) // 2] if response.is_cut else body)
        self.close_connection |= response.is_cut

    do_GET = do_HEAD = do_POST = answer

    def log_message(self, *_: Any) -> None:
        pass


def chunked(body: bytes) -> bytes:
    chunk = b"%x\r\n%s\r\n" % (len(body), body) if body else b""
    return chunk + b"0\r\n\r\n"
