"""Draws programs and edits of them, and compares each resumed run with a fresh one, on a real cluster.

A program has *cells*: numbers that stand in its script or in one of two modules, each reached in some way. Its stages
are checkpointed tasks that add up some cells. An edit raises one cell, or changes nothing that any stage can notice. So
a stage must run again exactly if its fresh value changes; any other rerun is needless. With `-s` their share is shown.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from support.projects import Project, drivers

from ftray.cluster_utils import Cluster

pytestmark = pytest.mark.heavy

PROGRAMS = int(os.environ.get("RESUMED_PROGRAMS", "5"))
SCRIPT = "job"
MODULES = ("one", "two")
# The definitions of a cell, and the body of a function that returns its number. `$` is its name and `<N>` its number.
ANYWHERE = {
    "constant": ("$ = <N>", "return $"),
    "function": ("def $(): return <N>", "return $()"),
    "default": ("def $(x=<N>): return x", "return $()"),
    "closure": ("$ = (lambda n: lambda: n)(<N>)", "return $()"),
    "method": ("class $:\n def get(self): return <N>", "return $().get()"),
    "field": ("@dataclasses.dataclass\nclass $:\n size: int = <N>", "return $().size"),
    "docstring": ("class $:\n '<N>'", "return int($.__doc__)"),
    "annotation": ("def $(x: <N>): pass", "return $.__annotations__['x']"),
    "cache": ("@functools.cache\ndef $(): return <N>", "return $()"),
    "registry": ("$ = {}\ndef add_$(f): $['a'] = f\n@add_$\ndef entry_$(): return <N>", "return $['a']()"),
    "variable": ("", "return int(os.environ['$'.upper()])"),
    "subtask": ("@ftray.remote\ndef $(): return <N>", "return ftray.get($.remote())"),
    "computed import": ("", "return importlib.import_module('plugin_' + '$').N"),
}
IN_MODULES = {
    "subclass": ("class $: pass\nclass Of$($): size = <N>", "return $.__subclasses__()[0].size"),
    "variable at import": ("$ = int(os.environ.get('$'.upper(), 0))", "return $"),
    "unpickled": ("class $: size = <N>", "return pickle.loads(b'c' + __name__.encode() + b'\\n$\\n.').size"),
    "setter": ("$ = 0\ndef set_$(n):\n global $\n $ = n\nset_$(<N>)", "return $"),
}
WHOLE = {
    "eval": ("$ = <N>", "return eval(b'$'.decode())"),
    "getattr": ("def $(): return <N>", "return getattr(sys.modules[__name__], b'$'.decode())()"),
}
"""These make their whole module count."""
WAYS = ANYWHERE | IN_MODULES | WHOLE
NOISE = ("# a comment", "def unused_{0}(): return {0}", "UNUSED_{0} = {0}", "class Unused{0}: size = {0}")
IMPORTS = "import dataclasses, functools, importlib, os, pickle, sys\nimport ftray"

cell = st.sampled_from(list(WAYS)).flatmap(
    lambda way: st.tuples(st.just(way), st.sampled_from((*MODULES, SCRIPT) if way in ANYWHERE else MODULES))
)
CELLS = 6
indexes = st.integers(0, CELLS - 1)
programs = st.tuples(
    st.lists(cell, min_size=CELLS, max_size=CELLS),
    st.lists(st.sets(indexes, min_size=1, max_size=2), min_size=4, max_size=4),
    st.lists(indexes | st.tuples(st.sampled_from(NOISE), st.sampled_from((*MODULES, SCRIPT))), min_size=2, max_size=2),
)


def render(cells, stages, edits):
    lines = {SCRIPT: [IMPORTS, "import one, two"], **{module: [IMPORTS] for module in MODULES}}
    files = {}
    variables = {}
    for number, edit in enumerate(edits):
        if isinstance(edit, tuple):
            lines[edit[1]].append(edit[0].format(number))
    for index, (way, place) in enumerate(cells):
        name = f"cell{index}"
        number = str(1 + edits.count(index))
        definitions, body = (text.replace("$", name).replace("<N>", number) for text in WAYS[way])
        lines[place] += [definitions, f"def get_{name}(): {body}"]
        if way.startswith("variable"):
            variables[name.upper()] = number
        elif way == "computed import":
            files[f"plugin_{name}.py"] = f"N = {number}"
    for index, used in enumerate(stages):
        calls = [f"{cells[each][1]}.get_cell{each}()".removeprefix(f"{SCRIPT}.") for each in sorted(used)]
        lines[SCRIPT].append(f"@ftray.remote(checkpoint=True)\ndef stage{index}(): return stamped({'+'.join(calls)})")
    lines[SCRIPT].append(f"start(runtime_env={{'env_vars': {variables}}})")
    lines[SCRIPT].append(f"show({', '.join(f's{index}=stage{index}.remote()' for index in range(len(stages)))})")
    return files | {f"{place}.py": "\n".join(text) for place, text in lines.items()}


@pytest.mark.timeout(30 * PROGRAMS)
def test_a_resumed_run_equals_a_fresh_one(tmp_path_factory):
    counts = Counter()

    @settings(max_examples=PROGRAMS, deadline=None, phases=[Phase.generate])
    @given(programs)
    def check(program):
        cells, stages, edits = program
        project = Project(process, cluster.address, tmp_path_factory.mktemp("program"))
        project.write(render(cells, stages, []))
        before = project.run().values
        for count in range(1, len(edits) + 1):
            project.write(render(cells, stages, edits[:count]))
            resumed = project.run()
            fresh = project.run(fresh=True)
            assert resumed.values == fresh.values
            unchanged = {name for name, value in fresh.values.items() if value == before[name]}
            needless = unchanged & resumed.ran
            for name in needless:
                assert any(cells[each][0] in WHOLE for each in stages[int(name[1:])]), resumed.log
            counts.update(changed=len(stages) - len(unchanged), unchanged=len(unchanged), needless=len(needless))
            before = fresh.values

    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        check()
    print(f"{dict(counts)}: {counts['needless'] / max(1, counts['unchanged']):.1%} of the unchanged stages ran again")
