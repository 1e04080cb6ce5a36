"""With real processes and libraries: what ftray does unasked changes no result and no side effect."""

from __future__ import annotations

import os
import re
import sys

import pytest
from support.processes import ROOT

import ftray
from ftray.base.config import Config

pytestmark = pytest.mark.heavy

STORE_BYTES = 8 << 20
ROUNDS = 12


def all_off():
    page = (ROOT / "docs" / "automatic.md").read_text().partition("## After a fault")[0]
    defaults = Config()
    return {name: type(getattr(defaults, name))(value) for name, value in re.findall(r"\| `(\w+)=(\d+)`", page)}


def cross_validate(folder, settings):
    """Keeps one fold of each round. All folds together would fit neither in the store nor on disk."""

    def note(*words):
        with open(os.environ["JOURNAL"], "a") as file:
            print(*words, file=file)

    @ftray.remote(num_returns=10)
    def split(seed):
        import numpy as np

        note("split", seed)
        return list(np.random.default_rng(seed).integers(100, size=(10, 25_000)))

    @ftray.remote
    class Model:
        def __init__(self):
            import numpy as np

            note("model")
            self.total = np.zeros(25_000)

        def fit(self, *folds):
            note("fit", len(folds))
            self.total += sum(folds)
            was_preloaded = any("numpy" in getattr(finder, "revealed", ()) for finder in sys.meta_path)
            return float(self.total.sum()), was_preloaded

    folder.mkdir()
    environment = {"env_vars": {"JOURNAL": str(folder / "journal")}, "preload": ["numpy"]}
    settings = {**settings, "spill_bytes_max": STORE_BYTES}
    with ftray.init(num_cpus=2, object_store_memory=STORE_BYTES, runtime_env=environment, _system_config=settings):
        held_out = []
        fits = []
        for seed in range(ROUNDS):
            first, *folds = split.remote(seed)
            held_out.append(first)
            fits.append(ftray.get(Model.remote().fit.remote(*folds)))
        fits.append(ftray.get(Model.remote().fit.remote(*held_out)))
    totals, preloaded = zip(*fits)
    return (totals, sorted((folder / "journal").read_text().splitlines())), any(preloaded)


def test_a_program_does_the_same_with_all_mechanisms_on_and_off(tmp_path):
    outcome_on, preloaded_on = cross_validate(tmp_path / "on", {})
    outcome_off, preloaded_off = cross_validate(tmp_path / "off", all_off())
    assert outcome_on == outcome_off
    assert len(outcome_on[1]) == 3 * ROUNDS + 2
    assert (preloaded_on, preloaded_off) == (True, False)
