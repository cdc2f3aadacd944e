"""The scenarios by name."""

from . import faults, measurements, operations, recovery, traps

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

SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario for scenario in [faults.calm, *SEEDED[:-1], *OTHERS, SEEDED[-1]]
}
REPEATABLE = [name for name, scenario in SCENARIOS.items() if scenario in SEEDED]
