"""Changes environment variables for a while.

Role: shell. Unlike `unittest.mock.patch.dict`, it restores only its own variables, and never empties the environment
under other threads.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def variables_set(values: Mapping[str, str]) -> Iterator[None]:
    """Sets these variables during the block."""
    former = {name: os.environ[name] for name in values if name in os.environ}
    try:
        os.environ.update(values)
        yield
    finally:
        for name in values.keys() - former.keys():
            os.environ.pop(name, None)
        os.environ.update(former)
