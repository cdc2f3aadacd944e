"""Sends each request to both servers, and compares the status codes, the defaults and the usage of quotas."""

import itertools
import json
import re
import time
from collections import Counter
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from comparison.client import Answer, Client, api_root
from comparison.values import Object

Sequence = Callable[["Judge"], None]

# How long caches and controllers may lag. Only a difference takes that long.
LAG_SECONDS_MAX = 10
# Kubernetes recounts a quota when its limits change. Otherwise, it notices some decreases only after five minutes.
RECOUNT = "example.com/recount"
# A finalizer that no controller removes.
HOLD = "example.com/hold"
DEFAULTED = """
    ingressClassName nodeSelector overhead preemptionPolicy priority priorityClassName resources storageClassName
    tolerations
""".split()
UNITS = {"m": Decimal("0.001"), "": 1, "k": 10**3, "M": 10**6, "G": 10**9, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}


class Judge:
    def __init__(self, reference: Client, phalanx: Client) -> None:
        self.reference = reference
        self.phalanx = phalanx
        self.both = (reference, phalanx)
        self.codes: Counter[int] = Counter()
        self.differences = 0
        self.numbers = itertools.count(1)
        self.resources: dict[tuple[str, str], Object] = {}
        self.namespace = ""
        self.last_request = ""
        self.reported: set[str] = set()
        self.compares_annotation = True

    def prepare(self, objects: list[Object]) -> None:
        for each, client in itertools.product(objects, self.both):
            client.require("POST", self._collection(each), each)

    def run(self, sequence: Sequence) -> None:
        """Runs a sequence in a namespace of its own."""
        namespace = self.namespace = sequence.__name__.replace("_", "-")
        self.reported.clear()
        self.compares_annotation = True
        for client in self.both:
            client.require("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
            for path in ("serviceaccounts/default", "configmaps/kube-root-ca.crt"):
                client.wait(f"/api/v1/namespaces/{self.namespace}/{path}", lambda answer: answer.accepted)

        try:
            sequence(self)
        except AssertionError as error:
            self.differences += 1
            print(f"{namespace}: cannot continue: {error}", flush=True)

        # After a failure, the runner would print each remaining pod.
        self.phalanx.require("DELETE", f"/api/v1/namespaces/{namespace}")

    def resource(self, manifest: Object) -> Object:
        """The entry of an object's kind in discovery."""
        key = (manifest["apiVersion"], manifest["kind"])
        if key not in self.resources:
            listed = self.reference.require("GET", api_root(key[0]))["resources"]
            self.resources[key] = next(each for each in listed if each["kind"] == key[1] and "/" not in each["name"])
        return self.resources[key]

    def attempt(self, manifest: Object) -> str | None:
        """Tries to create an object, and returns its path if that succeeds."""
        manifest = self._named(manifest)
        collection = self._collection(manifest)
        return f"{collection}/{manifest['metadata']['name']}" if self._send("POST", collection, manifest) else None

    def create(self, manifest: Object) -> str:
        """Creates an object that later steps need."""
        path = self.attempt(manifest)
        assert path, f"cannot create {manifest}"
        return path

    def probe(self, *manifests: Object) -> None:
        """Compares dry runs, which leave nothing behind."""
        for manifest in manifests:
            self._dry_run("POST", self._collection(manifest), self._named(manifest))

    def patch(self, path: str, **patch: Any) -> None:
        self._send("PATCH", path, patch)

    def delete(self, *paths: str) -> None:
        for path in paths:
            self.last_request = f"DELETE {path}"
            for client in self.both:
                client.require("DELETE", path, {"propagationPolicy": "Background"})
                client.wait(path, _is_gone_or_held)
            self._compare_usage()

    def intended(self, codes: tuple[int, int], body: Object, patched: str = "") -> None:
        """A create or patch that docs/reference/differences.md lists. `codes` has that of Kubernetes first."""
        request = ("PATCH", patched, body) if patched else ("POST", self._collection(body), self._named(body))
        method, path, body = request
        self.last_request = f"{method} {path} {json.dumps(body)}"

        def found() -> dict[str, str]:
            actual = tuple(client.request(method, f"{path}?dryRun=All", body).code for client in self.both)
            return {} if actual == codes else {"codes": f"{actual}, but {codes} are intended"}

        self._settle(found)

    def eventually(self, path: str, view: Callable[[Object], object]) -> None:
        """Waits until a controller of Kubernetes has made `view` true, and compares its value."""
        self.reference.wait(path, lambda answer: view(answer.body))
        self._settle(lambda: _differences(*({path: view(client.require("GET", path))} for client in self.both)))
        self._compare_usage()

    def _named(self, manifest: Object) -> Object:
        return {**manifest, "metadata": {"name": f"n{next(self.numbers)}", **manifest.get("metadata", {})}}

    def _collection(self, manifest: Object) -> str:
        resource = self.resource(manifest)
        scope = f"/namespaces/{self.namespace}" if resource["namespaced"] else ""
        return f"{api_root(manifest['apiVersion'])}{scope}/{resource['name']}"

    def _send(self, method: str, path: str, body: Object) -> bool:
        """Writes only what both accept, so that a difference does not cause further ones."""
        if not self._dry_run(method, path, body):
            return False

        for client in self.both:
            client.require(method, path, body)
        self._compare_usage()
        return True

    def _dry_run(self, method: str, path: str, body: Object) -> bool:
        """Only Kubernetes is asked again, because its admission reads caches."""
        self.last_request = f"{method} {path} {json.dumps(body)}"
        ours = self.phalanx.request(method, f"{path}?dryRun=All", body)
        theirs = ours

        def found() -> dict[str, str]:
            nonlocal theirs
            theirs = self.reference.request(method, f"{path}?dryRun=All", body)
            if theirs.code != ours.code:
                return {"verdict": f"Kubernetes: {theirs}; Phalanx: {ours}"}
            return _differences(self._defaults(theirs.body), self._defaults(ours.body)) if ours.accepted else {}

        self._settle(found)
        self.codes[theirs.code] += 1
        return theirs.accepted and ours.accepted

    def _defaults(self, stored: Object) -> Object:
        spec = stored.get("spec", {})
        found = {field: spec.get(field) for field in DEFAULTED}
        for container in spec.get("containers", []) + spec.get("initContainers", []):
            found[f"resources of {container['name']}"] = container.get("resources") or None
        found["qosClass"] = stored.get("status", {}).get("qosClass")
        if self.compares_annotation:
            found["annotation"] = stored["metadata"].get("annotations", {}).get("kubernetes.io/limit-ranger")
        return found

    def _compare_usage(self) -> None:
        """Only Kubernetes is made to recount. Phalanx has to notice each change."""
        path = f"/api/v1/namespaces/{self.namespace}/resourcequotas"

        def found() -> dict[str, str]:
            for quota in self.reference.require("GET", path)["items"]:
                patch = {"spec": {"hard": {RECOUNT: str(next(self.numbers))}}}
                self.reference.require("PATCH", f"{path}/{quota['metadata']['name']}", patch)
            for client in self.both:
                client.wait(path, _are_counted)

            differences = _differences(*(_usage(client.require("GET", path)["items"]) for client in self.both))
            return {name: text for name, text in differences.items() if name not in self.reported}

        self.reported.update(self._settle(found))

    def _settle(self, found: Callable[[], dict[str, str]]) -> dict[str, str]:
        """Reports and returns the differences that last."""
        started = time.monotonic()
        while (differences := found()) and (waited := time.monotonic() - started) < LAG_SECONDS_MAX:
            time.sleep(waited / 2)

        if differences := differences and found():
            self.differences += 1
            print(f"{self.namespace}: {self.last_request}")
            print("".join(f"    {name}: {text}\n" for name, text in differences.items()), end="", flush=True)
        return differences


def _is_gone_or_held(answer: Answer) -> bool:
    return answer.code == 404 or HOLD in answer.body["metadata"].get("finalizers", [])


def _are_counted(answer: Answer) -> bool:
    return all(quota["spec"].get("hard") == quota["status"].get("hard") for quota in answer.body["items"])


def _usage(quotas: list[Object]) -> Object:
    """Parses the amounts, because the unit of a sum depends on the order of its terms."""
    found = {}
    for quota in quotas:
        for name, amount in quota["status"].get("used", {}).items():
            _, number, unit = re.split(r"([\d.]+)", amount)
            found[f"used {name} of {quota['metadata']['name']}"] = Decimal(number) * UNITS[unit]
    return found


def _differences(theirs: Object, ours: Object) -> dict[str, str]:
    names = sorted(name for name in {*theirs, *ours} if theirs.get(name) != ours.get(name))
    return {name: f"Kubernetes: {theirs.get(name)}; Phalanx: {ours.get(name)}" for name in names}
