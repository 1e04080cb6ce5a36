"""Every name of ftray that can be in stored data is listed, and keeps its meaning.

Stored functions, classes, states and checkpoints are pickles, which name what they need by module and qualified name.
The keys of checkpoints contain the names of the functions that a task uses. If a listed definition must move, give it
its old name with `ftray/base/pickled_names.py`. Never remove a line from the list.
"""

from __future__ import annotations

import inspect
import io
import pickle
import re
import runpy
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec

import pytest
from support.processes import ROOT
from support.simulation import simulated

import ftray
from ftray.base.pickled_names import PICKLED_AS
from ftray.features.checkpoints.stubs import LOADER
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.util.placement_group import placement_group
from ftray.util.queue import Queue
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

LISTED = set((ROOT / "tests" / "support" / "released" / "pickled_names.txt").read_text().split())
RECORDER = runpy.run_path(str(ROOT / ".ci" / "released_api.py"))
LOAD_ALL = """
import pickle, sys

for line in sys.stdin.read().split():
    module, name = line.split(":")
    value = pickle.loads(b"\\x80\\x04c" + f"{module}\\n{name}\\n.".encode())
    if (value.__module__, value.__qualname__) != (module, name):
        print(line)
"""


def name_of(definition):
    return f"{definition.__module__}:{definition.__qualname__}"


def is_ours(value):
    return (inspect.isfunction(value) or inspect.isclass(value)) and value.__module__.partition(".")[0] == "ftray"


def test_each_listed_name_loads_in_a_new_process_and_is_pickled_under_that_name():
    names = [name for name in LISTED if "polars" not in name or find_spec("polars")]
    renamed = subprocess.run([sys.executable, "-c", LOAD_ALL], input=" ".join(names), capture_output=True, text=True)
    assert (renamed.stdout, renamed.stderr) == ("", "")


def test_the_public_functions_and_classes_are_listed():
    """A user's function that uses one of them is pickled with its name."""
    modules = [import_module(name) for name in RECORDER["MODULES"].split() if name.startswith("ftray")]
    values = [getattr(module, name) for module in modules for name in RECORDER["public_names"](module)]
    assert {name_of(value) for value in values if is_ours(value) and "<" not in value.__qualname__} - LISTED == set()


@pytest.mark.parametrize("module", PICKLED_AS)
def test_the_definitions_with_a_stable_name_are_listed(module):
    source = (ROOT / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8")
    names = re.findall(r"^@stable_name\n(?:@.*\n)*(?:def|class) (\w+)", source, re.MULTILINE)
    assert names
    assert {f"{PICKLED_AS[module]}:{name}" for name in names} - LISTED == set()


@pytest.mark.parametrize("name", ["config", "history", "history.events", "jobs", "worker.objects.refs"])
def test_a_module_of_a_release_loads_if_a_function_only_mentions_its_name(name):
    """cloudpickle stores `ftray.history` with a method that uses `ftray.get` and `self.history`."""
    code = f"import pickle; pickle.loads(b'ccloudpickle.cloudpickle\\nsubimport\\n(Vftray.{name}\\ntR.')"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_program_cannot_import_a_module_that_does_not_exist():
    with pytest.raises(ModuleNotFoundError):
        import_module("ftray.no_such_module")


PICKLE_A_COMPILED_FUNCTION = """
import sys, types
from ftray.compat.raylibs.placeholders import _Placeholder
from ftray.base.serialization.codec import deserialize, serialize

sys.modules["dask"] = None  # It is not installed.
_Placeholder("refused").exec_module(sys.modules.setdefault("ray.data", types.ModuleType("ray.data")))
library = sys.modules["library"] = types.ModuleType("library")
library.compiled = type("Compiled", (), {"__module__": None, "__reduce__": lambda self: "compiled"})()
assert deserialize(serialize(library.compiled).to_bytes()) is library.compiled
assert "ftray.api.checkpoints.functions" not in sys.modules
"""


def test_the_search_for_the_module_of_a_compiled_function_imports_nothing():
    done = subprocess.run([sys.executable, "-c", PICKLE_A_COMPILED_FUNCTION], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_the_loader_of_large_checkpoints_is_listed():
    assert ":".join(LOADER) in LISTED


class Store:
    def items(self):
        yield 1


def fail():
    raise KeyError("k")


def values_of_each_kind(group):
    """What a program can get from ftray, and may keep in a state, capture in a function or pass as an argument."""
    actor_class = ftray.remote(num_cpus=0)(Store)
    actor = actor_class.remote()
    function = ftray.remote(fail)
    context = ftray.get_runtime_context()
    with pytest.raises(KeyError) as failure:
        ftray.get(function.remote())
    return [
        ftray.put(1),
        actor,
        actor.items,
        actor.items.options(num_returns="streaming"),
        actor_class,
        actor_class.options(num_cpus=1),
        ftray.remote(durable=True)(type("Empty", (), {})).remote(),
        function,
        function.options(max_retries=1),
        function.bind(),
        ftray.get(ftray.remote(num_returns="dynamic")(lambda: (yield 1)).remote()),
        group,
        group.id,
        PlacementGroupSchedulingStrategy(group),
        NodeAffinitySchedulingStrategy(context.get_node_id(), soft=True),
        ftray.get_runtime_context,
        context.job_id,
        ftray.runtime_env.RuntimeEnv(env_vars={"A": "1"}, config={"setup_timeout_seconds": 5}),
        Queue(),
        failure.value,
        ftray.exceptions.ActorDiedError("why"),
    ]


@simulated(nodes=0, driver_cpus=2)
def test_a_state_with_values_of_each_kind_has_only_listed_names(cluster):
    group = placement_group([{"CPU": 1}])
    state = Store()
    state.values = values_of_each_kind(group)
    codec = StateCodec(Store, 1 << 20, warns=False)
    data, _ = codec.dump(state)
    found = set()

    def find(module, name):
        found.add(f"{module}:{name}")
        return pickle.Unpickler(io.BytesIO(), fix_imports=False).find_class(module, name)

    codec.load(data, find=find)
    ours = {name for name in found if name.startswith(("ftray.", "ftray:"))}
    assert len(ours) > 10
    assert ours - LISTED == set()
    ftray.util.remove_placement_group(group)
