"""Cuts the network of a small cluster, with a single replica on each machine.

`plan` selects from the cases of `cut`. `singles` has the pods and their clients, and `judge` has the invariants.
"""
