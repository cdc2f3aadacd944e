"""A developer without root follows the manual, and then makes ordinary mistakes, which `why` must explain.

The shell starts with a KUBECONFIG that selects another cluster, which must see no connection. FIRST_DAY_PARTS
selects some of `readme tutorial ci mistakes`.
"""

import json
import os
import re
import select
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException

from harness import Machine, Package, http, run, wait
from harness.images import BUSYBOX
from newcomer.mistakes import MISTAKES, make_mistakes
from newcomer.shell import Shell, scripts

BASE = [BUSYBOX]
NEEDS: list[Package] = []

SITE = "http://127.0.0.1:8100"
SHOP = "http://127.0.0.1:8200"
# The tutorial tells a reader who is too quick after a kill to try again.
PATIENT_CURL = 'curl() { command curl --fail --max-time 5 --retry 20 --retry-delay 1 --retry-all-errors "$@"; }\n'


def check(machine: Machine) -> str:
    shell = Shell(machine)
    other_cluster = socket.create_server(("127.0.0.1", 0))
    kubeconfig = machine.work / "work.yaml"
    kubeconfig.write_text(kubeconfig_of(other_cluster))

    parts = {"readme": readme, "tutorial": tutorial, "ci": ci_job, "mistakes": make_mistakes}
    for name in os.environ.get("FIRST_DAY_PARTS", "").split() or parts:
        shell.run(f"cd; unset PHALANX_DIR; export KUBECONFIG={kubeconfig}", keep=True)
        parts[name](shell)

        assert not select.select([other_cluster], [], [], 0)[0], f"the part {name} contacted the other cluster"

    return f"{len(MISTAKES)} mistakes, {run('buildah', '--version').partition(' (')[0]}"


def kubeconfig_of(server: socket.socket) -> str:
    clusters = [{"name": "work", "cluster": {"server": f"http://127.0.0.1:{server.getsockname()[1]}"}}]
    contexts = [{"name": "work", "context": {"cluster": "work", "user": "me"}}]
    users = [{"name": "me", "user": {}}]

    return json.dumps({"current-context": "work", "clusters": clusters, "contexts": contexts, "users": users})


def readme(shell: Shell) -> None:
    output = shell.run(scripts("README.md")["Run your own cluster"], keep=True)
    assert "deployment.apps/web created" in output, output
    assert ".phalanx/default" in shell.run("phalanx cluster list")

    shell.run("phalanx down --delete; [ ! -e ~/.phalanx/default ]")


def tutorial(shell: Shell) -> None:
    steps = scripts("docs/start/tutorial.md")
    # The binary under test stands in for this step.
    del steps["Install Phalanx"]

    expected = {
        "Deploy the application": [":30080"],
        "Send requests": ["web-"],
        "Look inside": ["web-"],
        "Deploy your own application": [SITE, "Hello"],
        "Release a change": [SITE, "Hello again"],
        "Release a bug": ["no database", "Hello again"],
        "Drill your application": ["down for about", f"{SHOP}/  down for"],
        "Fix the weakness": ["keeps serving", "was unplugged"],
    }

    for heading, script in steps.items():
        if heading.startswith("Release"):
            with constant_requests():
                output = shell.run(script, keep=True)
                wait("two good pods", lambda: site_pods(shell) == ["true", "true"])
        else:
            output = shell.run((PATIENT_CURL if heading.startswith("Kill") else "") + script, keep=True)

        for text in expected.pop(heading, []):
            assert text in output, f"the step {heading!r} did not print {text!r}:\n{output}"

        if heading == "Release a bug":
            shell.run("phalanx rollout undo deploy/site --to-revision 1")
            wait("the first build", lambda: http(SITE) == "Hello\n")

        if heading == "Fix the weakness":
            assert re.search(f"{SHOP}/  (kept serving|disturbed for)", output), output

    assert not expected, f"the tutorial lacks the steps {list(expected)}"


def site_pods(shell: Shell) -> list[str]:
    """Returns the readiness of each pod of the tutorial's site."""
    return shell.run("phalanx get pods -l phalanx.dev/compose-service=site -o jsonpath='{..ready}'").split()


@contextmanager
def constant_requests() -> Iterator[None]:
    """Fails if a request to the site fails meanwhile."""
    answers: Counter[str] = Counter()
    done = threading.Event()

    def visit() -> None:
        while not done.wait(0.01):
            try:
                answers[http(SITE)] += 1
            except (OSError, HTTPException) as error:
                answers[repr(error)] += 1

    visitor = threading.Thread(target=visit)
    visitor.start()
    try:
        yield
    finally:
        done.set()
        visitor.join()

    print(f"answers during a release: {dict(answers)}", flush=True)
    assert answers and all(answer.startswith("Hello") for answer in answers), "requests failed during a release"


def ci_job(shell: Shell) -> None:
    project = """
        mkdir -p job/deploy && cd job && cp "$(command -v busybox)" .
        printf 'FROM scratch\\nCOPY busybox /sleep\\nCMD ["/sleep", "600"]\\n' >Dockerfile
        echo '{apiVersion: v1, kind: Pod, metadata: {name: app}, spec: {containers: [{name: app, image: "app:ci"}]}}' \\
            >deploy/app.yaml
    """

    output = shell.run(project + scripts("docs/start/ci.md")["The job"] + "phalanx get pods")
    assert "Running" in output, output
