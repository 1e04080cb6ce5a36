"""Whatever a call takes from a cache of files is among the files on which it depends (`footprints/cached_files.py`)."""

from __future__ import annotations

import functools
import os
import weakref
from collections import OrderedDict
from contextlib import nullcontext
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.features.checkpoints.footprints.cached_files import CachedFiles
from ftray.features.checkpoints.footprints.listener import READ
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.task_files import TaskFiles

DAYS = 8


def kept_in(table, read, size=1000):
    def load(key):
        if not table.get(key):
            table[key] = read(key)
        if len(table) > size:
            del table[next(iter(table))]
        return table[key]

    return load


def kept_in_slots(slots, read):
    def load(day):
        if not slots[day]:
            slots[day] = read(day)
        return slots[day]

    return load


def kept_in_context(read):
    variable = ContextVar("files", default=None)

    def load(key):
        variable.set(variable.get() or {})
        return kept_in(variable.get(), read)(key)

    return load


SLOTS = {"list": lambda: [0] * DAYS, "array": lambda: np.zeros(5000), "series": lambda: pd.Series(np.zeros(DAYS))}
LOADERS = {
    **{name: lambda read, keys, make=make: kept_in_slots(make(), read) for name, make in SLOTS.items()},
    "context variable": lambda read, keys: kept_in_context(read),
    "cache": lambda read, keys: functools.cache(read),
    "small lru": lambda read, keys: functools.lru_cache(2)(read),
    "dict": lambda read, keys: kept_in({}, read),
    "small dict": lambda read, keys: kept_in({}, read, 2),
    "full dict": lambda read, keys: kept_in(OrderedDict.fromkeys(range(-80, 0)), read, 80),
    "zeros": lambda read, keys: kept_in(dict.fromkeys(keys, 0), read),
    "many slots": lambda read, keys: kept_in(dict.fromkeys([*keys, *range(-80, 0)]), read),
}
KEYS = {"number": int, "name": str, "path": lambda day: Path(f"in/{day}")}
days = st.integers(0, DAYS - 1)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("days")
    for day in range(DAYS):
        (folder / str(day)).write_text(str(day))
    return folder


class Worker:
    """Runs calls as `Tracer` does, and reports their reads in place of the kernel."""

    def __init__(self, folder, make_loader, keys):
        self.folder = folder
        self.cached = CachedFiles()
        self.files = None
        this = weakref.ref(self)  # The loader must not lead to the objects that watch it.

        def read(key):
            path = folder / os.path.basename(str(key))
            found = path.stat()
            before = found.st_mode, found.st_ino, found.st_size, found.st_mtime_ns
            this().files.add((0, True, READ, os.fsencode(path), b"", before, b"", b""))
            return int(path.read_text()) + 1

        self.load = make_loader(read, keys)
        self.cached.holders.add_actor(SimpleNamespace(load=self.load))

    def run(self, argument, keys):
        """Returns the names of the files on which the call depends."""
        files = self.files = TaskFiles(Roots(str(self.folder)), lambda path: False, nullcontext)
        lookups = self.cached.lookups()
        call = SimpleNamespace(name="f", arguments=[argument], files=files, reached=lambda: None, lookups=lookups)
        for key in keys:
            self.load(key)
        if files.has_news:
            self.cached.settle([call])
        footprints = [*self.cached.footprints(call), files.take(has_ended=True)]
        return {os.path.basename(file.name).decode() for each in footprints for file in each.files}


@pytest.mark.parametrize("loader", LOADERS)
@given(kind=st.sampled_from(list(KEYS)), calls=st.lists(st.tuples(days, st.lists(days, max_size=2)), min_size=4))
def test_a_call_depends_on_each_file_that_it_has_looked_up(folder, loader, kind, calls):
    """Each call looks up the file that its argument names, and may look up others. Slots are found by numbers."""
    kind = "number" if loader in SLOTS else kind
    keys = [KEYS[kind](day) for day in range(DAYS)]
    worker = Worker(folder, LOADERS[loader], keys)
    for day, others in calls:
        used = [day, *others]
        assert worker.run(keys[day], [keys[each] for each in used]) >= set(map(str, used))
