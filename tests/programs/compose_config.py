"""`phalanx convert` gives each service what `docker compose config` resolves for it.

PHALANX_COMPOSE_PROJECTS can list the absolute paths of further projects' directories, separated by `:`.
"""

import json
import os
import sys
from pathlib import Path

from comparison.compose_facts import Converted, Docker, object_name, sharing
from comparison.compose_projects import PROJECTS
from harness import Conda, Machine, run

COMPOSE = Conda("docker-compose")
NEEDS = [COMPOSE]


def check(machine: Machine) -> str:
    for name in [name for name in os.environ if name.startswith("COMPOSE_")]:
        del os.environ[name]
    for project, files in PROJECTS.items():
        for name, text in files.items():
            path = machine.work / project / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text + "\n")

    further = [Path(path) for path in os.environ.get("PHALANX_COMPOSE_PROJECTS", "").split(":") if path]
    directories = [machine.work / project for project in PROJECTS] + further
    failed = 0
    services = 0
    for directory in directories:
        try:
            services += compare(machine.phalanx, directory)
        except AssertionError as error:
            print(f"{directory}: {error}", file=sys.stderr)
            failed += 1

    assert not failed, f"{failed} of {len(directories)} projects are refused or differ"
    return f"Docker Compose {COMPOSE.version('docker-compose')}: {len(directories)} projects, {services} services"


def compare(phalanx: Path, directory: Path) -> int:
    """Returns the number of services, all of which agree."""

    def output(*command: str | Path) -> str:
        return run(*command, cwd=directory, env={"PWD": str(directory)})

    config = [str(COMPOSE.bin("docker-compose")), "config", "--format=json"]
    # Docker writes each dollar sign twice, so that its output can be read again.
    model = json.loads(output(*config).replace("$$", "$"))
    docker = Docker(model, json.loads(output(*config, "--no-path-resolution")), directory)
    theirs = {object_name(name): docker.facts(name) for name in model["services"]}
    ours = Converted(json.loads(output(phalanx, "convert", "-o", "json"))["items"]).services()
    assert theirs.keys() == ours.keys(), f"Docker has the services {sorted(theirs)}, and Phalanx {sorted(ours)}"

    differences = []
    for name, facts in theirs.items():
        for fact in sorted(facts.keys() | ours[name].keys()):
            if facts.get(fact) != ours[name].get(fact):
                pair = f"{facts.get(fact)!r:.200} with Docker, {ours[name].get(fact)!r:.200} with Phalanx"
                differences.append(f"\n  {name}: {fact}: {pair}")
    assert not differences, "".join(differences)
    assert sharing(theirs) == sharing(ours), f"volumes: {sharing(theirs)} with Docker, {sharing(ours)} with Phalanx"
    return len(theirs)
