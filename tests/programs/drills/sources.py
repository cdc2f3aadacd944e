"""The program of an application's parts, and their sources: the objects of a chart, and a Compose file."""

from comparison.values import Object

from . import manifests
from .manifests import PORT, new
from .needs import Part
from .plan import IMAGE

# Each program responds with its address. This one first calls all of NEEDS.
SERVE = f"#!/bin/sh\nADDRESS=$(hostname -i) exec httpd -f -p {PORT} -h /www\n"
RESPOND = f"""#!/bin/sh
for name in $NEEDS; do
    timeout 3 wget -qO /dev/null http://$name:{PORT}/ || exec printf 'Status: 503 Service Unavailable\\r\\n\\r\\n'
done
printf 'Content-Type: text/plain\\r\\n\\r\\n%s' $ADDRESS
"""
# Serves while it reaches QUORUM of the addresses of PEERS. A vote for each request would overload a busy machine.
MEMBER = f"""#!/bin/sh
cd /tmp
printf %s $(hostname -i) >address
httpd -p {PORT}
while sleep 1; do
    addresses=$(nslookup -type=a $PEERS | sed -n 's/^Address: //p')
    votes=$(for peer in $addresses; do nc -w 2 $peer {PORT} -e true 2>/dev/null && echo & done | wc -l)
    if [ $votes -lt $QUORUM ]; then rm -f index.html; else [ -e index.html ] || ln address index.html; fi
done
"""
FILES = {"/bin/serve": SERVE, "/www/cgi-bin/index.cgi": RESPOND, "/bin/member": MEMBER}


def chart_objects(part: Part, namespace: str, replicas: int) -> list[Object]:
    selector = {"app": part.name}
    (workload,) = manifests.objects(part, namespace, replicas, {})
    workload["metadata"]["annotations"] = part.own_annotations
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    container["command"] = ["member" if part.quorum else "serve"]
    objects = [workload]

    if part.quorum:
        peers = f"{part.name}-peers"
        variables = {"PEERS": f"{peers}.{namespace}.svc.cluster.local", "QUORUM": str(part.quorum)}
        container["env"] = [{"name": name, "value": value} for name, value in variables.items()]
        spec = {"selector": selector, "clusterIP": "None", "publishNotReadyAddresses": True, "ports": [{"port": PORT}]}
        objects.append(new("v1", "Service", peers, spec=spec))

    if part.budget:
        budget = part.budget | {"selector": {"matchLabels": selector}}
        objects.append(new("policy/v1", "PodDisruptionBudget", part.name, spec=budget))
    return objects


def compose_service(part: Part, replicas: int) -> Object:
    required = {name: True for name in part.needs} | {name: False for name in part.optional}
    service: Object = {
        "image": IMAGE,
        "command": ["serve"],
        "environment": {"NEEDS": " ".join(part.needs)},
        "expose": [str(PORT)],
        "restart": "always",
        "stop_grace_period": "1s",
        "depends_on": {name: {"condition": "service_started", "required": value} for name, value in required.items()},
        "deploy": {"replicas": replicas},
    }
    if part.has_claim:
        service["volumes"] = ["data:/data"]
    return service
