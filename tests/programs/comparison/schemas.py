"""Reads the reference's OpenAPI schemas, and makes up plausible values for fields."""

import re
from typing import Any

from .values import Object

DEPTH_MAX = 8
TIMES = {"Time": "2026-01-02T03:04:05Z", "MicroTime": "2026-01-02T03:04:05.000000Z"}

# Values by a pattern for the field's name. The first match that has the field's type is used.
HINTS: list[tuple[str, str | int]] = [
    (r"(?i)(^ip|ips?|^addresses|^nameservers)$", "10.96.7.7"),
    (r"(?i)(cidrs?|ranges|except)$", "10.7.0.0/16"),
    (r"^(subPath|subPathExpr|localhostProfile|directory)$", "sub"),
    (r"^fieldPath$", "metadata.name"),
    (r"(?i)path$", "/sample"),
    (r"^apiVersions?$", "v1"),
    (r"^(apiGroups?|group|driver|hosts?|hostnames?|dnsNames)$", "example.com"),
    (r"^kind$", "Sample"),
    (r"^resource$", "limits.cpu"),
    (r"(?i)(expression|^rule)$", "true"),
    (r"^timeZone$", "Europe/Paris"),
    (r"^(url|server)$", "https://example.invalid/a"),
    (r"(?i)(managedBy|controller(Name)?|signerName|loadBalancerClass|finalizers|conditionType)$", "example.com/sample"),
    (r"^(uid|UID)$", "3f2c7a9e-0000-4000-8000-000000000001"),
    (r"(?i)(interval|timeout|duration|wait|before)$", "30s"),
    (r"^(image|reference)$", "sample:1"),
    (r"^status$", "True"),
    (r"^operator$", "In"),
    (r"(?i)nodePort$", 31777),
    (r"(?i)port$", 8080),
    (r"(?i)seconds$", 700),
    (r"(?i)mode$", 0o440),
]


def is_int_or_string(schema: Object) -> bool:
    return schema.get("name") == "IntOrString" or bool(schema.get("x-kubernetes-int-or-string"))


class Schemas:
    """The OpenAPI document of one group and version. A schema with a named type gets the extra key `name`."""

    def __init__(self, document: Object) -> None:
        self.named: dict[str, Object] = document.get("components", {}).get("schemas", {})

    def of_kind(self, kind: str) -> Object:
        for name, schema in self.named.items():
            if any(each["kind"] == kind for each in schema.get("x-kubernetes-group-version-kind", [])):
                return self._resolve({"$ref": name})
        return {}

    def child(self, schema: Object, step: str | int) -> Object:
        if isinstance(step, int):
            child = schema.get("items")
        else:
            child = schema.get("properties", {}).get(step, schema.get("additionalProperties"))
        return self._resolve(child) if isinstance(child, dict) else {}

    def plausible(self, schema: Object, field: str, depth: int = 0) -> Any:
        """Returns a small value that the field probably accepts."""
        name = schema.get("name", "")
        json_type = "integer" if is_int_or_string(schema) else schema.get("type", "")
        if schema.get("enum"):
            return schema["enum"][0]
        if name in TIMES or schema.get("format") == "date-time":
            return TIMES.get(name, TIMES["Time"])
        if name == "Quantity":
            return "1"
        if name == "LabelSelector":
            return {"matchLabels": {"sample": "a"}}
        if json_type == "array":
            return [self.plausible(self.child(schema, 0), field, depth + 1)]
        if json_type == "object" and "properties" in schema:
            has_name = "name" in schema["properties"] and name != "ObjectMeta"
            keys = schema.get("required") or (["name"] if has_name else [])
            return {key: self.plausible(self.child(schema, key), key, depth + 1) for key in keys if depth < DEPTH_MAX}
        if json_type == "object":
            entry = self.child(schema, "")
            return {"memory" if entry.get("name") == "Quantity" else "sample": self.plausible(entry, "", depth + 1)}
        if schema.get("format") == "byte":
            return "c2FtcGxl"
        fallback = {"integer": 2, "number": 2, "boolean": True}.get(json_type, "sample")
        hints = (value for pattern, value in HINTS if type(value) is type(fallback) and re.search(pattern, field))
        return next(hints, fallback)

    def _resolve(self, schema: Object) -> Object:
        reference = schema.get("$ref") or (schema.get("allOf") or [{}])[0].get("$ref")
        if not reference:
            return schema
        name = reference.rpartition("/")[2]
        return {**self.named[name], "name": name.rpartition(".")[2]}
