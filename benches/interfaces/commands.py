"""The rows. `inputs.py` has the files and objects that they name, and `world.py` the variables and shell functions."""

from timing import Row


def own(line: str, before: str = "", after: str = "", *, grows: bool = True, peer: str = "") -> Row:
    return Row(line, f"phalanx {line}", peer, grows, before, after)


def both(line: str, before: str = "", after: str = "", *, grows: bool = True) -> Row:
    """A command that kubectl has too. Both clients use the same server."""
    return own(line, before, after, grows=grows, peer=f"kubectl {line}")


def verdict(line: str, *, grows: bool = True) -> Row:
    """A command that exits with 1 if its report has a problem. After an error, it has printed none."""
    return Row(line, f"phalanx {line} >report || test -s report", grows=grows)


def through(line: str, url: str) -> Row:
    """A download through a command that keeps running."""
    script = f"{line} & until curl -sf {url}; do kill -0 $!; sleep 0.01; done; kill $!; wait"
    return Row(line, f"phalanx {script}", f"kubectl {script}")


def route(path: str, *, grows: bool = True) -> Row:
    return Row(f"GET {path}", f"route '{path}'", grows=grows)


def operation(name: str, request: str, after: str = "", *, grows: bool = False) -> Row:
    """`request` prints the body."""
    return Row(f"POST {name}", f"operate {name}", grows=grows, before=f"{request} >request.json", after=after)


CREATE = "phalanx apply -f drafts.yaml"
DELETE = "phalanx delete -f drafts.yaml --ignore-not-found"
ROLLED_OUT = "phalanx rollout status -n apps deployment/web"
FIRST_NODE = "$(phalanx get pods -n apps -l app=web -o 'jsonpath={.items[0].spec.nodeName}')"
AVAILABLE = "phalanx wait -n apps deployments --all --for=condition=Available --timeout=10m"
UNCORDON = f'phalanx uncordon "$(cat node)"; {AVAILABLE}'
LABEL_LATER = "sleep 1; date -u +%FT%TZ >moment; sleep 1; phalanx label -n drafts deployments --all later=yes"
LABELED = "phalanx get -n drafts deployments -l later -o name"
# No earlier backup has these bytes.
NEW_DATA = r"""tr '\0-\377' '\1-\377\0' <"$(volume)/data" >next; mv next "$(volume)/data"; volume >path"""

READING = [
    both("version --client", grows=False),
    both("get -n apps deployment web", grows=False),
    both("get pods -A"),
    both("get pods -A -o wide --sort-by=.metadata.name"),
    both("get pods -A -o json"),
    both("get pods -A -o yaml"),
    both("get pods -A -o 'jsonpath={.items[*].spec.nodeName}'"),
    both("get -n apps all"),
    both("get -f apps.yaml"),
    both("describe -n apps deployment web", grows=False),
    both("describe -n apps deployments"),
    both("describe -n apps replicasets"),
    both("describe -n apps pods"),
    both("describe -n apps services"),
    both("describe -n apps ingresses"),
    both("describe nodes"),
    both("events -n apps"),
    both("top nodes"),
    both("top pods -A"),
    both("wait -n apps deployments --all --for=condition=Available --timeout=10m"),
    both("rollout status -n apps deployment/web", grows=False),
    both("rollout history -n apps deployment/web", grows=False),
    both("diff -f apps.yaml -l app!=web"),
    both("kustomize ."),
    both("explain deployment.spec --recursive", grows=False),
    both("auth can-i --list", grows=False),
    both("api-resources", grows=False),
    both("api-versions", grows=False),
    both("cluster-info", grows=False),
    both("config view", grows=False),
    own("convert -f project", peer="docker-compose --project-directory project config"),
    own("status", grows=False),
    own("tree"),
    own("why -n apps deployment/web", grows=False),
    verdict("why -A"),
    own("history -n apps deployment/web", grows=False),
    own("diff -n apps --from 1s -l set=apps"),
    own("drill"),
    verdict("check"),
    verdict("doctor", grows=False),
    own("kubeconfig", grows=False),
    own("completions bash", grows=False),
    own("actors", grows=False),
    own("encryption --dir $CLUSTER"),
]

STREAMS = [
    both("exec tool-0 -- true", grows=False),
    both("exec tool-0 -- cat /volume/data >copy", after="cmp data copy; rm copy"),
    both("exec -i tool-0 -- sh -c 'cat >/volume/copy' <data", after='cmp data "$(volume)/copy"; rm "$(volume)/copy"'),
    both("cp tool-0:/volume/data copy", after="cmp data copy; rm copy"),
    both("cp data tool-0:/volume/copy", after='cmp data "$(volume)/copy"; rm "$(volume)/copy"'),
    both("logs tool-0 >copy", after='test "$(wc -l <copy)" = $LOG_LINES'),
    both("logs tool-0 --tail=10", grows=False),
    through("port-forward tool-0 18080:8080", "http://127.0.0.1:18080/data"),
    through("proxy --port=18001", "http://127.0.0.1:18001/api/v1/pods"),
]

WRITING = [
    both("apply -f one.yaml", after="phalanx delete -f one.yaml", grows=False),
    Row("apply -f drafts.yaml, unchanged", CREATE, "kubectl apply -f drafts.yaml"),
    both("apply -f drafts.yaml --prune -l set=drafts"),
    both("apply -f drafts.yaml --server-side --force-conflicts"),
    both("replace -f drafts.yaml"),
    both("delete -f drafts.yaml", after=CREATE),
    both("create -f drafts.yaml", DELETE),
    both("apply -f drafts.yaml", DELETE),
    both("label -n drafts deployments --all --overwrite run=$$"),
    both("annotate -n drafts deployments --all --overwrite run=$$"),
    both("set env -n drafts deployments --all RUN=$$", after=":"),
    both("rollout restart -n drafts deployments", "sleep 1", ":"),
    own("rollback -n drafts deployments --all --to $(cat moment)", LABEL_LATER, f'test -z "$({LABELED})"'),
    both("""patch -n drafts configmap web -p '{"data": {"RUN": "'$$'"}}'""", grows=False),
    both("scale -n apps deployment/web --replicas=6", "phalanx scale -n apps deployment/web --replicas=2", grows=False),
    both("rollout undo -n apps deployment/web", ROLLED_OUT, ROLLED_OUT, grows=False),
    both("expose -n drafts deployment/web --name=new", after="phalanx delete -n drafts service new", grows=False),
    both("autoscale -n drafts deployment/web --max=3", after="phalanx delete -n drafts hpa web", grows=False),
    both("run once --image=busybox:1 --restart=Never --rm -i -- true", grows=False),
    both("taint nodes --all trial:PreferNoSchedule", after="phalanx taint nodes --all trial-"),
    both("cordon -l phalanx.dev/simulated", after="phalanx uncordon -l phalanx.dev/simulated"),
    both("uncordon -l phalanx.dev/simulated", "phalanx cordon -l phalanx.dev/simulated"),
    both("drain $(cat node)", f"echo {FIRST_NODE} >node", UNCORDON, grows=False),
    own("apply -f project", after="phalanx delete -f project"),
    own("apply -f project --progress", after="phalanx delete -f project"),
    own("apply -f drafts.yaml --progress"),
    own("token create --dir $CLUSTER", grows=False),
]

PATH = '"path": "/apis/apps/v1/namespaces/apps/deployments/web"'
GENERATION = "$(phalanx get -n apps deployment web -o 'jsonpath={.metadata.generation}')"
CHANGE = f"""printf '{{{PATH}, "generation": %s}}' {GENERATION}"""
AS_TEXT = """python3 -c 'import json, sys; print(json.dumps({"text": sys.stdin.read(), "namespace": "drafts"}))'"""

CONSOLE = [
    route("/console/main.js", grows=False),
    route("/api/v1/pods"),
    route("/phalanx/v1/status", grows=False),
    route("/phalanx/v1/tree"),
    route("/phalanx/v1/why/apis/apps/v1/namespaces/apps/deployments/web", grows=False),
    *(operation(name, f"echo '{{{PATH}}}'") for name in ("show", "history", "rollout", "revisions")),
    *(operation(name, CHANGE, ROLLED_OUT) for name in ("restart", "undo")),
    operation("apply", f"{AS_TEXT} <drafts.yaml", grows=True),
    operation("drain-plan", f"""printf '{{"node": "%s"}}' {FIRST_NODE}"""),
]

DATA = [
    own("image load --name loaded:1 layout", after="phalanx image rm loaded:1", grows=False),
    own("image ls", grows=False),
    own("image prune --dry-run"),
    own("backup --dir $CLUSTER cluster.backup"),
    own("rehearse cluster.backup --passphrase-file passphrase", "phalanx backup --dir $CLUSTER cluster.backup"),
    own("volume list -A", grows=False),
    own("volume backup data-tool-0", NEW_DATA, peer='restic backup "$(cat path)"'),
    own("volume backups", grows=False),
    own("volume verify data-tool-0", peer="restic check --read-data"),
    own("volume restore data-tool-0 --replace", peer="rm -rf restored; restic restore latest --target restored"),
    own("volume move data-tool-0 --to n1", after="phalanx volume move data-tool-0 --to n2"),
    own("up --dir other --detach --runtime=process --nodes=$SCALE; phalanx down --dir other", after="rm -r other"),
]

# The later groups change what the earlier ones check.
ROWS = [*READING, *STREAMS, *WRITING, *CONSOLE, *DATA]

UNTIMED = {
    **dict.fromkeys(["agent", "console", "demo-server", "server", "simulate"], "it runs until it is stopped"),
    **dict.fromkeys(["attach", "debug", "edit", "watch"], "it is interactive"),
    **dict.fromkeys(["bench", "chaos", "demo"], "it measures or injects faults itself"),
    **dict.fromkeys(["cluster", "install", "node", "shutdown", "uninstall"], "it needs machines with systemd"),
    **dict.fromkeys(["authority", "recover", "restore"], "it cannot be repeated in the same cluster"),
    "certificate": "it is one write, like `patch`",
    "compose": "it starts one pod, like `run`",
    "down": "it is part of the row of `up`",
    "options": "it only prints, like `version --client`",
}
