"""Spot nodes and small helpers for simulated tests of reconstruction."""

from __future__ import annotations

import ftray

LIMIT_S = 30.0
SIZE = 240_000
SPOT = {"resources": {"spot": 1}, "num_cpus": 0}


def add_spot(cluster, count=1):
    return cluster.add_node(2, resources={"spot": count})


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


def finished(ref):
    assert ftray.wait([ref], fetch_local=False, timeout=LIMIT_S)[0]
    return ref


def attempt():
    return ftray.get_runtime_context().get_attempt_number()
