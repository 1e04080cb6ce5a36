"""The deterministic simulator: heads and clients of a cluster in virtual time, with faults drawn from a seed.

It runs the production code. `world.py` describes the simulated parts, and docs/simulation.md the usage.
"""
