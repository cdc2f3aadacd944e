"""Volumes, the places where they are mounted, and the volumes of images."""

from posixpath import normpath

from comparison.values import Object

from ..case import config_map, field_ref, secret, variable
from ..draft import Container, Dice, Pod, Role, Volume
from ..images import Entry, directory, link

MODES = [0o400, 0o440, 0o600, 0o644, 0o755, 0o777, 0]
DATA = {"app.conf": "setting\n", ".hidden": "dot", "empty": ""}
# No place is inside another. `files.LOWER` has those below /srv, and /var/run is a link.
PLACES = ["/data", "/etc/app/", "//mnt//deep/./er", "/var/run/app", "/srv/full", "/srv/link", "relative", "/my files"]
PLACES += ["/srv/dangling", "/dev/shm/sub", "/home/app", "/var/lib/../cache", "/dev/custom"]
FILE_PLACES = ["/etc/app.conf", "/srv/file", "/new/dir/file", "/srv/file-link"]
STANDARD_DIRECTORIES = ["/dev/shm", "/dev/shm/", "/tmp", "/run", "/var/run", "/var/run/secrets", "/root"]
STANDARD_FILES = {
    "/etc/hosts": "192.0.2.9 mounted\n",
    "/etc/resolv.conf": "nameserver 192.0.2.9\n",
    "/etc/hostname": "mounted\n",
    "/etc/passwd": "root:x:0:0::/mounted:/bin/sh\nother:x:1234:5::/other:/bin/sh\n",
}


def unused(dice: Dice, pod: Pod) -> None:
    sources: list[Object] = [
        {"secret": {"secretName": "absent"}},
        {"configMap": {"name": "absent"}},
        {"projected": {"sources": [{"secret": {"name": "absent"}}]}},
        {"hostPath": {"path": "/var/lib/host/absent", "type": "Socket"}},
        {"csi": {"driver": "absent.example"}},
        {"emptyDir": {"medium": "Memory"}},
    ]
    for source in dice.some(sources, 2):
        pod.add_volume(source)


def service_account(dice: Dice, pod: Pod) -> None:
    pod.spec["automountServiceAccountToken"] = True
    pod.observations.append("show /var/run/secrets/kubernetes.io/serviceaccount")


def mounts(dice: Dice, pod: Pod, container: Container) -> None:
    # Two containers that run at the same time would see each other's files in any order.
    known = [] if container.role is Role.BESIDE else pod.reusable
    places = [place for place in PLACES if container.role is Role.MAIN or not place.startswith("/dev/shm")]
    writes = []

    for place, file_place in zip(dice.some(places, 3), dice.sample(FILE_PLACES, 3), strict=False):
        volume = dice.choice(known) if known and dice.chance(0.3) else any_volume(dice, pod, container)
        known.append(volume)

        mount = mount_of(dice, container, volume)
        is_file = mount.get("subPath") in volume.files
        path = file_place if is_file else place
        container.mounts.insert(dice.randint(0, len(container.mounts)), mount | {"mountPath": path})
        container.observe(f"show '{absolute(path)}'")
        if volume.is_shared:
            continue

        writes.append(absolute(path))
        can_nest = container.may_fail or not (mount.keys() & {"readOnly", "subPath", "subPathExpr"})
        if not is_file and can_nest and dice.chance(0.3):
            inner = any_volume(dice, pod, container)
            inner_path = f"{path.rstrip('/')}/{dice.pick('inner', 'two/down')}"
            inner_mount = mount_of(dice, container, inner) | {"mountPath": inner_path}
            # The kubelet prepares only directories as mount points in a ConfigMap's volume.
            if inner_mount.get("subPath") in inner.files and not container.may_fail:
                del inner_mount["subPath"]
            container.mounts.insert(dice.randint(0, len(container.mounts)), inner_mount)

    container.observe(*(f"write '{path}' by-{container.name}" for path in writes))


def over_standard_path(dice: Dice, pod: Pod, container: Container) -> None:
    """Mounts a volume where the image or the node has something of its own."""
    if dice.chance(0.5):
        path = dice.choice(list(STANDARD_FILES))
        name = pod.add_volume({"configMap": {"name": pod.add_object(config_map("", {"file": STANDARD_FILES[path]}))}})
        container.mounts.append({"name": name, "mountPath": path, "subPath": "file"})
        container.observe(f"show {path}", "variables HOME=")
        return

    path = dice.choice(STANDARD_DIRECTORIES)
    name = pod.add_volume({"emptyDir": {"medium": "Memory", "sizeLimit": dice.pick("16Mi", "4096k")}})
    container.mounts.append({"name": name, "mountPath": path})
    container.observe(f"size {absolute(path)}", f"write {absolute(path)} standard")


def absolute(path: str) -> str:
    return normpath("/" + path.lstrip("/"))


def mount_of(dice: Dice, container: Container, volume: Volume) -> Object:
    mount = {"name": volume.name} | dice.maybe(0.15, readOnly=[True], mountPropagation=["None", "HostToContainer"])
    if volume.is_shared:
        mount["readOnly"] = True

    paths = volume.files + volume.directories
    if paths and dice.chance(0.35):
        mount["subPath"] = dice.choice(paths)
    elif "new" in volume.directories and dice.chance(0.2):
        container.env.append(variable("PART", field_ref("metadata.name")))
        mount["subPathExpr"] = dice.pick("$(PART)", "logs/$(PART)-x", "$(ABSENT)" if container.may_fail else "$$(PART)")
    return mount


def any_volume(dice: Dice, pod: Pod, container: Container) -> Volume:
    return dice.pick(empty, empty, of_object, of_object, downward, projected, of_host)(dice, pod, container)


def empty(dice: Dice, pod: Pod, container: Container) -> Volume:
    source = dice.pick({}, {}, {"sizeLimit": "10Mi"}, {"medium": "Memory"}, {"medium": "Memory", "sizeLimit": "8Mi"})
    return Volume(pod.add_volume({"emptyDir": source}), [], ["new", "a/b/", "./c", "."])


def of_object(dice: Dice, pod: Pod, container: Container) -> Volume:
    kind, source, files = projection(dice, pod, container)
    if kind == "secret":
        source["secretName"] = source.pop("name")
    return with_files(pod, {kind: source | dice.maybe(0.5, defaultMode=MODES)}, files)


def projection(dice: Dice, pod: Pod, container: Container) -> tuple[str, Object, list[str]]:
    """Adds a ConfigMap or a Secret. Returns its kind as volumes spell it, a reference, and the paths of its files."""
    kind = dice.pick("configMap", "secret")
    if dice.chance(0.15):
        return kind, {"name": "absent", "optional": not container.may_fail}, []

    data = {name: DATA[name] for name in dice.some(list(DATA), 2)}
    if kind == "secret":
        name = pod.add_object(secret("", data | {"bytes": "\0\1"}))
    else:
        name = pod.add_object(config_map("", data, binaryData={"bytes": "AAE="}))
    if dice.chance(0.5):
        return kind, {"name": name}, list(data)

    paths = dice.some(["renamed", "conf.d/a.conf", "conf.d/deep/b", "./dotted", "app.conf"], 2)
    items = [{"key": dice.choice(list(data)), "path": path, **dice.maybe(0.4, mode=MODES)} for path in paths]
    if dice.chance(0.2):
        items.append({"key": "absent", "path": "gone"})
        return kind, {"name": name, "items": items, "optional": not container.may_fail}, paths
    return kind, {"name": name, "items": items}, paths


def downward(dice: Dice, pod: Pod, container: Container) -> Volume:
    items = facts(dice, container)
    source = {"items": items} | dice.maybe(0.4, defaultMode=MODES)
    return with_files(pod, {"downwardAPI": source}, [item["path"] for item in items])


def facts(dice: Dice, container: Container) -> list[Object]:
    request = {"containerName": container.name, "resource": "requests.memory", "divisor": "1Ki"}
    items = [
        {"path": "labels", **field_ref("metadata.labels")},
        {"path": "pod/name", **field_ref("metadata.name")},
        {"path": "pod/note", **field_ref("metadata.annotations['note']")},
        {"path": "unset", **field_ref("metadata.labels['absent']")},
        {"path": "memory", "resourceFieldRef": request},
    ]
    return [item | dice.maybe(0.3, mode=MODES) for item in dice.some(items, 2)]


def projected(dice: Dice, pod: Pod, container: Container) -> Volume:
    kind, reference, files = projection(dice, pod, container)
    # A key may overwrite the file of another source, but the API rejects two items with one path.
    overlapping = {"name": pod.add_object(config_map("", {"app.conf": "overlapping"}))}
    others: list[Object] = [
        {"configMap": overlapping},
        {"downwardAPI": {"items": facts(dice, container)}},
        {"serviceAccountToken": {"path": dice.pick("token", "auth/token"), "audience": "vault"}},
        {},
    ]

    sources = [{kind: reference}, *dice.some(others, 2)]
    dice.shuffle(sources)
    return with_files(pod, {"projected": {"sources": sources} | dice.maybe(0.5, defaultMode=MODES)}, files)


def with_files(pod: Pod, source: Object, files: list[str]) -> Volume:
    directories = [path.rpartition("/")[0] for path in files if "/" in path]
    return Volume(pod.add_volume(source), files, directories)


def of_host(dice: Dice, pod: Pod, container: Container) -> Volume:
    if dice.chance(0.5):
        own = {"path": f"/var/lib/host/{pod.name}/{len(pod.volumes)}", "type": "DirectoryOrCreate"}
        return Volume(pod.add_volume({"hostPath": own}), [], ["new", "a/b/"])

    path = dice.pick("/var/lib/host/dir", "/var/lib/host/link", "/var/lib//host/./dir/")
    kind = dice.pick("", "Directory", "File" if container.may_fail else "DirectoryOrCreate")
    return Volume(pod.add_volume({"hostPath": {"path": path, "type": kind}}), ["file"], [], is_shared=True)


def of_image(dice: Dice, pod: Pod, container: Container) -> None:
    container.files |= {
        "state": directory(dice.pick(0o755, 0o700, 0o2775, 0o1777), dice.pick(0, 1000), dice.pick(0, 50)),
        "state/seed": Entry("seed", dice.pick(0o644, 0o600, 0o4755), uid=1000, gid=50),
        "state/sub": directory(0o750, uid=1000),
        "state/sub/link": link("../seed"),
    }
    paths = dice.some(["/state", "/state/", "state/sub", "/absent/dir", "/data", "/srv/link", "/var/own"], 2)
    container.image["Volumes"] = {path: {} for path in paths}

    container.observe(*(f"show {absolute(path)}" for path in paths))
    container.observe(*(f"write {absolute(path)} in-{container.name}" for path in paths))
