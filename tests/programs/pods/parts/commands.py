"""What a container runs, and where."""

from comparison.values import Object

from ..draft import REPORT, Container, Dice, Pod
from ..images import Entry, directory, link
from .environment import REFERENCES

WORDS = ["plain", "", "two words", "--flag=$(A)", "line\nbreak", "*", *REFERENCES]
DIRECTORIES = ["/", "/opt/app", "/opt/app/", "/new/work", "/srv/link", "/var/run/work", "/data/work", "/opt/../tmp"]


def working_directory(dice: Dice, pod: Pod, container: Container) -> None:
    # A directory cannot be created in a volume that is read-only.
    is_covered = any(mount["mountPath"] == "/data" for mount in container.mounts) and not container.may_fail
    choices = [path for path in DIRECTORIES if not (is_covered and path.startswith("/data"))]
    if container.may_fail:
        choices += ["/srv/file", "/srv/dangling"]

    container.image |= dice.maybe(0.6, WorkingDir=choices)
    container.fields |= dice.maybe(0.6, workingDir=choices)
    container.observe("pwd -P")
    if not container.mounts:
        container.observe("stat -c '%a %u:%g' .")


def command(dice: Dice, pod: Pod, container: Container) -> None:
    if dice.chance(0.6):
        container.fields["command"] = [REPORT]
        return

    def words() -> list[str]:
        return [dice.choice(WORDS) for _ in range(dice.randint(0, 3))]

    start = program(dice, container)
    image: Object
    fields: Object
    image, fields = dice.pick(
        ({"Entrypoint": start + words(), "Cmd": words()}, {}),
        ({"Entrypoint": start, "Cmd": words()}, {"args": words()}),
        ({"Entrypoint": dice.pick(None, []), "Cmd": start + words()}, {"command": []}),
        ({"Cmd": ["ignored"]}, {"args": start + words()}),
        ({"Entrypoint": ["ignored"], "Cmd": ["ignored"]}, {"command": start + words()}),
        ({"Entrypoint": ["ignored"]}, {"command": start, "args": words()}),
    )
    container.image |= image
    container.fields |= fields | dice.maybe(0.1, stdin=[True], stdinOnce=[True])
    container.observe("""printf 'argument [%s]\\n' "$0" "$@" """)


def program(dice: Dice, container: Container) -> list[str]:
    """Returns the first words of a command that runs the report."""
    if container.may_fail and dice.chance(0.4):
        container.files["opt/app/plain"] = Entry("#!/bin/sh\n")
        return [dice.pick("absent", "/opt/app", "/opt/app/plain", f"{REPORT} with words", f" {REPORT}")]

    if dice.chance(0.3):
        # The search must pass over what it cannot run.
        container.files["usr/local/bin/start"] = dice.pick(directory(), Entry("#!/bin/sh\n"))
        container.files["bin/start"] = link(REPORT)
        return ["start"]

    starts = [[REPORT], ["/opt//app/../app/report"], ["sh", REPORT], ["/bin/sh", "-c", f'exec {REPORT} "$@"', "zero"]]
    place = container.fields.get("workingDir") or container.image.get("WorkingDir") or "/"
    if place in ("/", "/opt/app"):
        starts += [["opt/app/report" if place == "/" else "./report"]] * 2
    return dice.choice(starts)
