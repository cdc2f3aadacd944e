"""Prepares both servers, and runs the explorer for built-in kinds and then for custom kinds."""

from . import manifests
from .client import api_root
from .explorer import Explorer
from .pair import Servers, stored
from .schemas import Schemas
from .values import REMOVE, Object, edited

NAMESPACE = "comparison"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
DEFAULT_CLASSES = ["/apis/storage.k8s.io/v1/storageclasses", "/apis/networking.k8s.io/v1/ingressclasses"]


def compare(servers: Servers, extra: list[Object], only: set[str], seed: int) -> None:
    """Compares the kinds in `only`, or all kinds if it is empty."""
    _prepare(servers)
    _check_seeds(servers)
    kinds = manifests.by_kind(manifests.seeds() + extra)
    definitions = {
        (f"{each['spec']['group']}/{version['name']}", each["spec"]["names"]["kind"]): each
        for each in kinds["apiextensions.k8s.io/v1", "CustomResourceDefinition"]
        for version in each.get("spec", {}).get("versions", [])
        if version.get("storage")
    }
    unknown = only - {kind for _, kind in [*kinds, *definitions]}
    assert not unknown, f"no manifest has the kind {', '.join(sorted(unknown))}"
    for api_version, kind in [*sorted(kinds.keys() - definitions.keys()), *sorted(definitions)]:
        if only and kind not in only:
            continue
        if definition := definitions.get((api_version, kind)):
            _compare_custom(servers, definition, api_version, kinds[api_version, kind], seed)
        else:
            _compare_kind(servers, api_version, kind, kinds[api_version, kind], seed)


def _prepare(servers: Servers) -> None:
    accounts = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts"
    for client in servers.both:
        client.require("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        for name in ("default", "sample"):
            answer = client.request("POST", accounts, {"metadata": {"name": name}})
            assert answer.accepted or answer.code == 409, answer
    # Admission fills in the default classes, so the reference needs those that Phalanx starts with.
    for collection in DEFAULT_CLASSES:
        servers.phalanx.wait(collection, lambda answer: answer.body.get("items"))
        for item in servers.phalanx.require("GET", collection)["items"]:
            metadata = {key: item["metadata"].get(key) for key in ("name", "annotations")}
            servers.reference.require("POST", collection, {**item, "metadata": metadata})


def _check_seeds(servers: Servers) -> None:
    """Every kind that the reference stores must have a seed that it accepts. Otherwise that kind is never compared."""
    seeds = manifests.by_kind(manifests.seeds())
    groups = servers.reference.require("GET", "/apis")["groups"]
    for api_version in ["v1", *(version["groupVersion"] for group in groups for version in group["versions"])]:
        for resource in servers.reference.require("GET", api_root(api_version))["resources"]:
            if {"create", "list"} <= set(resource["verbs"]):
                assert seeds[api_version, resource["kind"]], f"seeds.yaml has no {api_version} {resource['kind']}"
                for seed in seeds[api_version, resource["kind"]]:
                    servers.reference.require("POST", f"{_collection(api_version, resource)}?dryRun=All", seed)


def _compare_custom(servers: Servers, definition: Object, api_version: str, found: list[Object], seed: int) -> None:
    kind, root = definition["spec"]["names"]["kind"], api_root(api_version)
    with stored(servers, DEFINITIONS, edited(definition, [(("spec", "conversion"), REMOVE)])) as exists:
        if exists:
            servers.reference.wait(f"/openapi/v3{root}", lambda answer: Schemas(answer.body).of_kind(kind))
            for client in servers.both:
                client.wait(root, lambda answer: any(each["kind"] == kind for each in answer.body.get("resources", [])))
            _compare_kind(servers, api_version, kind, found, seed)


def _compare_kind(servers: Servers, api_version: str, kind: str, found: list[Object], seed: int) -> None:
    root = api_root(api_version)
    resources = {each["name"]: each for each in servers.reference.request("GET", root).body.get("resources", [])}
    name = next((name for name, each in resources.items() if each["kind"] == kind and "/" not in name), None)
    if name is None:
        return  # A manifest of a removed version, or of a custom kind without its definition.
    schemas = Schemas(servers.reference.require("GET", f"/openapi/v3{root}"))
    if not found:
        made_up = schemas.plausible(schemas.of_kind(kind), "")
        found = [{**made_up, "apiVersion": api_version, "kind": kind, "metadata": {"name": "seed"}}]
    explorer = Explorer(servers, _collection(api_version, resources[name]), kind, schemas, seed)
    explorer.run(found, has_status=f"{name}/status" in resources)


def _collection(api_version: str, resource: Object) -> str:
    scope = f"/namespaces/{NAMESPACE}" if resource["namespaced"] else ""
    return f"{api_root(api_version)}{scope}/{resource['name']}"
