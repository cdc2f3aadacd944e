"""Users, groups, and the files that name them."""

from ..draft import Container, Dice, Pod
from ..images import GROUP, PASSWD, link

IDENTITY = ["status 'Uid|Gid|Groups'", "variables HOME="]

# Each has the user `svc`, or looks as if it had.
PASSWD_LINES = [
    "svc:x:77:78::/srv:/bin/sh\n",
    "svc:x:77:78::/srv:/bin/sh",
    "\n# services\n\nsvc:x:77:78::/srv:/bin/sh\n",
    "  svc:x:77:78::/srv:/bin/sh  \n",
    "svc:x:77:78::/srv:/bin/sh\r\n",
    "svc:x:77:78:::/bin/sh\n",
    "svc:x:77:78::/srv\n",
    "svc:x:77:78\n",
    "svc:x:77\n",
    "svc:x:77:::/srv:/bin/sh\n",
    "svc:x:077:078::/srv:/bin/sh\n",
    "svc:x:77:78:Zoë,,,:/srv/my app/:/bin/sh:more\n",
    "svc:x:77:78::srv:/bin/sh\n",
    "svc:x:77:78::/srv:/bin/sh\nsvc:x:79:80::/other:/bin/sh\n",
    "first:x:77:50::/first:/bin/sh\nsvc:x:77:78::/srv:/bin/sh\n",
    "#old:x:76:50::/old:/bin/sh\nsvc:x:77:78::/srv:/bin/sh\n",
    "svc:x:1000:78::/srv:/bin/sh\n",
    "svc:x:0:78::/srv:/bin/sh\n",
    "broken line\nsvc:x:77:78::/srv:/bin/sh\n+::::::\n",
    "1234:x:55:56::/numeric:/bin/sh\nsvc:x:77:78::/srv:/bin/sh\n",
]
GROUP_LINES = [
    "svc:x:78:\n",
    "svc:x:78:svc\n",
    "svc:x:90:svc\n",
    "app:x:91:app,svc\n",
    "audio:x:29:app,svc,root\n",
    "video:x:44:other, svc, app\n",
    "plugdev:x:46:svc,app,\r\n",
    "  docker:x:999:app,svc  \n",
    "#games:x:60:app,svc\n",
    "twice:x:61:app,svc\nagain:x:61:svc,app,app\n",
    "numbers:x:62:77,1000,1234\n",
    "short:x:63\n\n",
    "alias:x:64:first\n",
    "crowd:x:65:" + "someone," * 600 + "svc,app\n",
]


def pod_identity(dice: Dice, pod: Pod) -> None:
    pod.security |= dice.maybe(
        0.4,
        runAsUser=[0, 77, 1000, 1234, 1000660000],
        runAsGroup=[0, 50, 3000],
        fsGroup=[0, 50, 1000, 2000],
        supplementalGroups=[[9], [50, 9, 9], [0, 2000], [1000, 3000]],
        fsGroupChangePolicy=["Always", "OnRootMismatch"],
        # `Strict` needs containerd 2.
        supplementalGroupsPolicy=["Merge"],
    )
    # containerd 1.7 cannot start a sandbox that has only a group.
    if "runAsGroup" in pod.security:
        pod.security.setdefault("runAsUser", 1000)
    pod.observations += IDENTITY


def identity(dice: Dice, pod: Pod, container: Container) -> None:
    users = ["", "0", "1000", "1234", "65534", "77"]
    if dice.chance(0.1):
        container.files[dice.pick("etc/.wh.passwd", "etc/.wh.group")] = ""
    else:
        users += ["root", "app", "nobody"]
        if dice.chance(0.7):
            add_accounts(dice, container)
            users += ["svc"] * 6 + ["77"] * 3

    container.image["User"] = dice.choice(users)
    container.security |= dice.maybe(0.2, runAsUser=[0, 77, 1000, 1234], runAsGroup=[0, 50, 78, 3000])
    if container.may_fail and dice.chance(0.5) and not container.image["User"].isalpha():
        container.security["runAsNonRoot"] = True
    elif container.may_fail and dice.chance(0.3):
        container.image["User"] = "absent"
    container.observe(*IDENTITY)


def add_accounts(dice: Dice, container: Container) -> None:
    accounts = {"passwd": PASSWD + dice.choice(PASSWD_LINES), "group": GROUP + "".join(dice.some(GROUP_LINES, 3))}
    for name, text in accounts.items():
        if dice.chance(0.1):
            container.files[f"usr/lib/{name}"] = text
            container.files[f"etc/{name}"] = link(dice.pick(f"/usr/lib/{name}", f"../usr/lib/{name}"))
        else:
            container.files[f"etc/{name}"] = text
