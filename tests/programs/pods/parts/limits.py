"""Requests and limits."""

from ..case import variable
from ..draft import Container, Dice, Pod

AMOUNTS = {
    "memory": ["64Mi", "0.125Gi", "131072Ki", "67108864", "65536e3", "65536k"],
    "cpu": ["500m", "0.75", "1", "1500m", "0.3333"],
    "ephemeral-storage": ["100M", "1Gi"],
}
DIVISORS = {"memory": ["1", "1Ki", "1M", "1Gi"], "cpu": ["1", "1m"], "ephemeral-storage": ["1", "1Mi"]}
REQUESTS = {"memory": ["0", "1M", "10.5Mi"], "cpu": ["0", "1m", "0.01"], "ephemeral-storage": ["0", "1k"]}
OBSERVATIONS = {
    "memory": "limit memory memory.max memory/memory.limit_in_bytes",
    "cpu": "limit cpu cpu.max cpu/cpu.cfs_quota_us",
}


def resources(dice: Dice, pod: Pod, container: Container) -> None:
    limits = dice.maybe(0.7, **AMOUNTS)
    # A limit alone would also be the request, and the node would be full.
    requests = {name: dice.choice(REQUESTS[name]) for name in AMOUNTS if name in limits or dice.chance(0.3)}
    container.fields["resources"] = {"limits": limits, "requests": requests}

    # A privileged container sees the cgroups of the whole machine.
    if not container.security.get("privileged"):
        container.observe(*(command for name, command in OBSERVATIONS.items() if name in limits))

    # A missing limit would show the machine's capacity.
    readable = [*(f"limits.{name}" for name in limits), *(f"requests.{name}" for name in AMOUNTS)]
    for number, resource in enumerate(dice.some(readable, 3)):
        selector = {"resource": resource, **dice.maybe(0.7, divisor=DIVISORS[resource.partition(".")[2]])}
        container.env.append(variable(f"RESOURCE_{number}", {"resourceFieldRef": selector}))
    container.observe("variables RESOURCE_")
