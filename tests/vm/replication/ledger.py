"""What was acknowledged, kept outside the machines.

A *stream* is one sequence of numbered writes, such as `data/fsync`. Each start of its writer is a *run*: it reports
the last write that it finds, and continues from there. No run may find less than an earlier run has acknowledged, even
if that acknowledgement comes later, as from a primary that was cut off.
"""

import socket
import threading
from collections import defaultdict
from dataclasses import dataclass, field

from .host import JUDGE, Failed, now, say

PORT = 7000


@dataclass
class Run:
    node: str
    found: int | None = None
    last: int = 0
    times: list[float] = field(default_factory=list)


class Ledger:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.streams: defaultdict[str, dict[str, Run]] = defaultdict(dict)
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        listener.bind((JUDGE, PORT))
        threading.Thread(target=self.listen, args=(listener,), daemon=True).start()

    def listen(self, listener: socket.socket) -> None:
        while True:
            message, sender = listener.recvfrom(500)
            stream, nonce, node, what, number = message.decode().split()
            self.note(stream, nonce, node, what, int(number))
            if what in ("begin", "found"):
                listener.sendto(what.encode(), sender)

    def note(self, stream: str, nonce: str, node: str, what: str, number: int = 0) -> None:
        with self.lock:
            run = self.streams[stream].setdefault(nonce, Run(node))
            if what == "found":
                run.found = number
            elif what == "ack":
                run.last = max(run.last, number)
                run.times.append(now())
            elif what == "error":
                say(f"{stream} on {node} failed with errno {number}")

    def runs(self, stream: str) -> list[Run]:
        with self.lock:
            return list(self.streams[stream].values())

    def last(self, stream: str) -> int:
        return max((run.last for run in self.runs(stream)), default=0)

    def times(self, stream: str, since: float = 0) -> list[float]:
        return sorted(time for run in self.runs(stream) for time in run.times if time > since)

    def total(self) -> int:
        return sum(len(self.times(stream)) for stream in list(self.streams))

    def judge(self, stream: str) -> None:
        runs = self.runs(stream)
        for index, run in enumerate(runs):
            if run.found is None:
                continue
            if run.found < 0:
                raise Failed(f"LOST WRITES: {stream} is corrupt on {run.node}")
            for earlier in runs[:index]:
                if earlier.last > run.found:
                    raise Failed(
                        f"LOST WRITES: {stream} was acknowledged up to {earlier.last} on {earlier.node}, "
                        f"but a later run on {run.node} found only {run.found}"
                    )
