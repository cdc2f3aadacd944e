"""Prometheus, as a pod, discovers and scrapes the API server, each node's kubelet port, and annotated pods."""

import json
from urllib.parse import urlencode

from harness import ADDRESS, Conda, Machine, http, wait

PROMETHEUS = Conda("prometheus")
NEEDS = [PROMETHEUS]

CONFIG = """
global: {scrape_interval: 3s}
scrape_configs:
- job_name: api
  scheme: https
  authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
  tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
  kubernetes_sd_configs: [{role: endpoints}]
  relabel_configs: [{action: keep, source_labels: [__meta_kubernetes_service_name], regex: kubernetes}]
- &node
  job_name: kubelet
  scheme: https
  authorization: *token
  tls_config: {insecure_skip_verify: true}
  kubernetes_sd_configs: [{role: node}]
- {<<: *node, job_name: cadvisor, metrics_path: /metrics/cadvisor}
- {<<: *node, job_name: resource, metrics_path: /metrics/resource}
- job_name: pods
  kubernetes_sd_configs: [{role: pod}]
  relabel_configs:
  - {action: keep, source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape], regex: "true"}
  - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
"""

MANIFESTS = """
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus}
rules:
- {apiGroups: [""], resources: [nodes, nodes/metrics, pods, services, endpoints], verbs: [get, list, watch]}
- {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus, labels: {app: prometheus}}
spec:
  nodeName: n1
  serviceAccountName: prometheus
  containers:
  - name: prometheus
    image: prometheus:1
    command: [prometheus, --config.file=/etc/prometheus.yaml, --storage.tsdb.path=/data]
    readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 1}
"""

# Serves one metric, and wants more CPU than its limit.
BUSY = """
apiVersion: v1
kind: Pod
metadata: {name: busy, annotations: {prometheus.io/scrape: "true"}}
spec:
  nodeName: n2
  terminationGracePeriodSeconds: 1
  containers:
  - name: loop
    image: busybox:1
    command: [sh, -c, "echo answer 42 > /tmp/metrics; httpd -p 8080 -h /tmp; while :; do :; done"]
    ports: [{containerPort: 8080}]
    resources: {limits: {cpu: 50m, memory: 64Mi}}
"""
LOOP = '{job="cadvisor", instance="n2", namespace="default", pod="busy", container="loop", image!=""}'


def check(machine: Machine) -> str:
    cluster = machine.node("server", "--name=n1", f"--listen={ADDRESS}:7443", f"--api={ADDRESS}:6443")
    token = cluster.phalanx("token", "create").strip()
    agent = machine.node("agent", "--name=n2", f"--listen={ADDRESS}:7444", "--kubelet-port=10251", f"--join={token}")
    wait("the agent", lambda: cluster.get("node", "n2"))
    agent.image("busybox:1")
    cluster.image("prometheus:1", PROMETHEUS, files={"/etc/prometheus.yaml": CONFIG})
    cluster.apply(MANIFESTS)
    [pod] = cluster.ready("app=prometheus")
    api = f"http://{pod['status']['podIP']}:9090/api/v1"

    def expect(query: str) -> None:
        def probe() -> bool:
            if json.loads(http(f"{api}/query?{urlencode({'query': query})}"))["data"]["result"]:
                return True
            targets = json.loads(http(f"{api}/targets"))["data"]["activeTargets"]
            raise AssertionError([(target["scrapeUrl"], target["health"], target["lastError"]) for target in targets])

        wait(query, probe, timeout=60)

    expect('up{job="api"} == 1')
    for job in ("kubelet", "cadvisor", "resource"):
        expect(f'sum(up{{job="{job}"}}) == 2')
    assert ":10250/metrics/cadvisor" in http(f"{api}/targets"), "no node is scraped on port 10250"

    cluster.apply(BUSY)
    expect('answer{pod="busy"} == 42')
    # The expression of kube-prometheus' alert CPUThrottlingHigh.
    throttled = f"increase(container_cpu_cfs_throttled_periods_total{LOOP}[20s])"
    periods = f"increase(container_cpu_cfs_periods_total{LOOP}[20s])"
    expect(f"{throttled} / {periods} > 0.25 <= 1")
    expect(f"container_cpu_cfs_throttled_seconds_total{LOOP} > 0")
    expect(f"rate(container_cpu_usage_seconds_total{LOOP}[20s]) > 0.01 < 0.08")
    expect(f"container_memory_working_set_bytes{LOOP} > 0 < 64 * 2^20")
    expect(f"container_memory_cache{LOOP}")
    expect('container_network_receive_bytes_total{pod="busy"} > 0')
    expect('pod_memory_working_set_bytes{job="resource", pod="busy"} > 0')

    cluster.kubectl("delete", "pod", "busy")
    expect('absent(up{pod="busy"})')
    return f"Prometheus {PROMETHEUS.version('prometheus')}"
