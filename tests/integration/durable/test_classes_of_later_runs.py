"""A detached actor has one class for each class of a script, however often the script is started."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from ftray.cluster_utils import Cluster

SCRIPT = """
import argparse, dataclasses, enum, logging, sys, typing
from decimal import Decimal
import ftray, msgspec

ARGS = argparse.Namespace(factor=int(sys.argv[1]), separator=" ")
number = name = ARGS.factor  # Only attributes have these names.
log = logging.getLogger("billing")

class Plan(enum.Enum):
    HOME = Decimal("0.25")

@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Meter:
    number: int
    plan: Plan = Plan.HOME
    tags: tuple = dataclasses.field(default_factory=tuple)

    @property
    def label(self):
        log.debug("label")
        return f"{self.plan.name}{ARGS.separator}{self.number}"

class Day(typing.NamedTuple):
    number: int

class Reading(msgspec.Struct, frozen=True):
    meter: Meter

class Refused(Exception):
    pass

def scale(value):
    return ARGS.factor * value

STEPS = {"scale": scale}

class Tariff:
    def price(self):
        return STEPS["scale"](10)

@ftray.remote(durable=True)
class Ledger:
    def __init__(self):
        self.counts, self.tariffs = {}, []

    def post(self, key, tariff):
        self.counts[key] = self.counts.get(key, 0) + isinstance(key, Plan | Meter | Day | Reading)
        self.tariffs.append(tariff)
        return sorted({each.price() for each in self.tariffs})

    def read(self):
        return self.counts

    def refuse(self):
        raise Refused

ftray.init(namespace="billing")
ledger = Ledger.options(name="ledger", lifetime="detached", get_if_exists=True).remote()
keys = Plan.HOME, Meter(7), Day(1), Reading(Meter(7))
before = ftray.get(ledger.read.remote())
prices = [ftray.get(ledger.post.remote(key, Tariff())) for key in keys][-1]
try:
    ftray.get(ledger.refuse.remote())
except Refused:
    print([before.get(key) for key in keys], list(ftray.get(ledger.read.remote()).values()), prices)
"""


@pytest.mark.heavy
def test_equal_values_of_two_runs_are_equal_and_a_class_with_other_variables_stays_apart(tmp_path):
    def run(folder, factor):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "job.py").write_text("\n" * len(folder) + SCRIPT)
        command = [sys.executable, tmp_path / folder / "job.py", factor]
        return subprocess.check_output(command, env=os.environ | cluster.environ, text=True).strip()

    with Cluster(heads=1, fsync=False) as cluster:
        assert run("first", "1") == "[None, None, None, None] [1, 1, 1, 1] [10]"
        assert run("second", "3") == "[1, 1, 1, 1] [2, 2, 2, 2] [10, 30]"
