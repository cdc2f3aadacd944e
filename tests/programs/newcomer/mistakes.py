"""Ordinary ways to break an application, each in a namespace of its own.

`why` must name the cause. If it advises a command that changes something, that command must end the problem. Whether
the application works is judged by a request through its Ingress, not by `why`.
"""

import json
import re
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any

from harness import http, wait

from .shell import Shell

INGRESS = "http://127.0.0.1:18080"
APPLICATION = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: web, image: "site:1"}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8000}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
  - host: NAME.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
"""
SETUP = r"""
export PHALANX_DIR=~/mistakes KUBECONFIG=~/mistakes/kubeconfig
phalanx up --nodes 1 --detach

mkdir -p broken/bin broken/www && cd broken
cp "$(command -v busybox)" bin/sh
ln -s sh bin/httpd
echo works >www/index.html
printf '#!/bin/sh\r\nhttpd\r\n' >bin/windows && chmod +x bin/windows
printf 'FROM scratch\nCOPY . /\nCMD ["httpd", "-f", "-p", "8000", "-h", "/www"]\n' >Dockerfile
buildah build --tag site:1 --tag forgotten:1 .
phalanx image load site:1
"""
UNDO = "phalanx rollout undo deploy/web"
APPLY_AGAIN = "phalanx apply -f NAME.yaml"
RESTART = "phalanx delete pods --all"
# Advice with these commands only leads further.
READ_ONLY = ("why", "get", "describe", "status", "logs")


@dataclass(frozen=True)
class Mistake:
    name: str
    command: str
    # A regular expression for what `why` must say.
    cause: str
    # What a person does if `why` advises no command. With None, it must advise one.
    repair: str | None = UNDO
    subject: str = "deploy/web"
    affects_node: bool = False


def patch(subject: str, **spec: object) -> str:
    return f"phalanx patch {subject} -p {shlex.quote(json.dumps({'spec': spec}))}"


def pod(**fields: object) -> str:
    return patch("deploy/web", template={"spec": fields})


def container(**fields: object) -> str:
    return pod(containers=[{"name": "web", **fields}])


def edit(old: str, new: str) -> str:
    return f"sed 's/{old}/{new}/' NAME.yaml | phalanx apply -f -"


def create(kind: str, spec: str) -> str:
    return f"echo '{{apiVersion: v1, kind: {kind}, metadata: {{name: data}}, spec: {spec}}}' | phalanx create -f -"


CLAIM = "{storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}"
USE_CLAIM = pod(volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}])
USE_KEY = container(env=[{"name": "A", "valueFrom": {"secretKeyRef": {"name": "login", "key": "password"}}}])
MIGRATION = {"name": "migrate", "image": "site:1", "command": ["sh", "-c", "echo no such table; exit 1"]}

MISTAKES = [
    Mistake("not-loaded", container(image="forgotten:1"), "forgotten:1", None),
    Mistake("image-name", container(image="Site:1"), "Site:1"),
    Mistake("no-program", container(command=["gunicorn"]), "gunicorn"),
    Mistake("not-executable", container(command=["/www/index.html"]), "executable|[Pp]ermission"),
    Mistake("line-ends", container(command=["windows"]), "CRLF"),
    Mistake("crash", container(command=["sh", "-c", "echo DATABASE_URL is not set; exit 3"]), "DATABASE_URL"),
    Mistake("daemon", container(command=["httpd", "-p", "8000"]), "code 0"),
    Mistake("migration", pod(initContainers=[MIGRATION]), "no such table"),
    Mistake("root", container(securityContext={"runAsNonRoot": True}), "runAsNonRoot"),
    Mistake("probe", container(readinessProbe={"httpGet": {"path": "/health", "port": 8000}}), "404"),
    Mistake(
        "no-config",
        container(envFrom=[{"configMapRef": {"name": "settings"}}]),
        "settings",
        "phalanx create configmap settings",
    ),
    Mistake("no-key", f"phalanx create secret generic login --from-literal pasword=1; {USE_KEY}", "password"),
    Mistake("no-claim", USE_CLAIM, 'claim "data" not found'),
    Mistake(
        "no-class", f"{create('PersistentVolumeClaim', CLAIM)}; {USE_CLAIM}", "fast", f"{UNDO}; phalanx delete pvc data"
    ),
    Mistake("no-account", pod(serviceAccountName="robot"), "robot", None),
    Mistake("too-large", container(resources={"requests": {"cpu": "5000"}}), "(?i)cpu"),
    Mistake("node-selector", pod(nodeSelector={"disk": "ssd"}), "disk"),
    Mistake("limit", f"phalanx create quota none --hard pods=0; {RESTART}", "quota", "phalanx delete quota none"),
    Mistake("zero", "phalanx scale deploy/web --replicas 0", "0|zero", None),
    Mistake("on-hold", "phalanx rollout pause deploy/web; phalanx delete replicasets --all", "paused", None),
    Mistake("loopback", container(command=["httpd", "-f", "-p", "127.0.0.1:8000"]), "127.0.0.1", UNDO, "svc/web"),
    Mistake("target-port", edit("8000", "3000"), "3000.*8000|8000.*3000", APPLY_AGAIN, "svc/web"),
    Mistake("selector", patch("svc/web", selector={"app": "wbe"}), "wbe", APPLY_AGAIN, "svc/web"),
    Mistake("backend", edit("name: web, port", "name: wbe, port"), "wbe", APPLY_AGAIN, "ingress/web"),
    Mistake("backend-port", edit("number: 80", "number: 8000"), "8000", APPLY_AGAIN, "ingress/web"),
    Mistake(
        "other-class",
        patch("ingress/web", ingressClassName="traefik"),
        "traefik",
        patch("ingress/web", ingressClassName="phalanx"),
        "ingress/web",
    ),
    Mistake("closed", f"phalanx cordon n1; {RESTART}", "cordon", None, affects_node=True),
    Mistake("reserved", f"phalanx taint node n1 gpu:NoSchedule; {RESTART}", "gpu", None, "node/n1", affects_node=True),
]


def make_mistakes(shell: Shell) -> None:
    shell.run(SETUP, keep=True)
    trials = [Trial(shell, mistake) for mistake in MISTAKES]

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(Trial.attempt, [trial for trial in trials if not trial.mistake.affects_node]))
    for trial in trials:
        if trial.mistake.affects_node:
            trial.attempt()

    shell.run("phalanx down --now --delete")
    failed = [trial.mistake.name for trial in trials if not trial.has_passed]
    assert not failed, f"`why` did not help with {', '.join(failed)}"


@dataclass
class Trial:
    shell: Shell
    mistake: Mistake
    has_passed: bool = False

    def attempt(self) -> None:
        try:
            self.deploy()
            self.repair(self.make_mistake())
            self.has_passed = True
        except AssertionError as error:
            print(f"--- {self.mistake.name}: {error}", file=sys.stderr, flush=True)

    def deploy(self) -> None:
        self.run(f"cat >NAME.yaml <<'END'{APPLICATION}END\nphalanx create namespace NAME; {APPLY_AGAIN}")
        self.wait_until_well()

    def make_mistake(self) -> str:
        """Returns the advice."""
        self.run(self.mistake.command)
        wait("the site to fail", lambda: not self.answers())

        return str(wait("the cause", self.finding)["help"] or "")

    def repair(self, advice: str) -> None:
        commands = re.findall(r"`((?:phalanx|echo) .+?)`", advice)
        remedies = [command for command in commands if command.split()[1] not in READ_ONLY]

        if remedies:
            # As pasted, so it must name its namespace itself.
            self.shell.run(remedies[0])
        else:
            assert self.mistake.repair, f"no command is advised: {advice}"
            self.run(self.mistake.repair)

        self.wait_until_well()

    def finding(self) -> Any:
        obstacles = self.obstacles()
        cause = self.mistake.cause
        found = [
            one for one in obstacles if re.search(cause, f"{one['obstacle']} {one['lastWords']} {one['evidence']}")
        ]
        assert found, f"`why` does not say {cause!r}: {obstacles}"

        # Without an argument, it must find the problem by itself.
        overview = self.run("phalanx why")
        assert re.search(cause, overview), f"`why` without an argument does not say {cause!r}: {overview}"

        return found[0]

    def wait_until_well(self) -> None:
        def is_quiet() -> bool:
            obstacles = self.obstacles()
            assert not obstacles, f"a false alarm: {obstacles}"
            return True

        wait("the site to answer", self.answers)
        wait("`why` to find nothing", is_quiet)

    def obstacles(self) -> Any:
        return json.loads(self.run(f"phalanx why {self.mistake.subject} -o json 2>/dev/null"))[0]["obstacles"]

    def answers(self) -> bool:
        try:
            return http(INGRESS, {"Host": f"{self.mistake.name}.test"}) == "works\n"
        except (OSError, HTTPException):
            return False

    def run(self, script: str) -> str:
        """Runs a script in the mistake's namespace, for whose name it has NAME."""
        script = f'phalanx() {{ command phalanx -n NAME "$@"; }}\n{script}'

        return self.shell.run(script.replace("NAME", self.mistake.name))
