"""The intended differences from a kubelet. Each is a rule here, and a row of the manual's table.

A rule rewrites the kubelet's behavior as Phalanx's, or removes a detail. It is applied to both outcomes, which must
then be equal. The check fails if no recorded pod needs a rule.
"""

import re
from collections.abc import Callable
from pathlib import Path

from comparison.values import Object

from .case import Case
from .images import PASSWD, Image
from .parts.volumes import absolute

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/differences.md"
HEADING = "## The node"

Rule = Callable[[Case, list[str]], list[str]]

READ_ONLY_SOURCES = {"configMap", "secret", "downwardAPI", "projected"}
SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
DANGLING = "/srv/dangling"
# The limits of the termination message of one container, and of all in a pod.
MESSAGE_BYTES = 4096
POD_MESSAGES_BYTES = 12288
# An entry of /etc/passwd that has a UID, and no absolute path as its sixth field.
HOMELESS = re.compile(r"^\w+:x:\d+(?!(:[^:\n]*){2}:/)(:|$)", re.MULTILINE)

RAN = ["phase Succeeded", "main: terminated Completed", "main| ran"]
REFUSED = ["phase Pending", "main: waiting CreateContainerError"]
MISCONFIGURED = ["phase Pending", "main: waiting CreateContainerConfigError"]
NOT_STARTED = ["phase Failed", "main: terminated StartError 128"]


def instead(name: str, theirs: list[str], ours: list[str]) -> Rule:
    """A listed case that ends in another way."""
    return lambda case, lines: ours if case.name == name and lines == theirs else lines


def in_case(name: str, replacements: dict[str, str]) -> Rule:
    """A listed case that prints other lines."""
    return lambda case, lines: [replacements.get(line, line) for line in lines] if case.name == name else lines


def in_output(pattern: str, replacement: str, applies: Callable[[Object], object] = lambda _: True) -> Rule:
    """A difference in a line that the containers print for which `applies` is true."""

    def rule(case: Case, lines: list[str]) -> list[str]:
        for container in filter(applies, case.containers):
            prefix = f"{container['name']}| "
            lines = [re.sub(pattern, replacement, line) if line.startswith(prefix) else line for line in lines]
        return lines

    return rule


def has_setting(name: str) -> Callable[[Object], object]:
    return lambda container: container.get("securityContext", {}).get(name)


def image_of(case: Case, container: Object) -> Image:
    """An image that does not exist counts as empty."""
    return case.images.get(container["image"], Image({}, []))


def relative_home(case: Case, lines: list[str]) -> list[str]:
    def has_such_user(container: Object) -> bool:
        files = [text for layer in image_of(case, container).layers for text in layer.values()]
        return any(isinstance(text, str) and text.startswith(PASSWD) and HOMELESS.search(text) for text in files)

    return in_output(r"env HOME=(srv)?$", "env HOME=/", has_such_user)(case, lines)


def volume_directories(case: Case, lines: list[str]) -> list[str]:
    read_only = {volume["name"] for volume in case.pod["spec"]["volumes"] if volume.keys() & READ_ONLY_SOURCES}
    mounts = {container["name"]: container.get("volumeMounts", []) for container in case.containers}

    def rewrite(found: re.Match[str]) -> str:
        container, path = found.groups()
        places = {absolute(mount["mountPath"]): mount["name"] in read_only for mount in mounts[container]}
        places[SERVICE_ACCOUNT] = True

        above = [place for place in places if Path(path).is_relative_to(place)]
        is_read_only = above and places[max(above, key=len)]
        return f"{container}| directory {path} 755 0:0" if is_read_only else found[0]

    return [re.sub(r"^(\w+)\| directory (.+) \d+ 0:\d+$", rewrite, line) for line in lines]


def request_headers(case: Case, lines: list[str]) -> list[str]:
    ignored = ["Referer: .*", "Connection: close"]
    if any("httpGet" in hook for each in case.containers for hook in each.get("lifecycle", {}).values()):
        ignored.append("Accept-Encoding: gzip")
    return [line for line in lines if not re.fullmatch(rf"\w+\| header ({'|'.join(ignored)})", line)]


def dangling_directory(case: Case, lines: list[str]) -> list[str]:
    def is_dangling(container: Object) -> bool:
        return (container.get("workingDir") or image_of(case, container).config.get("WorkingDir")) == DANGLING

    # The kubelet has no outcome with which the rest of the pod could be compared.
    return [] if any(map(is_dangling, case.containers)) else lines


def file_mount_points(case: Case, lines: list[str]) -> list[str]:
    mounted = {absolute(mount["mountPath"]) for each in case.containers for mount in each.get("volumeMounts", [])}

    def rewrite(found: re.Match[str]) -> str:
        return found[0] if found[2] in mounted else f"{found[1]}{found[2]} 644{found[3]}"

    return [re.sub(r"^(\w+\| file )(.+/(?:inner|two/down)) 755( 0:\d+ \[\])$", rewrite, line) for line in lines]


def shortened_messages(case: Case, lines: list[str]) -> list[str]:
    share = POD_MESSAGES_BYTES // len(case.containers)
    if share >= MESSAGE_BYTES:
        return lines
    return [re.sub(rf"^(\w+: message) .* \({share} characters, \w+\)$", rf"\1 of {share}", line) for line in lines]


RULES: dict[str, Rule] = {
    "Default seccomp profile": in_case("seccomp-by-default", {r"main| Seccomp:\t0": r"main| Seccomp:\t2"}),
    "`CAP_` prefix": in_case("capability-with-prefix", {"main| 5fb": "main| 5fa"}),
    "Unknown capability in `drop`": instead("capability-unknown-is-dropped", RAN, REFUSED),
    "Group in an image's `USER`": in_case("user-with-group", {"main| 1000": "main| 50"}),
    "Unknown group in an image's `USER`": instead("user-with-unknown-group", RAN, REFUSED),
    "Named user with `runAsNonRoot`": instead("user-named-must-not-be-root", MISCONFIGURED, RAN),
    "Comment in `/etc/passwd`": in_case("user-is-commented-out", {"main| 50": "main| 78"}),
    "Relative home directory": relative_home,
    "Relative working directory": instead("working-dir-is-relative", NOT_STARTED, RAN),
    "Working directory is a dangling link": dangling_directory,
    "Mount point of a file": file_mount_points,
    "Long termination messages": shortened_messages,
    "A Service named `kubernetes`": in_case("env-of-service-named-kubernetes", {"main| 8443": "main| 443"}),
    "Directories of read-only volumes": volume_directories,
    "`VOLUME` below a mount": in_case("image-volume-below-a-mount", {"main| of-image": "main| of-pod"}),
    "Read-only root": in_output(
        r"(wrote|cannot write) (/etc/hostname|/etc/resolv.conf).*",
        r"\2",
        has_setting("readOnlyRootFilesystem"),
    ),
    "Edits of `/etc/hosts`": in_case("hosts-file-edited-by-init", {"main| 0": "main| 1"}),
    "`/sys` when privileged": in_output(r"mount /sys ro$", "mount /sys rw", has_setting("privileged")),
    "Headers of probes and hooks": request_headers,
    "Carriage returns": in_case("log-with-carriage-return", {"main| line": r"main| line\r"}),
}


def check_manual() -> None:
    section = PAGE.read_text().partition(f"\n{HEADING}\n")[2].partition("\n#")[0]
    listed = sorted(re.findall(r"^\| (.+?) \|", section, re.MULTILINE)[1:])
    assert listed == sorted(RULES), f"{PAGE.name} lists {listed} under {HEADING!r}, but the rules are {sorted(RULES)}"
