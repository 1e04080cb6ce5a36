"""Pickles the function of a `Parallel` call once, although each batch carries it.

Role: shell. A function of the main program is pickled by value, which is most of the cost of a short batch. Each batch
still unpickles a copy of its own.

Rule: only a batch with one plain function and scalar arguments qualifies. Other values may share objects with the
function's globals, and only a common pickle preserves that.
"""

from __future__ import annotations

import pickle
from copy import copy
from itertools import chain
from operator import itemgetter
from typing import Any

from ftray.base.serialization.codec import serialize
from ftray.base.serialization.reductions import SCALARS, Call
from ftray.exceptions import SerializationError
from ftray.util.batches import is_plain_function


def argument_types(batch: Any) -> set[type]:
    """The types of all arguments of a batch's calls. A batch may have thousands, so no Python code runs for each."""
    positional, named = map(itemgetter(1), batch.items), map(itemgetter(2), batch.items)
    values = chain(chain.from_iterable(positional), chain.from_iterable(each.values() for each in filter(None, named)))
    return set(map(type, values))


class LastFunction:
    """The pickle of the function that the latest batches have called."""

    def __init__(self) -> None:
        self._last: tuple[Any, Any] = (None, None)

    def pack(self, batch: Any) -> Any | None:
        """Returns the batch with its function already pickled, or None if it does not qualify."""
        function = batch.items[0][0]
        if not is_plain_function(function) or function.__module__ != "__main__":
            return None
        if any(other is not function for other, _, _ in batch.items) or not SCALARS.issuperset(argument_types(batch)):
            return None
        known, sent = self._last
        if known is not function:
            sent = _sent_form(function)
            self._last = function, sent
        packed = copy(batch)
        packed.items = [(sent, args, kwargs) for _, args, kwargs in batch.items]
        return packed


def _sent_form(function: Any) -> Any:
    try:
        pickled = serialize(function)
    except SerializationError:  # The batch reports it.
        return function
    return function if pickled.refs or pickled.buffers else Call(pickle.loads, pickled.inband)
