"""The parts of the check `storm`.

`machines` and `cluster` set the stage, and `operations` and `faults` are the random steps. The invariants are in
`state` (after the faults), `history` (during them) and `visitors`.

`store` runs the real application, which `alarms` and `outage` judge. `planted` has the faults that they must catch.

`slow` has the events that take a machine months to meet, and their invariants. `cuts` splits small clusters.
"""
