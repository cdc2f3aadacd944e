"""An operator who does what `status` asks for, on the machines that it names, and nothing else.

Advice that gives up data, such as removing a node, is no remedy.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from .machine import AgingNode
from .site import Site
from .status import Complaint


class Advice(NamedTuple):
    node: AgingNode
    # The words that name the remedy.
    words: str
    # Whether the complaint is about this machine, and does not merely mention it.
    is_subject: bool


# It returns whether there was something to do.
Remedy = Callable[[Site, Advice], bool]


class Operator:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.followed: list[str] = []

    def follow(self, complaints: list[Complaint]) -> bool:
        """Follows the first remedy that applies, and returns whether there was one."""
        before = len(self.followed)
        for pattern, remedy in REMEDIES.items():
            for complaint in complaints:
                if words := re.search(pattern, complaint.text):
                    self.apply_once(remedy, complaint, words[0])

            if len(self.followed) > before:
                return True
        return False

    def apply_once(self, remedy: Remedy, complaint: Complaint, words: str) -> None:
        for node in complaint.nodes:
            step = f"{remedy.__name__} on {node.name}"
            if step not in self.followed and remedy(self.site, Advice(node, words, node is complaint.nodes[0])):
                self.site.note(f"{step}, as advised by: {complaint.text}")
                self.followed.append(step)


def free_space(site: Site, advice: Advice) -> bool:
    if file := site.ballast.pop(advice.node, None):
        file.unlink()
    return file is not None


def set_clock(_: Site, advice: Advice) -> bool:
    was_wrong = advice.node.offset_hours != 0
    advice.node.set_clock(0)
    return was_wrong


def remove_routes(_: Site, advice: Advice) -> bool:
    had_routes = bool(advice.node.routes)
    advice.node.remove_routes()
    return had_routes


def name_address(site: Site, advice: Advice) -> bool:
    if not site.is_renumbered:
        return False

    node = advice.node
    api = f"--api {node.address}" if node.role == "server" else ""
    node.phalanx(f"install {node.role} --listen {node.address} {api}")
    return True


def name_peer(site: Site, advice: Advice) -> bool:
    """The advice is only for changed addresses. Its restart must not hide another fault."""
    applies = advice.is_subject and site.is_renumbered
    if applies:
        advice.node.phalanx(advice.words)
    return applies


def join_again(site: Site, advice: Advice) -> bool:
    node = advice.node
    others = [server for server in site.servers if server is not node]
    if not (advice.is_subject and others):
        return False

    node.phalanx(f"install {node.role} --join-file -", stdin=others[0].phalanx(f"token create --role {node.role}"))
    return True


REMEDIES: dict[str, Remedy] = {
    r"free up space|delete files": free_space,
    r"set (the|its) clock": set_clock,
    r"remove its route": remove_routes,
    r"its new address in `--listen`": name_address,
    r"install (server|agent) --peer [\d.:]+": name_peer,
    r"--join TOKEN": join_again,
}
