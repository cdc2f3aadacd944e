"""Sends the same requests to Kubernetes (the reference) and to Phalanx, and compares the answers.

    manifests ──> explorer ──> client ──> reference, Phalanx
                   ^     │
    schemas, mistakes    └──> tally <── stored (what is compared), intended (the manual's table)
"""
