"""An ordinary user's shell, and the commands of a Markdown page."""

import re
import shutil
import subprocess
from pathlib import Path

from harness import Machine, Skip, run
from harness.images import BUSYBOX

ROOT = Path(__file__).resolve().parents[3]
USER = "newcomer"
SCRIPT_SECONDS_MAX = 300


class Shell:
    """Keeps its variables and its directory from one script to the next."""

    def __init__(self, machine: Machine) -> None:
        if not (shutil.which("buildah") and shutil.which("newuidmap")):
            raise Skip("needs the packages buildah and uidmap")

        machine.work.chmod(0o755)
        for directory in ("/run", "/var/lib", "/var/log"):
            Path(directory).chmod(0o755)

        self.home = machine.work / "home"
        self.state = self.home / "shell-state"
        run("useradd", "--create-home", "--home-dir", self.home, USER)

        programs = machine.work / "bin"
        programs.mkdir()
        shutil.copy(machine.phalanx, programs / "phalanx")
        shutil.copy(BUSYBOX.bin("busybox"), programs)
        # Buildah is the builder on every machine.
        for builder in ("docker", "podman"):
            (programs / builder).symlink_to("/bin/false")

        private = Path("/run", USER)
        private.mkdir(mode=0o700)
        shutil.chown(private, USER, USER)
        self.variables = {"HOME": str(self.home), "USER": USER, "PATH": f"{programs}:/usr/bin:/bin"}
        self.variables |= {"XDG_RUNTIME_DIR": str(private), "TMPDIR": str(private)}

    def run(self, script: str, *, keep: bool = False) -> str:
        """Returns both output streams. With `keep`, later scripts get this one's variables and directory."""
        load = f"[ ! -e {self.state} ] || . {self.state}"
        save = f"{{ export -p; printf 'cd %q\\n' \"$PWD\"; }} >{self.state}" if keep else ""

        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", f"{load}\n{script}\n{save}"],
            user=USER,
            group=USER,
            extra_groups=[],
            env=self.variables,
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SCRIPT_SECONDS_MAX,
        )
        assert done.returncode == 0, f"a script exited with {done.returncode}:\n{script}\n--- output\n{done.stdout}"

        return done.stdout


def scripts(page: str) -> dict[str, str]:
    """Returns what a reader types in each section of a page, by heading. That includes saving the files."""
    found = {}

    for section in (ROOT / page).read_text().split("\n## ")[1:]:
        script = ""
        for prose, language, text in re.findall(r"(.*?)^```(\S*)\n(.*?)^```", section, re.MULTILINE | re.DOTALL):
            if language == "sh":
                script += "".join(typed(line) + "\n" for line in text.splitlines())
            elif file := re.search(r"Save this .*?as `(.+?)`", prose):
                script += f"cat >{file[1]} <<'END'\n{text}END\n"

        found[re.sub(r"^\d+\. ", "", section.splitlines()[0])] = script

    return found


def typed(line: str) -> str:
    """Does what a command's comment tells the reader to do or to expect."""
    command, _, comment = line.partition(" # ")

    if comment == "fails":
        return f"code=0; {command} || code=$?; [ $code = 1 ]"
    if comment.endswith("Ctrl-C"):
        return f"code=0; timeout --signal=INT 3 {command} || code=$?; [ $code = 124 ]"

    return line
