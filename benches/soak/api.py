"""Requests that are retried until the cluster has recovered from a fault."""

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from comparison.client import Client, api_root
from comparison.values import Object
from harness import Cluster, wait

RETRY_SECONDS = 60


class Api:
    """Has one connection, so each thread needs its own."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = Client.from_kubeconfig(cluster.kubeconfig)

    def send(self, method: str, path: str, body: Object | None = None, also: int | None = None) -> Object:
        """`also` is the status that shows that an earlier attempt has succeeded."""

        def attempt() -> list[Object]:
            answer = self.client.request(method, path, body)
            assert answer.accepted or answer.code == also, str(answer)
            return [answer.body]

        return wait(f"{method} {path}", attempt, RETRY_SECONDS)[0]

    def create(self, manifest: Object) -> str:
        """Returns the object's path."""
        self.send("POST", collection(manifest), manifest, also=409)
        return f"{collection(manifest)}/{manifest['metadata']['name']}"

    @contextmanager
    def temporary(self, manifest: Object) -> Iterator[str]:
        """Creates an object, and deletes it even after a failure, because it would look like a leak."""
        path = f"{collection(manifest)}/{manifest['metadata']['name']}"
        try:
            yield self.create(manifest)
        finally:
            self.send("DELETE", f"{path}?propagationPolicy=Background", also=404)

    def update(self, path: str, change: Callable[[Object], object]) -> None:
        def attempt() -> Object:
            current = self.client.require("GET", path)
            change(current)
            return self.client.require("PUT", path, current)

        wait(f"an update of {path}", attempt, RETRY_SECONDS)

    def until(self, path: str, condition: Callable[[Object], object]) -> None:
        wait(f"{path} to reach its state", lambda: condition(self.client.require("GET", path)), RETRY_SECONDS)

    def first_event(self, path: str) -> Object:
        """Opens a watch, and drops its connection after one event."""
        connection = self.client.connection
        try:
            connection.request("GET", f"{path}&watch=true&timeoutSeconds={RETRY_SECONDS}")
            with connection.getresponse() as response:
                event: Object = json.loads(response.readline())
                return event
        except http.client.HTTPException as error:
            raise AssertionError(f"watch of {path}: {error!r}") from error
        finally:
            connection.close()


def collection(manifest: Object) -> str:
    plural = f"{manifest['kind'].lower()}s".replace("ys", "ies")
    namespace = manifest["metadata"].get("namespace")
    return api_root(manifest["apiVersion"]) + (f"/namespaces/{namespace}" if namespace else "") + f"/{plural}"
