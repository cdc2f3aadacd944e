"""The ordinary mistakes and changes that are tried for each value."""

import json
from typing import Any

from .schemas import is_int_or_string
from .values import REMOVE, Object

MAP_KEYS = ["a b", "a/b/c", "example.com/a", "More", "", "k" * 64]


def mistakes(value: Any, schema: Object) -> dict[str, Any]:
    """Returns replacements for the value, by a short description."""
    named: dict[str, Any] = {"left out": REMOVE, "null": None}
    literals: list[Any] = []
    if schema.get("name") == "Quantity":
        literals = ["1GB", "-1", "0", 0.5, "1000m", "1.5Gi", "100M", "1e3", "0.0001", ""]
    elif is_int_or_string(schema):
        literals = [0, -1, 3, 70000, "80", "50%", "0%", "150%", "http", "", "Not_a_port_name_at_all"]
    elif isinstance(value, bool):
        named["as string"] = str(value).lower()
        literals = [not value]
    elif isinstance(value, int | float):
        named |= {"as string": str(value), "one more": value + 1}
        literals = [0, -1, 1, 70000, 3_000_000_000]
    elif isinstance(value, str):
        named["wrong case"] = value.lower() if value != value.lower() else value.capitalize()
        named |= {"another": value + "2", "trailing space": value + " ", "64 long": "a" * 64, "254 long": "a" * 254}
        literals = ["", "my_Name", "a.b", "../a", "1a", 1, *schema.get("enum", [])[:12]]
    elif isinstance(value, list):
        named["duplicate"] = value + value[:1]
        literals = [[]]
    elif isinstance(value, dict):
        if value and "properties" not in schema:
            first = next(iter(value.values()))
            named |= {f"key {key[:20]!r}": {**value, key: first} for key in MAP_KEYS}
        literals = [{}]
    named |= {json.dumps(literal): literal for literal in literals}
    return {name: new for name, new in named.items() if type(new) is not type(value) or new != value}
