"""The sequences of the check `admission`. Each is a function that sends `objects` through the `judge`.

A sequence states no expected answers, apart from intended differences: Kubernetes provides them.
"""
