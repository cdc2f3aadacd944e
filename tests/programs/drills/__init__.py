"""The parts of the check `drill`.

    seed -> plan -> manifests -> cluster -> `phalanx drill` -> forecast -> remedies
                                    |                             |
                                    +-> loss (with visitor) -> verdict <- planted

The plan holds no expected outcomes. The verdict compares a forecast only with the responses to requests.
"""
