"""Clients that write through the Ingress, and remember what was acknowledged."""

import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException

from .manifests import HOST

# Orders are in PostgreSQL, and carts in Redis. Jobs reach PostgreSQL through Redis and the worker.
WRITES = ["orders", "carts", "jobs"]
PAUSE_SECONDS = 0.25
REQUEST_SECONDS_MAX = 2


class Customers:
    def __init__(self, address: str, port: int = 80) -> None:
        self.address = address
        self.port = port
        self.acknowledged: dict[str, set[str]] = {kind: set() for kind in WRITES}
        self.numbers = itertools.count()

    @contextmanager
    def writing(self, *kinds: str) -> Iterator[None]:
        ended = threading.Event()

        def keep_writing(kind: str) -> None:
            while not ended.wait(PAUSE_SECONDS):
                self.write(kind)

        with ThreadPoolExecutor(len(kinds)) as threads:
            writers = threads.map(keep_writing, kinds)
            try:
                yield
            finally:
                ended.set()
            list(writers)

    def write(self, kind: str) -> bool:
        name = str(next(self.numbers))
        try:
            self.request("POST", f"/{kind}/{name}")
        except OSError:
            return False

        self.acknowledged[kind].add(name)
        return True

    def problems(self, *kinds: str) -> Iterator[str]:
        """Reports missing writes. A job is also missing while it waits for the worker."""
        for kind in kinds:
            acknowledged = set(self.acknowledged[kind])
            try:
                if lost := acknowledged - self.stored(kind):
                    yield f"{len(lost)} of {len(acknowledged)} acknowledged {kind} are lost"
            except OSError as error:
                yield f"cannot read the {kind}: {error}"

    def schedulers(self) -> set[str]:
        """Returns the names of the pods whose periodic tasks have run."""
        return {tick.partition("@")[0] for tick in self.stored("ticks")}

    def stored(self, kind: str) -> set[str]:
        return set(self.request("GET", f"/{kind}").split())

    def request(self, method: str, path: str) -> str:
        """Raises OSError for any failure."""
        try:
            with closing(HTTPConnection(self.address, self.port, timeout=REQUEST_SECONDS_MAX)) as connection:
                connection.request(method, path, headers={"Host": HOST})
                response = connection.getresponse()
                body = response.read().decode()
        except HTTPException as error:
            raise OSError(repr(error)) from error

        if response.status != 200:
            raise OSError(f"{method} {path} returned {response.status}")
        return body
