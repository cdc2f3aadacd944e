"""Sends requests to Services at a steady rate, from the network of a pod. Each has a new connection."""

import asyncio
import ctypes
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from .manifests import PORT

PAUSE_SECONDS = 0.2
# The timeout counts pauses instead of seconds, so that a stall of this process fails no request.
TIMEOUT_PAUSES = 15


@dataclass
class Request:
    sent: float
    ended: float | None = None
    # Identifies the pod that has responded. Empty after a failure.
    pod: str = ""


class Visitor:
    def __init__(self, addresses: dict[str, str]) -> None:
        self.addresses = addresses
        self.requests: dict[str, list[Request]] = {name: [] for name in addresses}

    def between(self, name: str, start: float, end: float = float("inf")) -> list[Request]:
        return [request for request in self.requests[name] if start <= request.sent < end]

    def is_served(self, name: str, start: float, count: int) -> bool:
        """Returns whether the latest requests since `start` have succeeded, apart from the one just sent."""
        requests = self.between(name, start)[:-1][-count:]
        return len(requests) == count and all(request.pod for request in requests)

    @contextmanager
    def visiting(self, network: Path) -> Iterator[None]:
        ended = threading.Event()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(enter, network).result()
            visits = thread.submit(asyncio.run, self.visit(ended))
            try:
                yield
            finally:
                ended.set()
                visits.result()

    async def visit(self, ended: threading.Event) -> None:
        batches = []
        while not ended.is_set():
            batches.append([asyncio.create_task(self.request(name)) for name in self.addresses])
            await asyncio.sleep(PAUSE_SECONDS)
            if len(batches) == TIMEOUT_PAUSES:
                for task in batches.pop(0):
                    task.cancel()

    async def request(self, name: str) -> None:
        loop = asyncio.get_running_loop()
        request = Request(time.monotonic())
        self.requests[name].append(request)

        with socket.socket() as connection, suppress(OSError, asyncio.CancelledError):
            connection.setblocking(False)
            await loop.sock_connect(connection, (self.addresses[name], PORT))
            await loop.sock_sendall(connection, b"GET / HTTP/1.0\r\n\r\n")

            response = b""
            while part := await loop.sock_recv(connection, 4096):
                response += part
            if response.startswith(b"HTTP/1.1 200"):
                request.pod = response.partition(b"\r\n\r\n")[2].decode()
        request.ended = time.monotonic()


def enter(network: Path) -> None:
    """Moves only the calling thread."""
    with network.open() as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter {network}")
