"""The TCP connections between the application's pods, as the kernel lists them on each side."""

import select
import socket
import struct
from pathlib import Path
from typing import NamedTuple

from .manifests import TIERS

ESTABLISHED = "01"
SERVERS = {tier.port: name for name, tier in TIERS.items() if tier.port}


class Connection(NamedTuple):
    """Lacks the server's address, because the client knows only that of the Service."""

    client: str
    client_port: int
    tier: str

    def __str__(self) -> str:
        return f"{self.client}:{self.client_port} to {self.tier}"


def half_open(pods: dict[str, int]) -> set[Connection]:
    """Returns what only one side has. `pods` maps the address of each pod to one of its processes.

    That includes connections that are just opening or closing, so only those in several results count.
    """
    unmatched: set[Connection] = set()
    for pid in pods.values():
        unmatched ^= established(pid)
    return {connection for connection in unmatched if connection.client in pods}


def established(pid: int) -> set[Connection]:
    """Returns the incoming and outgoing connections in the network namespace of a process."""
    found = set()
    for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, state, *_ = line.split()
        for client, server in [(local, remote), (remote, local)]:
            _, port = parse_address(server)
            if state == ESTABLISHED and port in SERVERS:
                found.add(Connection(*parse_address(client), SERVERS[port]))
    return found


def parse_address(text: str) -> tuple[str, int]:
    address, port = text.split(":")
    return socket.inet_ntoa(struct.pack("=I", int(address, 16))), int(port, 16)


def has_ended(idle: socket.socket) -> bool:
    """Sends nothing, because any packet would reveal a half-open connection to its other side."""
    poll = select.poll()
    poll.register(idle, select.POLLRDHUP)
    return bool(poll.poll(0))


def try_lock(database: socket.socket, number: int) -> bool:
    """Logs in to PostgreSQL or PgBouncer, and takes a lock in a transaction that stays open."""
    exchange(database, b"", b"\0\3\0\0user\0postgres\0\0")
    return b"SELECT 1\0" in exchange(database, b"Q", b"begin; select where pg_try_advisory_xact_lock(%d)\0" % number)


def exchange(database: socket.socket, kind: bytes, body: bytes) -> bytes:
    """Sends a message, and returns everything up to ReadyForQuery."""
    database.sendall(kind + struct.pack("!I", len(body) + 4) + body)

    received = b""
    while not received[:-1].endswith(b"Z\0\0\0\5"):
        more = database.recv(4096)
        if not more:
            raise ConnectionError(f"the database closed the connection after {received!r}")
        received += more
    return received
