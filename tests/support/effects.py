"""Reads an owner's queue of effects in place of its shell."""

from __future__ import annotations


def queued(dispatcher, kind):
    """The effects of one kind, which stay in the queue."""
    return [each for each in dispatcher.effects if type(each) is kind]


def take(dispatcher, kind):
    """Removes the effects of one kind from the queue, and returns them."""
    found = queued(dispatcher, kind)
    others = [each for each in dispatcher.effects if type(each) is not kind]
    dispatcher.effects.clear()
    dispatcher.effects.extend(others)
    return found


def take_changes(dispatcher):
    """The changes of demands and leases that the shell would send now."""
    changes = dispatcher.changes
    dispatcher.on_changes_taken()
    take(dispatcher, type(changes))
    return changes
