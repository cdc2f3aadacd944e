"""A server behind ufw and an agent behind firewalld work together once the remedies of `phalanx doctor` are applied.

Until then, `status` names what the firewalls block. A host that is no node reaches only what is published.
"""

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
  spec: {{type: NodePort, selector: {{at: {node}}}, ports: [{{port: 80, targetPort: 8080}}]}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {{name: {node}}}
  spec:
    rules:
    - host: {node}.example
      http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: {node}, port: {{number: 80}}}}}}}}]}}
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
        visitors_reach_only_what_is_published(server, hosts.all)
        server.run("ufw reload")
        agent.run("firewall-cmd --reload")
        pods_reach_each_other(server)
        visitors_reach_only_what_is_published(server, hosts.all)

        for host, undo, problem in (
            (agent, "firewall-cmd --permanent --delete-policy=phalanx", "agent: the Ingress and node ports of server"),
            (agent, "firewall-cmd --permanent --remove-port=80/tcp", "agent: its firewall blocks the Ingress on 80/"),
            (server, "ufw delete allow 443/tcp", "server: its firewall blocks the Ingress on 443/"),
        ):
            host.run(undo + ("; firewall-cmd --reload" if host is agent else ""))
            wait(f"a report after {undo}", lambda: problem in server.run("phalanx status", check=False))
            host.run("set -e; " + "; ".join(remedies(host)))
            wait("a clean status", lambda: not complaints(server))
        return f"{server.run('ufw version').splitlines()[0]}, firewalld {agent.run('firewall-cmd --version').strip()}"


def remedies(host: Host) -> list[str]:
    findings = json.loads(host.run(f"/opt/download doctor {host.name} -o json", check=False))["findings"]
    return [one["remedy"] for one in findings if one["check"] == "firewall" and one["remedy"]]


def pods_reach_each_other(server: Host) -> None:
    for source, target in (("server", "agent"), ("agent", "server")):
        fetch = f"phalanx exec {source} -- timeout 5 busybox wget -qO- http://{target}/"
        wait(f"an answer from {target} to {source}", lambda: server.run(fetch) == "answer")


def complaints(server: Host) -> list[str]:
    lines = server.run("phalanx status", check=False).splitlines()
    return [line for line in lines if "agent: " in line or "server: " in line]


def visitors_reach_only_what_is_published(server: Host, nodes: list[Host]) -> None:
    def fetch(address: str, *flags: str) -> str:
        return run("curl", "--silent", "--max-time", "2", *flags, f"http://{address}/", check=False)

    for backend in ("server", "agent"):
        service = json.loads(server.run(f"phalanx get service {backend} -o json"))["spec"]
        pod = server.run(f"phalanx get pod {backend} -o jsonpath={{.status.podIP}}")
        node_port = service["ports"][0]["nodePort"]

        for node in nodes:
            site = ("--header", f"Host: {backend}.example")
            wait(f"the Ingress on {node.name} for {backend}", lambda: fetch(node.address, *site) == "answer")
            assert all(fetch(node.address, *site) == "answer" for _ in range(10))
            assert fetch(f"{node.address}:{node_port}") == "answer"

            for address, port in ((pod, 8080), (service["clusterIP"], 80)):
                run("ip", "route", "add", address, "via", node.address)
                assert not fetch(f"{address}:{port}"), f"{node.name} lets a neighbor through to {address}"
                run("ip", "route", "delete", address)
    assert not complaints(server)
