"""The objects that the workload creates."""

from comparison.values import Object

IMAGE = "soak:1"
PORT = 8080
# The trap lets the shell, which is process 1, end at once on SIGTERM.
SERVE = f"trap exit TERM; echo started; httpd -f -p {PORT} -h /www & wait"


def manifest(api_version: str, kind: str, name: str, namespace: str | None = "default", **fields: object) -> Object:
    metadata = {"name": name, "labels": {"app": name}} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}


def pod_spec(script: str = SERVE, volumes: dict[str, Object] | None = None, **fields: object) -> Object:
    container: Object = {"name": "main", "image": IMAGE, "command": ["sh", "-c", script]}
    container["volumeMounts"] = [{"name": name, "mountPath": f"/mnt/{name}"} for name in volumes or {}]
    container["resources"] = {"limits": {"memory": "64Mi"}}
    if script == SERVE:
        container["readinessProbe"] = {"httpGet": {"port": PORT}, "periodSeconds": 2, "timeoutSeconds": 5}
    sources = [{"name": name, **source} for name, source in (volumes or {}).items()]
    return {"containers": [container], "volumes": sources, "terminationGracePeriodSeconds": 2, **fields}


def template(name: str, spec: Object) -> Object:
    return {"metadata": {"labels": {"app": name}}, "spec": spec}


def deployment(name: str) -> Object:
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": template(name, pod_spec())}
    return manifest("apps/v1", "Deployment", name, spec=spec)


def network_policy(name: str, client: str) -> Object:
    rule = {"from": [{"podSelector": {"matchLabels": {"app": client}}}], "ports": [{"port": PORT}]}
    spec = {"podSelector": {"matchLabels": {"app": name}}, "ingress": [rule]}
    return manifest("networking.k8s.io/v1", "NetworkPolicy", name, spec=spec)


def definition(group: str) -> Object:
    size = {"type": "integer", "x-kubernetes-validations": [{"rule": f"self >= 0 || '{group}' == ''"}]}
    schema = {"type": "object", "properties": {"size": size}}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"kind": "Widget", "plural": "widgets"}
    spec = {"group": group, "scope": "Namespaced", "names": names, "versions": [version]}
    return manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"widgets.{group}", None, spec=spec)


def viewer_binding(name: str) -> Object:
    """Lets the service account `name` read its namespace, which has the same name."""
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}
    subjects = [{"kind": "ServiceAccount", "name": name, "namespace": name}]
    return manifest("rbac.authorization.k8s.io/v1", "RoleBinding", name, name, roleRef=role, subjects=subjects)
