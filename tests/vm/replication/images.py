"""Builds what the machines boot and run, from Debian's packages and this machine's programs."""

import hashlib
import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from .host import CACHE, HERE, SCRATCH, require, say, sh

# The releases of Debian that have them.
KERNELS = {"6.1": "bookworm", "6.12": "trixie"}
MODULES = re.compile(
    r"kernel/(arch/x86/(crypto|lib)|crypto|lib|fs/(ext4|jbd2|mbcache|overlayfs|quota)|drivers/(block|virtio)"
    r"|drivers/char/(virtio|hw_random/virtio)|drivers/net/(virtio|net_failover|veth|vxlan|dummy|wireguard)"
    r"|net/(802|bridge|core|ipv4|ipv6|llc|netfilter|netlink|sched))"
)
BOOT_MODULES = "virtio_pci virtio_blk crc32c_generic ext4"
PROGRAMS = (
    "blockdev chattr cp dash e2fsck fallocate fsfreeze losetup mkfs.ext4 mount nft resize2fs restic setpriv umount"
)
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/bin"))
ROOT_DISK = SCRATCH / "root.disk"
INITRD = SCRATCH / "initrd"
PHALANX = SCRATCH / "bin/phalanx"
WRITER = SCRATCH / "bin/writer"
# What a new machine has in its node's directory: the images, which would be slow to unpack under emulation.
NODE_TEMPLATE = SCRATCH / "node"
OCI = "application/vnd.oci.image"


def download(kernel: str) -> None:
    """Fills the cache. Nothing else needs a network."""
    tools = CACHE / "drbd-utils"
    if not tools.exists():
        unpack("drbd-utils kmod libkmod2", tools, "").rename(tools)

    directory = CACHE / f"linux-{kernel}"
    if directory.exists():
        return
    with tempfile.TemporaryDirectory() as lists:
        options = read_release(KERNELS[kernel], Path(lists))
        package = sh(f"apt-cache {options} depends linux-image-amd64 | awk '$1 == \"Depends:\" {{ print $2; exit }}'")
        require(package.startswith(f"linux-image-{kernel}."), f"Debian {KERNELS[kernel]} has no Linux {kernel}")
        draft = unpack(package, directory, options)

    # Under emulation, a compressed kernel takes 12 s longer to boot.
    image = next(draft.glob("boot/vmlinuz-*")).read_bytes()
    start = (image[0x1F1] + 1) * 512 + int.from_bytes(image[0x248:0x24C], "little")
    decompress = ["xz", "-dc", "--single-stream"] if image[start] == 0xFD else ["zstd", "-dc"]
    (draft / "vmlinux").write_bytes(subprocess.run(decompress, input=image[start:], capture_output=True).stdout)

    modules = next(path for path in draft.glob("**/lib/modules/*"))
    for module in list(modules.rglob("*.ko*")):
        if not MODULES.match(str(module.relative_to(modules))):
            module.unlink()
    sh(f"find {modules} -name '*.ko.xz' -exec xz -d {{}} +; mkdir -p root/lib; mv {modules.parent} root/lib", cwd=draft)
    sh(f"{kmod('depmod')} -b root {modules.name}; rm -rf boot lib usr", cwd=draft)
    draft.rename(directory)


def read_release(release: str, lists: Path) -> str:
    """Returns the options with which apt uses this release of Debian, whichever this machine runs."""
    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (lists / "partial").mkdir()
    source = f"deb [signed-by={keyring}] http://deb.debian.org/debian {release} main"
    (lists / "partial/sources.list").write_text(source)

    options = f"-o Dir::Etc::SourceList={lists}/partial/sources.list -o Dir::Etc::SourceParts=/dev/null"
    options += f" -o Dir::State::Lists={lists} -o Dir::Cache={lists}/partial -o Dir::State::status=/dev/null"
    sh(f"apt-get {options} -o APT::Get::List-Cleanup=0 -qq update")
    return options


def unpack(packages: str, directory: Path, options: str) -> Path:
    """Returns a draft of `directory` with the files of the packages."""
    say(f"downloading {packages}")
    draft = directory.with_name(f"{directory.name}.new")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    sh(f"apt-get {options} download -qq {packages}", cwd=draft)
    sh('for deb in *.deb; do dpkg-deb -x "$deb" .; rm "$deb"; done', cwd=draft)
    return draft


def kmod(name: str) -> str:
    """Returns a command that runs kmod under this name. Its links are absolute, so they work only in a machine."""
    return f"bash -c 'exec -a {name} {CACHE}/drbd-utils/bin/kmod \"$@\"' -"


def add_libraries(root: Path, *programs: Path | str) -> None:
    listed = sh(f"ldd {' '.join(map(str, programs))}")
    libraries = set(re.findall(r"(/\S+) \(0x", listed))
    sh(f"cp -L --parents -t {root} {' '.join(libraries)}")


def skeleton(name: str) -> Path:
    root = SCRATCH / name
    shutil.rmtree(root, ignore_errors=True)
    for directory in "bin sbin dev etc proc sys run tmp usr/bin".split():
        (root / directory).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)

    busybox = shutil.copy(shutil.which("busybox"), root / "bin")
    for applet in set(sh(f"{busybox} --list").split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\nnogroup:x:65534:\n")
    return root


def build_root(kernel: str, binary: Path) -> None:
    """Builds the root disk. Machines that are running keep the previous one."""
    PHALANX.parent.mkdir(exist_ok=True)
    sh(f"rm -f {PHALANX} {ROOT_DISK}; strip -o {PHALANX} {binary}")

    root, tools = skeleton("root"), CACHE / "drbd-utils"
    programs = [shutil.which(name) for name in PROGRAMS.split()]
    packaged = "bin/kmod sbin/modprobe sbin/drbdsetup sbin/drbdmeta lib/drbd/drbdsetup-84"
    sh(f"cp -L {' '.join(programs)} usr/bin; ln {PHALANX} usr/bin; cp /etc/mke2fs.conf etc; cp {HERE}/init .", cwd=root)
    sh(f"cp -a --parents {packaged} {root}; cp -a {CACHE}/linux-{kernel}/root/lib {root}", cwd=tools)
    add_libraries(root, *programs, PHALANX, *(tools / name for name in packaged.split() if "modprobe" not in name))

    # The shell of busybox would prefer its own applets to the real programs.
    sh("ln -sf /usr/bin/dash bin/sh; ln -s /proc/mounts etc/mtab; mkdir -p var/lib/drbd var/lib/phalanx", cwd=root)
    sh("ln -s /run/lock var/lock; ln -s /run var/run; mkdir var/log; : >etc/resolv.conf", cwd=root)
    sh(f"mkfs.ext4 -q -O ^has_journal,^metadata_csum -d {root} {ROOT_DISK} 1G; rm -r {root}")


def build_initrd(kernel: str) -> None:
    root, modules = skeleton("initramfs"), CACHE / f"linux-{kernel}/root"
    version = next(modules.glob("lib/modules/*")).name
    needed = sh(f"{kmod('modprobe')} -d {modules} -S {version} --show-depends -a {BOOT_MODULES}")

    script = ["#!/bin/sh", "mount -t devtmpfs dev /dev"]
    for module in dict.fromkeys(re.findall(r"insmod (\S+)", needed)):
        script.append(f"insmod /{Path(shutil.copy(module, root)).name} 2>/dev/null")
    script += ["mount -t ext4 -o noatime /dev/vda /tmp", "exec switch_root /tmp /init"]
    (root / "init").write_text("\n".join(script) + "\n")
    sh(f"chmod +x init; find . | busybox cpio -o -H newc >{INITRD}", cwd=root)


def build_pod_images() -> None:
    root = skeleton("writer")
    sh(f"gcc -O2 -Wall -Werror -o {WRITER} {HERE}/writer.c -lsqlite3; cp {WRITER} {root}/bin")
    add_libraries(root, WRITER)
    load(root)

    if POSTGRES.exists():
        root = skeleton("postgres")
        share = Path("/usr/share/postgresql") / POSTGRES.parent.name
        sh(f"cp -rL --parents {POSTGRES}/postgres {POSTGRES.parent}/lib/plpgsql.so {share}/timezonesets {root}")
        add_libraries(root, POSTGRES / "postgres")
        # `initdb` would take minutes under emulation.
        initdb = f"{POSTGRES}/initdb --no-sync --data-checksums -A trust -U nobody --locale=C --wal-segsize=1 seed"
        sh(f"install -d -o nobody seed; TZ=UTC0 setpriv --reuid=65534 --regid=65534 --clear-groups {initdb}", cwd=root)
        sh("echo 'host all all all trust' >>seed/pg_hba.conf; chmod -R a+rX seed", cwd=root)
        sh(f"mkdir -p usr/share/zoneinfo {root}{POSTGRES.parent}/lib", cwd=root)
        load(root)


def load(root: Path) -> None:
    """Adds a directory to the template's images, under its name."""
    layout = SCRATCH / "layout"
    (layout / "blobs/sha256").mkdir(parents=True)

    def blob(media_type: str, content: bytes) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        (layout / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": f"{OCI}.{media_type}", "digest": f"sha256:{digest}", "size": len(content)}

    layer = blob("layer.v1.tar", subprocess.check_output(["tar", "-cC", root, "."]))
    config = {"os": "linux", "architecture": "amd64", "config": {"Env": [f"PATH={POSTGRES}:/bin"]}}
    config["rootfs"] = {"type": "layers", "diff_ids": [layer["digest"]]}
    manifest = {"schemaVersion": 2, "config": blob("config.v1+json", json.dumps(config).encode()), "layers": [layer]}
    index = {"schemaVersion": 2, "manifests": [blob("manifest.v1+json", json.dumps(manifest).encode())]}
    (layout / "index.json").write_text(json.dumps(index))
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    sh(f"{PHALANX} image load {layout} --name {root.name} --store {NODE_TEMPLATE}/images; rm -r {layout} {root}")
