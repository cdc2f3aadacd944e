"""Traefik as an ingress controller behind a LoadBalancer Service, as in k3s."""

import ssl
from typing import Any
from urllib.request import urlopen

from harness import Conda, Machine, http, wait
from harness.certificates import OPENSSL, self_signed

TRAEFIK = Conda("traefik")
NEEDS = [TRAEFIK, OPENSSL]
BALANCER = "192.0.2.240"

CONTROLLER = """
{apiVersion: v1, kind: ServiceAccount, metadata: {name: traefik}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik}
rules:
- {apiGroups: [""], resources: [services, secrets, nodes], verbs: [get, list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
- {apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [get, list, watch]}
- {apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik}
subjects: [{kind: ServiceAccount, name: traefik, namespace: default}]
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: Service
metadata: {name: traefik}
spec:
  type: LoadBalancer
  selector: {app: traefik}
  ports: [{name: web, port: 80, targetPort: web}, {name: websecure, port: 443, targetPort: websecure}]
---
apiVersion: v1
kind: Pod
metadata: {name: traefik, labels: {app: traefik}}
spec:
  serviceAccountName: traefik
  containers:
  - name: traefik
    image: traefik:test
    command:
    - traefik
    - --global.checkNewVersion=false
    - --ping
    - --entryPoints.web.address=:8000
    - --entryPoints.websecure.address=:8443
    - --entryPoints.websecure.http.tls
    - --providers.kubernetesIngress.ingressEndpoint.publishedService=default/traefik
    ports: [{name: web, containerPort: 8000}, {name: websecure, containerPort: 8443}]
    readinessProbe: {httpGet: {path: /ping, port: 8080}, periodSeconds: 1}
    securityContext: {runAsUser: 1000, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
"""

SHOP = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: shop, image: "shop:test", command: [sh, -c, "hostname > /tmp/index.html; exec httpd -f -h /tmp"]}
---
{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {selector: {app: shop}, ports: [{port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  ingressClassName: traefik
  tls: [{hosts: [shop.test], secretName: shop}]
  rules:
  - host: shop.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]}
"""


def check(machine: Machine) -> str:
    cluster = machine.cluster(f"--load-balancer-addresses={BALANCER}/32")
    # Traefik needs the dynamic loader, which ldd lists only for programs with libraries, such as openssl.
    cluster.image("traefik:test", TRAEFIK, OPENSSL)
    cluster.image("shop:test")
    certificate, key = self_signed(machine.work, "shop.test")
    cluster.kubectl("create", "secret", "tls", "shop", "--cert", certificate, "--key", key)
    cluster.apply(f"{CONTROLLER}---{SHOP}")
    cluster.ready("app=traefik")

    published = wait("an address", lambda: cluster.get("ingress", "shop")["status"]["loadBalancer"]["ingress"])
    assert [entry["ip"] for entry in published] == [BALANCER], published
    with open("/etc/hosts", "a") as hosts:
        hosts.write(f"{BALANCER} shop.test\n")
    served_by(cluster.ready("app=shop", 2))

    trust = ssl.create_default_context(cafile=certificate)
    assert urlopen("https://shop.test/", context=trust, timeout=10).read().startswith(b"shop-")

    # Traefik follows the EndpointSlices.
    cluster.kubectl("rollout", "restart", "deployment/shop")
    cluster.kubectl("rollout", "status", "deployment/shop")
    served_by(cluster.ready("app=shop", 2))
    return f"Traefik {TRAEFIK.version('traefik')}"


def served_by(pods: list[Any]) -> None:
    names = {pod["metadata"]["name"] for pod in pods}
    wait(f"responses from {names}", lambda: {http("http://shop.test/").strip() for _ in range(10)} == names)
