"""Commands for a lab that is running, through a socket beside its logs."""

import json
import queue
import shlex
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from . import machines
from .host import Failed, attempt
from .lab import Lab

USAGE = """commands for a running lab:
  do NODE COMMAND      run a shell command on a machine (a, b, ...) or beside a server (s1, ...)
  do lab COMMAND       run one in the lab's namespaces
  do phalanx ARGUMENTS run the CLI against the cluster
  do off|on NODE       cut or restore the power
  do cut NODE NODE...  drop the packets between the first and the others, until `do heal`
  do run SCENARIO...   with --keep: run scenarios
  do swap BINARY       with --keep: restart all nodes with another binary, and keep their directories
  do stop              with --keep: end the lab"""


class Control:
    """Serves commands at any time. Those that would disturb a scenario wait in `orders`."""

    def __init__(self, path: Path, lab: Callable[[], Lab]) -> None:
        self.lab = lab
        self.orders: queue.Queue[tuple[list[str], queue.Queue[tuple[int, str]]]] = queue.Queue()
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(path))
        path.chmod(0o600)
        listener.listen()
        threading.Thread(target=self.accept, args=(listener,), daemon=True).start()

    def accept(self, listener: socket.socket) -> None:
        while True:
            threading.Thread(target=self.serve, args=(listener.accept()[0],), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with client, suppress(OSError, ValueError):
            words = json.loads(client.makefile().readline())
            try:
                result = self.perform(words)
            except Failed as error:
                result = 1, str(error)
            client.sendall(json.dumps(result).encode())

    def perform(self, words: list[str]) -> tuple[int, str]:
        cluster = self.lab().cluster
        match words:
            case ["run", _, *_] | ["swap", _] | ["stop"]:
                result: queue.Queue[tuple[int, str]] = queue.Queue()
                self.orders.put((words, result))
                return result.get()
            case ["phalanx", *arguments]:
                return cluster.attempt(shlex.join(arguments))
            case ["off", name]:
                cluster.node(name).power_off()
            case ["on", name] if cluster.node(name) in cluster.servers:
                cluster.start_servers()
            case ["on", name] if not cluster.node(name).is_on:
                cluster.boot(cluster.node(name))
            case ["cut", name, *others] if others:
                machines.cut([cluster.node(name)], map(cluster.node, others))
            case ["heal"]:
                machines.heal()
            case ["lab", *command]:
                return attempt(" ".join(command))
            case [name, *command] if command:
                return cluster.node(name).attempt(" ".join(command))
            case _:
                return 2, USAGE
        return 0, ""


def send(path: Path, words: list[str]) -> int:
    if words[:1] == ["swap"]:
        words = ["swap", *(str(Path(word).resolve()) for word in words[1:])]
    with socket.socket(socket.AF_UNIX) as lab:
        try:
            lab.connect(str(path))
        except OSError as error:
            sys.exit(f"no lab is running at {path}: {error}")
        lab.sendall(json.dumps(words).encode() + b"\n")
        status, output = json.loads(lab.makefile().read() or '[0, "the lab has ended"]')
    print(output)
    return status
