"""Tasks and helpers for simulated tests of checkpoints."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from pathlib import Path

import ftray
from ftray.api.lifecycle import begin_checkpoints
from ftray.base import system
from ftray.driver import joining
from ftray.features.current_core import get_core
from ftray.sim.cluster.nodes import TOKEN

FOLDER = "/checkpoints"
LARGE = 200_000


def restart(cluster, location=FOLDER):
    """Ends the driver's job, and begins another."""
    joining.leave(get_core(), node_ends=False)
    info = {**cluster.world.cluster.home.node.ready(), "token": TOKEN}
    joining.join(info, "simulated", True, 10.0, checkpoint_dir=location, begin_checkpoints=begin_checkpoints)


def note(path, word):
    with Path(path, "ran").open("a") as file:
        file.write(f"{word} ")


def ran(path):
    """What has run since the last call."""
    file = Path(path, "ran")
    words = sorted(file.read_text().split()) if file.exists() else []
    file.write_text("")
    return words


@contextmanager
def warnings_logged(logger="ftray.checkpoints"):
    handler = logging.Handler()
    found = []
    handler.emit = lambda record: found.append(record.getMessage())
    logging.getLogger(logger).addHandler(handler)
    yield found


@ftray.remote(checkpoint=True)
def draw(path, size=8):
    note(path, "draw")
    return system.urandom(size)


@ftray.remote(checkpoint=True)
def zeros(path, size):
    note(path, "zeros")
    return bytes(size)


@ftray.remote(checkpoint=True)
def head(path, data):
    note(path, "head")
    return (ftray.get(data[0]) if isinstance(data, list) else data)[:8]


@ftray.remote
def same(value):
    return value
