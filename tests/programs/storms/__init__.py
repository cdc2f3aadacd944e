"""The parts of the check `storm`.

`machines` and `cluster` set the stage, and `operations` and `faults` are the random steps. The invariants are in
`state` (after the faults), `history` (during them) and `visitors`.
"""
