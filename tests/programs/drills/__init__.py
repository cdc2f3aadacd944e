"""The parts of the check `drill`.

    seed -> plan -> manifests -> cluster -> `phalanx drill` -> forecast -> remedies
                                    |                             |
                                    +-> loss (with visitor) -> verdict <- planted

An application takes the same way, with `needs` as its plan, `sources` as its manifests, `application` as its scene, and
`advice` as its remedies.

The plan holds no expected outcomes. The verdict compares a forecast only with the responses to requests.
"""
