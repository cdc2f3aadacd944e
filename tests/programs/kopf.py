"""An operator written with kopf, as a pod: handlers, status, finalizers, owned objects and a restart."""

from harness import Conda, Machine, wait

KOPF = Conda("python=3.11", pip=["kopf", "kubernetes"])
NEEDS = [KOPF]

OPERATOR = """
import kopf
import kubernetes

kubernetes.config.load_incluster_config()
core = kubernetes.client.CoreV1Api()

@kopf.on.create("greetings")
def created(name, namespace, spec, **_):
    child = {"metadata": {"name": name}, "data": {"text": spec["text"]}}
    kopf.adopt(child)
    return {"child": core.create_namespaced_config_map(namespace, child).metadata.uid}

@kopf.on.update("greetings", field="spec.text")
def updated(name, namespace, new, **_):
    core.patch_namespaced_config_map(name, namespace, {"data": {"text": new}})

@kopf.on.delete("greetings")
def deleted(name, namespace, **_):
    core.create_namespaced_config_map(namespace, {"metadata": {"name": f"{name}-farewell"}})
"""

MANIFESTS = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: greetings.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Greeting, plural: greetings}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {text: {type: string, default: hello}}}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: operator}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: operator}
rules:
- {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list, watch]}
- {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
- {apiGroups: [""], resources: [configmaps, events], verbs: [create, patch]}
- {apiGroups: [example.com], resources: [greetings, greetings/status], verbs: [list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: operator}
subjects: [{kind: ServiceAccount, name: operator, namespace: default}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: operator}
spec:
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      serviceAccountName: operator
      containers:
      - name: operator
        image: operator:test
        command: [kopf, run, --standalone, --all-namespaces, /handlers.py]
        securityContext: {runAsUser: 1000}
"""


def check(machine: Machine) -> str:
    cluster = machine.cluster()
    cluster.image("operator:test", KOPF, files={"/handlers.py": OPERATOR})
    cluster.apply(MANIFESTS)
    cluster.kubectl("wait", "--for=condition=Established", "crd/greetings.example.com")

    cluster.apply("---\n{apiVersion: example.com/v1, kind: Greeting, metadata: {name: first}, spec: {}}")
    uid = wait("the handler's result", lambda: cluster.get("greeting", "first")["status"]["created"]["child"])
    child = cluster.get("configmap", "first")
    assert (child["metadata"]["uid"], child["data"]) == (uid, {"text": "hello"}), child

    cluster.kubectl("patch", "greeting", "first", "--type=merge", '--patch={"spec": {"text": "welcome"}}')
    wait("the update", lambda: cluster.get("configmap", "first")["data"] == {"text": "welcome"})

    # The finalizer keeps the object until the operator is back.
    cluster.kubectl("scale", "deployment/operator", "--replicas=0")
    wait("the operator to stop", lambda: not cluster.get("pods")["items"])
    cluster.kubectl("delete", "greeting", "first", "--wait=false")
    assert cluster.get("greeting", "first")["metadata"]["deletionTimestamp"]
    cluster.kubectl("scale", "deployment/operator", "--replicas=1")
    wait("the deletion handler", lambda: cluster.get("configmap", "first-farewell"))
    cluster.kubectl("wait", "--for=delete", "--timeout=120s", "greeting/first", "configmap/first")
    return f"kopf {KOPF.version('kopf')}"
