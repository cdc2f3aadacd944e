"""The files of an image's layers, and those that the node supplies."""

from ..draft import Container, Dice, Pod, Role
from ..images import Entry, Layer, directory, hard_link, link

# Every generated image has these in a layer below its own.
LOWER: Layer = {
    "opt": directory(),
    "opt/app": directory(),
    "opt/old": directory(0o775, gid=50),
    "opt/old/a": "lower",
    "opt/old/dir": directory(),
    "opt/old/dir/b": "lower",
    "opt/old/link": link("dir"),
    "srv": directory(),
    "srv/full": directory(0o775, uid=1000),
    "srv/full/hidden": "of the image",
    "srv/target": directory(),
    "srv/link": link("target"),
    "srv/dangling": link("/srv/nowhere"),
    "srv/file": "of the image",
    "srv/linked": "of the image",
    "srv/file-link": link("/srv/linked"),
}
SETUID = Entry("upper", 0o6755, uid=1000660000)
CHANGES: list[Layer] = [
    {"opt/old/.wh.a": ""},
    {"opt/old/.wh.dir": "", "opt/old/.wh.absent": ""},
    {"opt/old/dir/.wh..wh..opq": "", "opt/old/dir/c": "upper"},
    {"opt/old/a": directory(0o711), "opt/old/a/inside": "upper"},
    {"opt/old/dir": "now a file"},
    {"opt/old/link": directory(), "opt/old/link/d": "upper"},
    {"opt/old/dir": directory(0o2770, uid=1000, gid=50)},
    {"./opt/old/x": SETUID, "opt/old/y": hard_link("./opt/old/x", SETUID)},
    {"/opt/old/new/deep/z": "upper", "opt/old/new": directory(0o750, uid=1000)},
    {"opt/old/grüße " + "n" * 100: "upper"},
]
# Images often have their own, which the node must cover.
STANDARD: list[Layer] = [
    {},
    {"etc/hosts": "192.0.2.200 of-image\n", "etc/resolv.conf": "nameserver 192.0.2.201\n", "etc/hostname": "built\n"},
    {"etc/resolv.conf": link("../run/systemd/resolve/stub-resolv.conf"), "etc/hostname": link("/no-name")},
    {"dev": directory(), "dev/null": "not a device", "dev/shm": link("/run/shm"), "proc/old": "", "sys/old": ""},
]


def layers(dice: Dice, pod: Pod, container: Container) -> None:
    container.files |= dice.choice(CHANGES)
    container.observe("show /opt/old")


def standard(dice: Dice, pod: Pod, container: Container) -> None:
    container.files |= dice.choice(STANDARD)
    container.observe("show /etc/hostname", "show /dev/null", "grep -c 192.0.2.20 /etc/hosts /etc/resolv.conf", "umask")
    container.observe("write /etc/hosts", "write /etc/hostname", "write /etc/resolv.conf", "write /dev/termination-log")

    if container.role is Role.MAIN and not pod.spec.get("hostIPC"):
        container.observe("size /dev/shm", "write /dev/shm new")
