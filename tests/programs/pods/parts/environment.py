"""Variables from the image, the pod's spec, other objects and Services."""

from collections.abc import Sequence

from comparison.values import Object

from ..case import config_map, field_ref, secret, service, variable
from ..draft import Container, Dice, Pod

# Few names make it likely that sources overlap and refer to each other.
NAMES = ["A", "A", "B", "B", "C", "HOME", "HOSTNAME", "TERM", "P_A", "a.b-c", "1st", "my key"]
KEYS = ["A", "B", "C", "HOME", "HOSTNAME", "a.b-c", "1st"]
VALUES = ["1", "two", "", " padded ", "a=b", "two\nlines\n", "grüße", "/srv", '"quoted"', "\\n", "x" * 5000]
REFERENCES = ["$(A)", "$(B)/$(C)", "$$(A)", "$$$(B)", "$(A", "$(HOME)", "$(PATH):/x", "$(HOSTNAME)", "$(P_A)$(a.b-c)"]
REFERENCES += ["$A ${B}", "$($(A))", "$()", "$$", "$(KUBERNETES_SERVICE_PORT)", "$(MY_DB_SERVICE_PORT)", "é$(my key)"]
FIELDS = """
    metadata.name metadata.namespace metadata.uid metadata.labels['app'] metadata.labels['absent']
    metadata.labels['example.com/tier'] metadata.annotations['note'] spec.nodeName spec.serviceAccountName
    status.hostIP status.hostIPs status.podIP status.podIPs
""".split()
PATHS = ["/bin", "/usr/local/bin:/bin", "/bin/:", "/absent::/bin:/bin"]


def of_image(dice: Dice, pod: Pod, container: Container) -> None:
    entries = [f"{dice.choice(NAMES)}={dice.choice(VALUES + REFERENCES[:3])}" for _ in range(dice.randint(0, 4))]
    if dice.chance(0.7):
        entries.insert(dice.randint(0, len(entries)), f"PATH={dice.choice(PATHS)}")
    if dice.chance(0.1):
        entries.append("KUBERNETES_SERVICE_PORT=of-image")

    container.image["Env"] = entries
    container.observe("variables")


def of_container(dice: Dice, pod: Pod, container: Container) -> None:
    container.fields["envFrom"] = [whole_object(dice, pod, container) for _ in range(dice.pick(0, 0, 1, 2))]

    for _ in range(dice.randint(1, 5)):
        value: Sequence[str | Object] = dice.pick(
            VALUES, REFERENCES, REFERENCES, [field_ref(path) for path in FIELDS], []
        )
        container.env.append(variable(dice.choice(NAMES), dice.choice(value) if value else key(dice, pod, container)))
    if dice.chance(0.15):
        container.env.append(variable("PATH", dice.choice([*PATHS, "$(PATH):/bin"])))
    if dice.chance(0.1):
        container.env.append({"name": dice.pick("A", "HOME", "KUBERNETES_SERVICE_HOST")})
    container.observe("variables")


def whole_object(dice: Dice, pod: Pod, container: Container) -> Object:
    kind, name, _ = source(dice, pod)
    reference: Object = {"name": name}
    if dice.chance(0.2):
        reference = {"name": "absent", "optional": not container.may_fail}
    return {f"{kind}Ref": reference, **dice.maybe(0.4, prefix=["P_", "a.", "9"])}


def key(dice: Dice, pod: Pod, container: Container) -> Object:
    kind, name, keys = source(dice, pod)
    reference: Object = {"name": name, "key": dice.choice(keys)}
    if dice.chance(0.4):
        missing = dice.pick({"name": "absent"}, {"key": "absent"}, {"key": "BINARY"})
        reference |= missing | {"optional": not container.may_fail}
    return {f"{kind}KeyRef": reference}


def source(dice: Dice, pod: Pod) -> tuple[str, str, list[str]]:
    """Adds a ConfigMap or a Secret. Returns its kind as references spell it, its name and its keys."""
    data = {name: dice.choice(VALUES + REFERENCES[:3]) for name in dice.some(KEYS, 3)}
    if dice.chance(0.5):
        return "secret", pod.add_object(secret("", data)), list(data)
    return "configMap", pod.add_object(config_map("", data, binaryData={"BINARY": "Ynl0ZXM="})), list(data)


def services(dice: Dice, pod: Pod) -> None:
    options = [
        service("my-db", {"name": "sql-port", "port": 5432}, {"name": "dns", "port": 53, "protocol": "UDP"}),
        service("my-cache", {"port": 6379, "targetPort": "cache"}),
        service("my-headless", {"port": 80}, clusterIP="None"),
        service("my-alias", {"port": 80}, type="ExternalName", externalName="db.example"),
    ]
    pod.objects += dice.some(options, 2)
    pod.spec |= dice.maybe(0.3, enableServiceLinks=[False, True])
    pod.observations.append("variables 'MY_|KUBERNETES_'")
