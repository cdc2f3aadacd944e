"""Runs the same pods under a kubelet and under Phalanx, and compares how they end and what they print.

listed ─────────────┐           ┌──> nodes.kubelet ──> recording ──> differences ──┐
                    ├──> trial ─┤                                                  ├──> judge
parts ──> generator ┘           └──> nodes.phalanx ────────────────────────────────┘
"""
