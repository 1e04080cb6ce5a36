"""The owner's shell, its queue of effects, and the protocol for features."""

from __future__ import annotations

import ast
import inspect
import textwrap
from pathlib import Path

import pytest

import ftray
from ftray.base.config import Config
from ftray.features.cluster_core import ClusterCore
from ftray.owner.effects import Effect
from ftray.owner.features import HOOKS, Feature, Features, TaskObserver
from ftray.owner.lineage.effects import Abandon, Resume
from ftray.owner.shell.owner import Owner
from ftray.owner.state import OwnerState
from ftray.owner.tasks.effects import Unstarted

ROOT = Path(ftray.__file__).parent


@pytest.fixture
def owner():
    return ClusterCore(Config(), bytes(32), bytes(16), False, "/nowhere")


def subclasses(kind):
    return {each for sub in kind.__subclasses__() for each in subclasses(sub) or {sub}}


def test_each_effect_has_a_handler(owner):
    assert owner.handlers.keys() == subclasses(Effect)


def test_all_parts_of_the_state_share_one_queue(owner):
    state = owner.runtime.state
    assert state.effects is owner.runtime.table.effects is state.dispatcher.effects is state.reconstruction.effects


def test_effects_run_in_order_and_only_abandon_runs_inside_another(owner):
    effects = owner.runtime.effects
    order = []

    def cause_more(effect):
        effects.append(Resume("third"))
        effects.appendleft(Abandon("at once"))
        owner.run_effects()
        order.append(effect.task)

    owner.handlers[Unstarted] = cause_more
    owner.handlers[Resume] = owner.handlers[Abandon] = lambda effect: order.append(effect.task)
    effects.extend((Unstarted("first"), Resume("second")))
    owner.run_effects()
    assert order == ["at once", "first", "second", "third"]


def test_the_queue_is_emptied_again_after_a_handler_has_raised(owner):
    done = []
    owner.handlers[Unstarted] = lambda effect: 1 / 0
    owner.handlers[Resume] = done.append
    owner.runtime.effects.extend((Unstarted(None), Resume(None)))
    with pytest.raises(ZeroDivisionError):
        owner.run_effects()
    owner.run_effects()
    assert done == [Resume(None)]


@pytest.mark.parametrize("wiring", [Owner, OwnerState])
def test_a_constructor_assigns_nothing_to_the_parts_that_it_has_built(wiring):
    tree = ast.parse(textwrap.dedent(inspect.getsource(wiring.__init__)))
    targets = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
    assert {ast.unparse(node.value) for node in targets} == {"self"}


def test_each_hook_is_called_and_some_feature_needs_it():
    sources = {path: path.read_text("utf-8") for path in ROOT.rglob("*.py") if path != ROOT / "owner" / "features.py"}
    text = "\n".join(sources.values())
    assert {name for name in HOOKS if f"features.{name}" not in text or f"def {name}(" not in text} == set()


class Listener(Feature):
    def __init__(self, calls, answer=False):
        self.calls = calls
        self.answer = answer

    def on_process_dead(self, worker_id):
        self.calls.append(self)

    def is_rebuilding(self):
        self.calls.append(self)
        return self.answer


class Later(Listener):
    """It inherits its hooks."""


def test_an_event_reaches_all_features_in_order_and_a_question_ends_at_the_first_true_answer():
    calls = []
    features = Features()
    assert not features.is_rebuilding()
    first, second = Listener(calls, answer=True), Later(calls)
    features.attach(first)
    features.attach(second)
    features.on_process_dead(b"w")
    assert calls == [first, second]
    assert features.is_rebuilding()
    assert calls[2:] == [first]


def test_a_feature_replaces_an_earlier_one_of_its_class():
    calls = []
    features = Features()
    features.attach(Listener(calls))
    features.attach(latest := Listener(calls))
    features.on_process_dead(b"w")
    assert calls == [latest]


def test_no_feature_of_a_new_owner_is_interested_in_plain_tasks(owner):
    assert not any(owner.runtime.features.interests)


def test_interest_follows_what_features_watch():
    features = Features()
    feature = Feature()
    feature.watched = set()
    features.attach(feature)
    assert not any(features.interests)
    feature.watched.add(b"a")
    assert any(features.interests) and features.watch_any({b"a", b"b"}) and not features.watch_any({b"b"})
    features.attach(TaskObserver())
    assert features.watches_all and features.watch_any({b"b"})
