"""Exit codes, restarts, last output and termination messages."""

from ..draft import SYNC, Container, Dice, Pod, Role

MESSAGES = ["printf ''", "echo done", r"printf ' two\n\nlines '", "printf 'grüße'", "seq 2000", "seq 700"]
OUTPUTS = ["true", "printf 'no newline'", r"printf '\n\nblank\n\n'", "seq 9000 | tr -d '\\n'; echo", "echo '\tgrüße'"]


def termination(dice: Dice, pod: Pod, container: Container) -> None:
    if container.role is Role.SIDECAR or container.ending:
        return

    container.fields |= dice.maybe(
        0.5,
        terminationMessagePath=["/tmp/new/message", "/srv/linked", "/var/run/message", "/dev/other", "message"],
        terminationMessagePolicy=["FallbackToLogsOnError"],
    )
    path = container.fields.get("terminationMessagePath", "/dev/termination-log")
    if dice.chance(0.6):
        container.ending.append(f"{dice.choice(MESSAGES)} >/{path}")
    if "terminationMessagePolicy" in container.fields:
        # The message may be the end of the log, which must not reach back to the observations.
        container.ending.append(dice.pick("seq 81", "seq 800 | xargs", "seq 800 | xargs"))
    container.ending.append(dice.choice(OUTPUTS))

    if container.role is Role.MAIN:
        container.ending.append(f"exit {dice.pick(0, 1, 2, 127, 137, 255)}")


def restart(dice: Dice, pod: Pod, container: Container) -> None:
    """The container fails once, and then reports what its first run has left."""
    if container.role is not Role.MAIN or container.ending or container.may_fail:
        return

    pod.spec["restartPolicy"] = "OnFailure"
    container.observe("show /tmp", "write /tmp first")
    container.ending.append(f"if mkdir {SYNC}/ran; then exit 1; fi")
