"""rsyslog, as a DaemonSet, collects its node's logs from /var/log/containers, through restarts and rotation."""

import re

from harness import Debian, Machine, wait

RSYSLOG = Debian("rsyslog")
NEEDS = [RSYSLOG]

CONFIG = r"""
global(workDirectory="/tmp")
module(load="imfile")
template(name="line" type="string" string="%$!metadata!filename% %msg%\n")
input(type="imfile" file="/var/log/containers/*_shop_*.log" tag="pod" addMetadata="on")
if $inputname == "imfile" then action(type="omfile" file="/tmp/collected" template="line")
"""

COLLECTOR = """
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: collector}
spec:
  selector: {matchLabels: {app: collector}}
  template:
    metadata: {labels: {app: collector}}
    spec:
      containers:
      - name: rsyslog
        image: rsyslog:1
        command: [rsyslogd, -n, -f, /etc/collector.conf]
        volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}]
      volumes: [{name: log, hostPath: {path: /var/log}}]
"""

# Runs until the file /tmp/exit appears.
TALKER = """
apiVersion: v1
kind: Pod
metadata: {name: on-NODE, namespace: shop, labels: {app: talker}}
spec:
  nodeName: NODE
  containers:
  - name: app
    image: rsyslog:1
    command: [sh, -c, "echo out; echo err >&2; until [ -e /tmp/exit ]; do sleep 0.2; done"]
"""
# The file's name, from which collectors take the pod and the container, and then a line in the CRI format.
LINE = re.compile(r"/var/log/containers/(\S+)_shop_app-([0-9a-f]{64})\.log \d{4}-\S+T\S+ (std(?:out|err)) F (.*)")


def check(machine: Machine) -> str:
    cluster = machine.cluster(nodes=2)
    cluster.image("rsyslog:1", RSYSLOG, files={"/etc/collector.conf": CONFIG})
    cluster.kubectl("create", "namespace", "shop")
    wait("the service account", lambda: cluster.get("--namespace=shop", "serviceaccount", "default"))
    # One pod is older than the collectors, and one is newer.
    cluster.apply(TALKER.replace("NODE", "n1"))
    cluster.ready("app=talker", namespace="shop")
    cluster.apply(COLLECTOR)
    collectors = {pod["spec"]["nodeName"]: pod["metadata"]["name"] for pod in cluster.ready("app=collector", 2)}
    cluster.apply(TALKER.replace("NODE", "n2"))
    cluster.ready("app=talker", 2, namespace="shop")

    def collected(node: str) -> list[tuple[str, ...]]:
        return LINE.findall(cluster.exec(collectors[node], "grep", "-v", "filler", "/tmp/collected"))

    def container(node: str) -> str:
        status = cluster.get("--namespace=shop", "pod", f"on-{node}")["status"]["containerStatuses"][0]
        return str(status["containerID"].split("://")[1])

    def expect(node: str, stream: str, text: str) -> None:
        def probe() -> bool:
            line, lines = (f"on-{node}", container(node), stream, text), collected(node)
            assert lines.count(line) == 1, f"expected {line} once in {lines}"
            return True

        wait(f"the line {text!r} from {node}", probe, timeout=60)

    for node in collectors:
        expect(node, "stdout", "out")
        expect(node, "stderr", "err")
        assert {line[0] for line in collected(node)} == {f"on-{node}"}, f"{node} shows the logs of another node"

    first = container("n1")
    cluster.exec("on-n1", "touch", "/tmp/exit", namespace="shop")
    wait("a restart", lambda: container("n1") != first)
    expect("n1", "stdout", "out")

    fill = 'yes "$(printf filler%04000d 0)" | head -n 3000 > /proc/1/fd/1'
    cluster.exec("on-n2", "sh", "-c", fill, namespace="shop")
    wait("a rotated log", lambda: cluster.exec(collectors["n2"], "sh", "-c", "ls /var/log/pods/shop_*/app/0.log.*"))
    cluster.exec("on-n2", "sh", "-c", "echo rotated > /proc/1/fd/1", namespace="shop")
    expect("n2", "stdout", "rotated")

    cluster.kubectl("delete", "--namespace=shop", "pod", "on-n1", "--grace-period=1")
    wait("the links' removal", lambda: "on-n1" not in cluster.exec(collectors["n1"], "ls", "/var/log/containers"))
    return f"rsyslog {RSYSLOG.version('rsyslog')}"
