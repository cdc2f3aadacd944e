"""Pulls beside containerd: generated cases, mocks of registries, both clients, and the comparison of their answers."""
