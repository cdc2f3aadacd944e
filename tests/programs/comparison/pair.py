"""Sends one edited object to both servers as a dry run."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from .client import Answer, Client
from .tally import UNCHANGED, Case, Tally
from .values import Edit, FieldPath, Object, at, edited

DRY_RUN = "?dryRun=All&fieldValidation=Strict"
CONFLICT_RETRIES_MAX = 8
QUIET_SECONDS = 0.4
QUIET_ROUNDS_MAX = 10


@dataclass(frozen=True)
class Servers:
    reference: Client
    phalanx: Client
    tally: Tally

    @property
    def both(self) -> tuple[Client, Client]:
        return self.reference, self.phalanx


class Pair:
    """An object as each server has it, and the verb (create, update or status) with which edits are sent."""

    def __init__(self, servers: Servers, collection: str, manifest: Object, verb: str) -> None:
        self.servers, self.verb, self.kind = servers, verb, manifest["kind"]
        self.url = collection if verb == "create" else f"{collection}/{manifest['metadata']['name']}"
        self.bases = [manifest, manifest]
        self.status: Object | None = None
        if verb == "create":
            return
        self._read(0)
        self._read(1)
        if verb == "status":
            self.status = self.bases[0]["status"] = self.bases[1].setdefault("status", {})

    def send(self, edits: list[Edit], field: str, change: str, added: FieldPath = ()) -> list[Answer]:
        """Counts a case and returns both answers, the reference's first. Returns none if they cannot be compared."""
        try:
            sent = [self._body(side, edits) for side in (0, 1)]
        except (LookupError, TypeError):
            return []  # The edits do not fit one server's object.
        answers = [self._request(side, sent, edits) for side in (0, 1)]
        if any(answer.body.get("reason") == "AlreadyExists" for answer in answers):
            return []  # The servers have different built-in objects.
        if not answers[0].code:
            self.servers.reference.require("GET", "/version")
            return []  # The reference aborted this request, but still runs.
        if added and answers[0].accepted and _is_dropped(sent[0], answers[0].body, added):
            return []  # The field's feature gate is off in the reference.
        self.servers.tally.add(Case(self.verb, self.kind, field, change), sent, answers)
        return answers

    def _body(self, side: int, edits: list[Edit]) -> Object:
        body = edited(self.bases[side], edits)
        if side == 0 or self.verb == "create":
            return body
        # Edits are derived from the reference's object, and can contain its UID, as a Job's labels do.
        return json.loads(json.dumps(body).replace(*(base["metadata"]["uid"] for base in self.bases)))

    def _request(self, side: int, sent: list[Object], edits: list[Edit]) -> Answer:
        client = self.servers.both[side]
        if self.verb == "create":
            return client.request("POST", self.url + DRY_RUN, sent[side])
        url = self.url + ("/status" if self.verb == "status" else "") + DRY_RUN
        for _ in range(CONFLICT_RETRIES_MAX):
            answer = client.request("PUT", url, sent[side])
            if answer.code != 409:
                break
            self._read(side)
            sent[side] = self._body(side, edits)
        return answer

    def _read(self, side: int) -> None:
        self.bases[side] = self.servers.both[side].require("GET", self.url)
        self.bases[side]["metadata"].pop("managedFields", None)
        if self.status is not None:
            self.bases[side]["status"] = self.status


def both_accept(answers: list[Answer]) -> bool:
    return bool(answers) and all(answer.accepted for answer in answers)


@contextmanager
def stored(servers: Servers, collection: str, manifest: Object) -> Iterator[bool]:
    """Stores the object in both servers for the duration of the block. Yields whether both accepted it."""
    url = f"{collection}/{manifest['metadata']['name']}"
    answers = [client.request("POST", collection, manifest) for client in servers.both]
    if not any(answer.body.get("reason") == "AlreadyExists" for answer in answers):
        servers.tally.add(Case("create", manifest["kind"], UNCHANGED, "stored"), [manifest, manifest], answers)
    if both_accept(answers):
        _align(servers, url)
    yield both_accept(answers)
    for client, answer in zip(servers.both, answers):
        if answer.accepted:
            client.request("DELETE", url, {"propagationPolicy": "Background", "gracePeriodSeconds": 0})
            if manifest["kind"] == "CustomResourceDefinition":  # Its name is used again.
                client.wait(url, lambda answer: answer.code == 404)


def _align(servers: Servers, url: str) -> None:
    """Copies what Phalanx's controllers wrote to the reference, because update rules depend on the old object."""
    current = servers.phalanx.require("GET", url)
    for _ in range(QUIET_ROUNDS_MAX):  # No event announces that the controllers have finished.
        time.sleep(QUIET_SECONDS)
        previous, current = current, servers.phalanx.require("GET", url)
        if current == previous:
            break
    if "status" in current:
        body = {**servers.reference.require("GET", url), "status": current["status"]}
        servers.reference.request("PUT", f"{url}/status", body)
    if "aggregationRule" in current:
        servers.reference.require("PUT", url, {**servers.reference.require("GET", url), "rules": current.get("rules")})


def _is_dropped(sent: Object, returned: Object, path: FieldPath) -> bool:
    try:
        at(returned, path)
    except LookupError:
        return bool(at(sent, path)) and path != ("stringData",)
    return False
