"""A state with `DurableDict`s behaves like one with dicts, through commits, failed commits and restarts.

Each operation is applied to both states. They are compared as graphs, so an alias that a restart has split is found as
well as a lost write. The comparison reads no value through the mapping, which would touch it.
"""

from __future__ import annotations

import copy
import pickle
import threading
from types import SimpleNamespace

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from support.durable_dicts import SavedActor
from support.plugins.hypothesis_profiles import sequences

from ftray.exceptions import SerializationError
from ftray.util import DurableDict

keys = st.sampled_from([0, 1, 1.0, True, "a", ("a", 2)])
paths = st.lists(st.integers(0, 3), max_size=4)
endings = st.sampled_from(["commit", "commit", "commit", "restart", "nothing"])
MAKERS = {
    "number": lambda mapping: 7,
    "list": lambda mapping: [[]],
    "tuple": lambda mapping: ([],),
    "object": lambda mapping: SimpleNamespace(part=[]),
    "mapping": lambda mapping: mapping({0: [], "a": mapping(a=[])}),
}
OPERATIONS = {
    "pop": lambda target, key: target.pop(key, None),
    "popitem": lambda target, key: target and target.popitem(),
    "clear": lambda target, key: target.clear(),
    "get": lambda target, key: target.get(key),
    "setdefault": lambda target, key: target.setdefault(key, []),
    "move to end": lambda target, key: target.update({key: target.pop(key, 0)}),
    "values": lambda target, key: [value.append(1) for value in target.values() if type(value) is list],
    "items": lambda target, key: list(reversed(target.items())),
    "copy": lambda target, key: copy.copy(target),
    "union": lambda target, key: target | {key: 1},
    "deep copy": lambda target, key: copy.deepcopy(target.get(key)),
    "pickle": lambda target, key: pickle.loads(pickle.dumps(target.get(key))),
}


def follow(state, path, kinds):
    """The last object of these kinds on a path from `state.root`."""
    found = value = state.root
    for step in path:
        if isinstance(value, SimpleNamespace):
            value = value.part
        elif isinstance(value, list | tuple) and value:
            value = value[step % len(value)]
        elif isinstance(value, dict | DurableDict) and value:
            value = value[list(value)[step % len(value)]]
        if isinstance(value, kinds):
            found = value
    return found


def store(target, key, value):
    if isinstance(target, list):
        target.append(value)
    elif isinstance(target, dict | DurableDict):
        target[key] = value


def graph_of(value, numbers):
    if isinstance(value, tuple):
        return tuple(graph_of(item, numbers) for item in value)
    if value is None or isinstance(value, int | float | str):
        return repr(value)
    if id(value) in numbers:
        return numbers[id(value)]
    numbers[id(value)] = len(numbers)
    if isinstance(value, DurableDict):
        return [graph_of((key, entry.value), numbers) for key, entry in value._entries.by_key.items()]
    parts = value if isinstance(value, list) else (value if isinstance(value, dict) else vars(value)).items()
    return [graph_of(part, numbers) for part in parts]


def attributes(mapping):
    return {"root": mapping({0: [[]], "a": MAKERS["mapping"](mapping)}), "alias": None}


class States(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.actor = SavedActor(**attributes(DurableDict))
        self.model = SimpleNamespace(**attributes(dict))
        self.hidden = {}
        """An alias into each state that is not saved, like a global or a cache."""
        self.commit()

    def both(self, ending, change):
        change(self.model, dict)
        change(self.actor.state, DurableDict)
        if ending != "nothing":
            self.commit()
        if ending == "restart":
            self.restart()

    def commit(self):
        self.actor.commit()
        self.committed = pickle.dumps(self.model)
        assert graph_of(self.actor.saved_state(), {}) == graph_of(self.model, {})

    @rule()
    def restart(self):
        self.actor.restart()
        self.model = pickle.loads(self.committed)
        self.hidden = {}

    @rule(path=paths, key=keys, kind=st.sampled_from(sorted(MAKERS)), ending=endings)
    def add(self, path, key, kind, ending):
        self.both(ending, lambda state, cls: store(follow(state, path, list | cls), key, MAKERS[kind](cls)))

    @rule(path=paths, key=keys, source=paths, ending=endings)
    def share(self, path, key, source, ending):
        self.both(ending, lambda state, cls: store(follow(state, path, list | cls), key, follow(state, source, object)))

    @rule(path=paths, key=keys, name=st.sampled_from(sorted(OPERATIONS)), keeps=st.booleans(), ending=endings)
    def operate(self, path, key, name, keeps, ending):
        def change(state, cls):
            result = OPERATIONS[name](follow(state, path, cls), key)
            state.alias = result if keeps else None

        self.both(ending, change)

    @rule(path=paths, is_hidden=st.booleans(), ending=endings)
    def write_through_an_alias_and_move_it(self, path, is_hidden, ending):
        def change(state, cls):
            holder, name = (self.hidden, cls) if is_hidden else (vars(state), "alias")
            store(holder.get(name), "alias", len(path))
            holder[name] = follow(state, path, list | cls)

        self.both(ending, change)

    @rule(path=paths, key=keys, is_hidden=st.booleans(), ending=endings)
    def put_an_alias_back(self, path, key, is_hidden, ending):
        def change(state, cls):
            store(follow(state, path, cls), key, self.hidden.pop(cls, None) if is_hidden else state.alias)
            state.alias = None

        self.both(ending, change)

    @rule(path=paths, ending=endings)
    def replace_the_root(self, path, ending):
        self.both(ending, lambda state, cls: setattr(state, "root", follow(state, path, cls)))

    @rule()
    def fail_to_commit(self):
        self.actor.state.root["lock"] = threading.Lock()
        with pytest.raises(SerializationError):
            self.actor.commit()
        del self.actor.state.root["lock"]

    @invariant()
    def the_states_are_equal(self):
        assert graph_of(self.actor.state, {}) == graph_of(self.model, {})

    def teardown(self):
        vars(self.actor.state).clear()
        self.actor.commit()
        assert not self.actor.log.entries.items and not self.actor.codec.rows.size_bytes


TestStates = States.TestCase
TestStates.settings = sequences()
