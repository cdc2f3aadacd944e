"""Capabilities, and the other settings that confine a container."""

from comparison.values import Object

from ..draft import Container, Dice, Pod

CAPABILITIES = "status 'Cap...|NoNewPrivs'"
# Every machine that can run a node has these. Few names make it likely that `add` and `drop` overlap.
NAMES = ["ALL", "ALL", "CHOWN", "DAC_OVERRIDE", "NET_ADMIN", "NET_RAW", "SYS_ADMIN", "SYS_PTRACE"]


def capabilities(dice: Dice, pod: Pod, container: Container) -> None:
    def spell(name: str) -> str:
        return dice.pick(name, name, name, name.lower(), name.title())

    lists = {verb: list(map(spell, dice.some(NAMES, 3))) for verb in ("add", "drop") if dice.chance(0.8)}
    if "add" in lists and dice.chance(0.1):
        lists["add"].append(dice.pick("NET_BIND", "", "NET_RAW "))

    container.security["capabilities"] = lists
    container.observe(CAPABILITIES)


def confinement(dice: Dice, pod: Pod, container: Container) -> None:
    escalation: Object = dice.pick(
        {"privileged": True},
        {"privileged": True, "allowPrivilegeEscalation": True},
        {"privileged": False, "allowPrivilegeEscalation": False},
        {"allowPrivilegeEscalation": False},
        {"procMount": "Default"},
    )
    container.security |= escalation | dice.maybe(0.5, readOnlyRootFilesystem=[True, True, False])
    container.observe(CAPABILITIES, "access / /proc/sys /sys", "write /tmp new")

    if dice.chance(0.5):
        container.security["seccompProfile"] = {"type": dice.pick("RuntimeDefault", "Unconfined")}
        container.observe("status Seccomp")
