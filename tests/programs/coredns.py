"""CoreDNS replaces the built-in resolver in both ways that the manual describes, and is replaced by it again."""

from harness import Conda, Machine, wait

COREDNS = Conda("coredns")
NEEDS = [COREDNS]

# Only CoreDNS knows the name in `hosts`, so it shows which resolver has answered.
COREFILE = """
.:53 {
    errors
    log
    ready
    hosts {
        192.0.2.7 only.coredns.test
        fallthrough
    }
    kubernetes cluster.local in-addr.arpa
}
"""

MANIFESTS = """
apiVersion: v1
kind: ServiceAccount
metadata: {name: coredns, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: coredns}
rules:
- {apiGroups: [""], resources: [endpoints, services, pods, namespaces], verbs: [list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: coredns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: coredns}
subjects: [{kind: ServiceAccount, name: coredns, namespace: kube-system}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: coredns, namespace: kube-system}
spec:
  selector: {matchLabels: {k8s-app: coredns}}
  template:
    metadata: {labels: {k8s-app: coredns}}
    spec:
      serviceAccountName: coredns
      dnsPolicy: Default
      containers:
      - name: coredns
        image: coredns:1
        command: [coredns, -conf, /etc/Corefile]
        readinessProbe: {httpGet: {path: /ready, port: 8181}, periodSeconds: 1}
        securityContext: {readOnlyRootFilesystem: true, capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}}
---
apiVersion: v1
kind: Service
metadata: {name: clients}
spec: {clusterIP: None, selector: {app: client}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec: {containers: [{name: client, image: "coredns:1", command: [sleep, "3600"]}]}
"""

OWN_SERVICE = """
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec:
  clusterIP: 10.96.0.10
  selector: {k8s-app: coredns}
  ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53, protocol: TCP}]
"""


def check(machine: Machine) -> str:
    cluster = machine.cluster(nodes=2)
    cluster.image("coredns:1", COREDNS, files={"/etc/Corefile": COREFILE})
    cluster.apply(MANIFESTS)
    cluster.ready("k8s-app=coredns", namespace="kube-system")
    clients = {pod["metadata"]["name"]: pod["status"]["podIP"] for pod in cluster.ready("app=client", 2)}

    def system(*arguments: str) -> str:
        return cluster.kubectl("--namespace=kube-system", *arguments)

    def resolve(pod: str, name: str) -> set[str]:
        answer = cluster.kubectl("exec", pod, "--", "nslookup", "-type=a", f"{name}.", check=False)
        return {line.split()[1] for line in answer.partition("Name:")[2].splitlines() if line.startswith("Address")}

    def expect(*, coredns: bool) -> None:
        names = {
            "only.coredns.test": {"192.0.2.7"} if coredns else set(),
            "kubernetes.default.svc.cluster.local": {"10.96.0.1"},
            "kube-dns.kube-system.svc.cluster.local": {"10.96.0.10"},
            "clients.default.svc.cluster.local": set(clients.values()),
        }
        resolver = "CoreDNS" if coredns else "the built-in resolver"
        for pod in clients:
            for name, addresses in names.items():
                wait(f"{resolver} to resolve {name} in {pod}", lambda: resolve(pod, name) == addresses, timeout=60)

    expect(coredns=False)
    system("patch", "service/kube-dns", '--patch={"spec": {"selector": {"k8s-app": "coredns"}}}')
    expect(coredns=True)
    system("delete", "service/kube-dns")
    expect(coredns=False)

    system("create", "configmap", "kube-dns", "--from-literal=service=false")
    wait("the built-in Service's removal", lambda: not system("get", "service/kube-dns", "--ignore-not-found"))
    cluster.kubectl("create", "--filename=-", stdin=OWN_SERVICE)
    expect(coredns=True)
    system("scale", "deployment/coredns", "--replicas=0")
    expect(coredns=False)
    return f"CoreDNS {COREDNS.version('coredns')}"
