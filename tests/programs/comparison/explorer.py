"""Generates the cases of one kind: mistakes in the fields that an object has, and additions of those that it lacks."""

import json
import re
import zlib
from collections import Counter

from .client import Answer
from .manifests import SERVER_FIELDS, inert
from .mistakes import mistakes
from .pair import Pair, Servers, both_accept, stored
from .schemas import Schemas
from .tally import UNCHANGED
from .values import REMOVE, Edit, FieldPath, Object, at, dotted, edited

SAMPLED_SHARE = 0.1
SHALLOW_DEPTH = 4
DEPTH_MAX = 14
LIST_ITEMS_MAX = 4
MANIFEST_BYTES_MAX = 20_000
STORED_OBJECTS_MAX = 4
ADD_ATTEMPTS_MAX = 3
REPAIRS_MAX = 4
COMBINED_ADDITIONS_MAX = 150
COMBINED_DEPTH_MAX = 6
RECURSIVE_SCHEMA_FIELDS = {"allOf", "anyOf", "oneOf", "not", "definitions", "patternProperties"}


class Explorer:
    """A case is a list of edits to an object that both servers accept. `owner` names the type that has a field."""

    pair: Pair

    def __init__(self, servers: Servers, collection: str, kind: str, schemas: Schemas, seed: int) -> None:
        self.servers, self.collection, self.kind, self.schemas, self.seed = servers, collection, kind, schemas, seed
        self.schema = schemas.of_kind(kind)
        self.attempts: Counter[tuple[str, str, str]] = Counter()
        self.additions: list[list[Edit]] = []

    def run(self, manifests: list[Object], has_status: bool) -> None:
        to_store: list[Object] = []
        for manifest in manifests:
            self.pair, self.additions = Pair(self.servers, self.collection, manifest, "create"), []
            answers = self.pair.send([], UNCHANGED, manifest["metadata"].get("name", ""))
            if not both_accept(answers) or len(json.dumps(manifest)) > MANIFEST_BYTES_MAX:
                continue
            self._explore([], (), self.schema, None)
            if len(to_store) < STORED_OBJECTS_MAX:
                to_store += [manifest, self._with_additions(manifest)] if self.additions else [manifest]
        for number, manifest in enumerate(to_store):
            manifest = inert(manifest, f"stored-{number}")
            with stored(self.servers, self.collection, manifest) as exists:
                for verb in ["update", "status"] if has_status else ["update"]:
                    if exists:
                        self.pair = Pair(self.servers, self.collection, manifest, verb)
                        if both_accept(self.pair.send([], UNCHANGED, "stored")):
                            self._explore([], (), self.schema, None)

    def _with_additions(self, manifest: Object) -> Object:
        """Returns the manifest with as many optional fields as both servers accept together."""
        shallow = [each for each in self.additions if len(each[0][0]) <= COMBINED_DEPTH_MAX]
        # An empty `resources` gives a pod different QoS classes, and then no status would fit both servers.
        shallow = [each for each in shallow if each != [(("spec", "resources"), {})]]
        for addition in shallow[:COMBINED_ADDITIONS_MAX]:
            pair = Pair(self.servers, self.collection, manifest, "create")
            if both_accept(pair.send(addition, dotted(addition[0][0]), "added to others")):
                manifest = edited(manifest, addition)
        return manifest

    def _explore(
        self, edits: list[Edit], path: FieldPath, schema: Object, owner: str | None, is_map_entry: bool = False
    ) -> None:
        value = at(edited(self.pair.bases[0], edits), path)
        if path and not (isinstance(path[-1], int) and isinstance(value, dict)):
            field = (*path[:-1], "*") if is_map_entry else path
            for change, new in mistakes(value, schema).items():
                if self._should_try(field, owner, change):
                    self.pair.send([*edits, (path, new)], dotted(field), change)
        if isinstance(value, list):
            for index in range(min(len(value), LIST_ITEMS_MAX)):
                self._explore(edits, (*path, index), self.schemas.child(schema, index), owner)
        elif isinstance(value, dict) and schema:
            is_map, name = "properties" not in schema, schema.get("name")
            for key in sorted(value.keys() | schema.get("properties", {}).keys()):
                child = (*path, key)
                if self._is_excluded(child, name):
                    continue
                if key in value:
                    self._explore(edits, child, self.schemas.child(schema, key), owner if is_map else name, is_map)
                elif len(path) < DEPTH_MAX and self._should_try(child, name, "added", ADD_ATTEMPTS_MAX):
                    self._add(edits, child, schema, value)

    def _add(self, edits: list[Edit], path: FieldPath, parent: Object, siblings: Object) -> None:
        """Adds an optional field beside its siblings, or else instead of them, and then explores it."""
        schema, owner = self.schemas.child(parent, path[-1]), parent.get("name")
        new = self.schemas.plausible(schema, str(path[-1]))
        kept = {"capacity", "metadata", "spec", *parent.get("required", [])}
        rivals = [key for key, value in siblings.items() if isinstance(value, dict) or key == "value"]
        replace: list[Edit] = [((*path[:-1], key), REMOVE) for key in rivals if key not in kept]
        for removals in [[], replace] if replace and isinstance(new, dict) else [[]]:
            attempt = [*edits, *removals, (path, new)]
            for _ in range(REPAIRS_MAX):
                answers = self.pair.send(attempt, dotted(path), "added", path)
                if answers and answers[0].accepted:
                    self.attempts[self._key(path, owner, "added")] = ADD_ATTEMPTS_MAX
                    if both_accept(answers) and not removals and path[0] != "metadata":
                        self.additions.append(attempt[len(edits) :])
                    if self.pair.verb != "update":  # Updates explore it in the object that has all additions.
                        self._explore(attempt, path, schema, owner)
                    return
                repairs = [each for each in self._repairs(path, answers[0]) if each not in attempt] if answers else []
                if not repairs:
                    break
                attempt += repairs

    def _repairs(self, added: FieldPath, rejection: Answer) -> list[Edit]:
        """Returns edits within the added field that follow the reference's error messages."""
        repairs: list[Edit] = []
        for cause in rejection.causes:
            steps = re.findall(r"[^.\[\]]+", cause.get("field", ""))
            path: FieldPath = tuple(int(step) if step.isdigit() else step for step in steps)
            schema, message, reason = self.schema, cause.get("message", ""), cause.get("reason")
            for step in path:
                schema = self.schemas.child(schema, step)
            if path[: len(added)] != added or not schema:
                continue
            if supported := re.search(r'supported values: "([^"]*)"', message):
                repairs.append((path, supported[1]))
            elif re.search(r"relative|absolute", message):
                repairs.append((path, "sample" if "relative" in message else "/sample"))
            elif reason == "FieldValueRequired" and path != added:
                repairs.append((path, self.schemas.plausible(schema, str(path[-1]))))
            elif reason in ("FieldValueRequired", "FieldValueInvalid") and schema.get("properties"):
                key = next(iter(schema["properties"]))
                repairs.append(((*path, key), self.schemas.plausible(self.schemas.child(schema, key), key)))
        return repairs

    def _should_try(self, path: FieldPath, owner: str | None, change: str, attempts_max: int = 1) -> bool:
        """Each change is tried once per field of a type. What many kinds share, and deep custom fields, are sampled."""
        key = self._key(path, owner, change)
        self.attempts[key] += 1
        is_pod_template = "template.spec." in dotted(path).lower() and self.kind != "ResourceClaimTemplate"
        is_new_name = (self.pair.verb, path) == ("create", ("metadata", "name"))
        is_sampled = (
            (is_pod_template and path[-2] != "spec")
            or ("metadata" in path and self.kind != "ConfigMap" and not is_new_name and "labels" not in path[2:])
            or (not owner and len(path) > SHALLOW_DEPTH)
        )
        draw = zlib.crc32(repr((self.seed, self.kind, key)).encode()) / 2**32
        return self.attempts[key] <= attempts_max and (not is_sampled or draw < SAMPLED_SHARE)

    def _key(self, path: FieldPath, owner: str | None, change: str) -> tuple[str, str, str]:
        if owner and len(path) > SHALLOW_DEPTH:
            last = max(index for index, step in enumerate(path) if isinstance(step, str) and step != "*")
            path = (owner, *path[last:])
        return self.pair.verb, dotted(path), change

    def _is_excluded(self, path: FieldPath, owner: str | None) -> bool:
        if len(path) == 1:
            return path[0] in ("apiVersion", "kind") or (path[0] == "status") != (self.pair.verb == "status")
        if owner == "JSONSchemaProps":
            return not RECURSIVE_SCHEMA_FIELDS.isdisjoint(path[:-1])
        return owner == "ObjectMeta" and path[-1] in SERVER_FIELDS
