"""The scenarios by name."""

from collections.abc import Callable

from . import faults, leaders, measurements, operations, recovery, traps
from .lab import Lab

Scenario = Callable[[Lab], None]

# A seed chooses among these.
SEEDED = [
    faults.power,
    faults.partition,
    faults.standby,
    faults.hung_disk,
    faults.alarms,
    faults.blackout,
    faults.failed_copy,
    faults.failed_disk,
    traps.lost_flush,
    traps.full_disk,
    traps.clean_stop,
    traps.late_pairing,
    traps.early_return,
    traps.broken_handshake,
    operations.grow,
    operations.grow_cut,
    operations.drain,
    operations.shutdown,
    operations.rebuild_removed,
    operations.rebuild_absent,
    recovery.emptied,
    # It runs last of all, because its two further servers stay and cost CPU time.
    faults.leader_change,
]
OTHERS = [
    faults.choice,
    faults.connections,
    operations.guards,
    measurements.forecast,
    operations.backup,
    operations.clone,
    recovery.deleted,
    faults.two_claims,
    measurements.postgres,
    measurements.pgbench,
    measurements.memory,
    recovery.restored_cluster,
]
ON_SERVERS = [leaders.leader_power, leaders.leader_partition, leaders.leader_standby, leaders.leader_shutdown]


def named(*scenarios: Scenario) -> dict[str, Scenario]:
    return {scenario.__name__.replace("_", "-"): scenario for scenario in scenarios}


# Both by the role of the machines with the copies.
ALL = {"agent": named(faults.calm, *SEEDED[:-1], *OTHERS, SEEDED[-1]), "server": named(*ON_SERVERS)}
REPEATABLE = {"agent": named(*SEEDED), "server": ALL["server"]}
SCENARIOS = ALL["agent"] | ALL["server"]
