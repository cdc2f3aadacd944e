"""A server behind ufw and an agent behind firewalld work together once the remedies of `phalanx doctor` are applied."""

import json

from harness import Machine, run, wait
from harness.hosts import ROOT, DebianRoot, Host, Hosts
from harness.images import assemble

FIREWALLS = DebianRoot(*ROOT.names, "libpam-systemd", "ufw", "firewalld")
NEEDS = [FIREWALLS]
PODS = """
apiVersion: v1
kind: List
items:
""" + "".join(
    f"""
- apiVersion: v1
  kind: Pod
  metadata: {{name: {node}, labels: {{at: {node}}}}}
  spec:
    nodeName: {node}
    containers: [{{name: web, image: "busybox:1", command: [httpd, -f, -p, "8080", -h, /www]}}]
- apiVersion: v1
  kind: Service
  metadata: {{name: {node}}}
  spec: {{selector: {{at: {node}}}, ports: [{{port: 80, targetPort: 8080}}]}}
"""
    for node in ("server", "agent")
)
# The machines share a disk that may be nearly full.
EVICTION = "--eviction-hard 'nodefs.available<100Mi'"


def check(machine: Machine) -> str:
    assemble(machine.work / "layout", [], {"/www/index.html": "answer"})
    run("tar", "-C", machine.work / "layout", "-cf", machine.work / "image.tar", ".")
    with Hosts(machine, FIREWALLS) as hosts:
        server, agent = hosts.boot("server", "agent")
        server.run("systemctl disable --now firewalld && ufw allow 22/tcp && ufw --force enable")
        agent.run("systemctl start firewalld && firewall-cmd --state")
        for host in hosts.all:
            host.upload(machine.phalanx, "/opt/download")
            found = remedies(host)
            assert found, f"doctor does not notice the firewall of {host.name}"
            host.run("set -e; " + "; ".join(found))
            assert not remedies(host)

        server.run(f"/opt/download install server {EVICTION}")
        agent.run(f"/opt/download install agent --join-file - {EVICTION}", stdin=server.run("phalanx token create"))
        server.upload(machine.work / "image.tar", "/opt/image.tar")
        server.run("phalanx --kubeconfig /var/lib/phalanx/kubeconfig image load --name busybox:1 /opt/image.tar")
        server.run("phalanx apply -f -", stdin=PODS)
        pods_reach_each_other(server)
        server.run("ufw reload")
        agent.run("firewall-cmd --reload")
        pods_reach_each_other(server)
        return f"{server.run('ufw version').splitlines()[0]}, firewalld {agent.run('firewall-cmd --version').strip()}"


def remedies(host: Host) -> list[str]:
    findings = json.loads(host.run(f"/opt/download doctor {host.name} -o json", check=False))["findings"]
    return [one["remedy"] for one in findings if one["check"] == "firewall" and one["remedy"]]


def pods_reach_each_other(server: Host) -> None:
    for source, target in (("server", "agent"), ("agent", "server")):
        fetch = f"phalanx exec {source} -- timeout 5 busybox wget -qO- http://{target}/"
        wait(f"an answer from {target} to {source}", lambda: server.run(fetch) == "answer")
