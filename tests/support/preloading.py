"""A worker entry point that imports libraries in the fork server first, such as `preloading:pytest,numpy`.

A worker imports the test module whose function it runs, and with it pytest and often numpy. That takes longer than most
tests do. With this entry point it happens once for a session, instead of once for each worker.
"""

from __future__ import annotations

import importlib
import os
from types import ModuleType

LIBRARIES = ("pytest", "numpy")


def entry_for(test_module):
    """The `worker_entry` of a node that preloads those of the `LIBRARIES` that a test module imports."""
    imported = {each.__name__ for each in vars(test_module).values() if isinstance(each, ModuleType)}
    return f"tests.support.preloading:{','.join(name for name in LIBRARIES if name in imported)}"


def __getattr__(libraries):
    """The fork server looks up its entry point here."""
    names = [name for name in libraries.split(",") if name]
    if not set(names) <= set(LIBRARIES):
        raise AttributeError(libraries)
    environ = os.environ.copy()
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # The fork server must stay single-threaded.
    for name in names:
        importlib.import_module(name)
    os.environ.clear()
    os.environ.update(environ)
    from ftray.features.worker_entry import worker_main

    return worker_main
