"""Paths into JSON values, and edits at those paths."""

import copy
import json
from collections.abc import Iterable, Iterator
from typing import Any

Object = dict[str, Any]
FieldPath = tuple[str | int, ...]
Edit = tuple[FieldPath, Any]

REMOVE = object()
"""As the value of an edit, removes the field."""


def at(value: Any, path: FieldPath) -> Any:
    for step in path:
        value = value[step]
    return value


def edited(value: Object, edits: Iterable[Edit]) -> Object:
    """Returns an edited copy. Raises LookupError or TypeError if the parent of an edited field does not exist."""
    value = json.loads(json.dumps(value))  # Faster than deepcopy.
    for path, new in edits:
        parent = at(value, path[:-1])
        if new is not REMOVE:
            parent[path[-1]] = copy.deepcopy(new)
        elif isinstance(parent, list) or path[-1] in parent:
            del parent[path[-1]]
    return value


def dotted(path: FieldPath) -> str:
    """Formats a path without its indexes: `spec.ports[].name`."""
    return "".join("[]" if isinstance(step, int) else f".{step}" for step in path).lstrip(".")


def objects_in(value: Any) -> Iterator[Object]:
    """Yields every object in a value, at any depth."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from objects_in(item)
