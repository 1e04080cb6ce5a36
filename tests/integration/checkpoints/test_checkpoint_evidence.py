"""A stored result is used if, and only if, what its worker has used is the same. Real processes, on one cluster."""

from __future__ import annotations

import base64
import hashlib
import pickle
import textwrap

import pytest
from support.projects import Project, drivers

from ftray.cluster_utils import Cluster

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        yield cluster, process


@pytest.fixture
def project(cluster, tmp_path):
    return Project(cluster[1], cluster[0].address, tmp_path)


# Each way to reach code or a setting: the body of a task, what the script has before it, and files. Every task returns
# the number that stands for `<N>`. `$` stands for the way's name.
WAYS = {
    "subclasses": ("$.total()", "import $", {"$.py": """
        class Rule: pass
        class Tax(Rule):
            def apply(self): return <N>
        def total(): return sum(rule().apply() for rule in Rule.__subclasses__())
    """}),
    "new_subclass": ("sum(rule.size for rule in $.Rule.__subclasses__())", "import $", {
        "$/__init__.py": "class Rule: pass\nfrom . import more",
        "$/more.py": "from . import Rule\nclass One(Rule): size = 1\n<IF_EDITED>class Two(Rule): size = 1",
    }),
    "computed_import": ("importlib.import_module('$.' + 'linear'[:9]).predict()", "import importlib", {
        "$/__init__.py": "", "$/linear.py": "def predict(): return <N>",
    }),
    "listed_plugins": ("$.count()", "import $", {
        "$/__init__.py": """
            import importlib, pkgutil
            def count():
                return sum(importlib.import_module('$.' + x.name).SIZE for x in pkgutil.iter_modules(__path__))
        """,
        "$/p1.py": "SIZE = 1", "$/p<N>.py": "SIZE = 1",
    }),
    "import_in_body": ("__import__('$').f()", "", {
        "$.py": "def f():\n from $_2 import N\n return N", "$_2.py": "N = <N>",
    }),
    "optional_import": ("$.f()", "import $", {
        "$.py": "def f():\n try:\n  import $_2\n except ImportError:\n  return 1\n return 2", "$_<N>.py": "",
    }),
    "loaded_from_path": ("$.f()", "import $", {"$.py": """
        import importlib.util
        def f():
            spec = importlib.util.spec_from_file_location("by_path", "$_folder/code.py")
            spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
            return module.N
    """, "$_folder/code.py": "N = <N>"}),
    "executed_file": ("runpy.run_path('$_settings.py')['N']", "import runpy", {"$_settings.py": "N = <N>"}),
    "computed_name": ("$.f('st' + 'ep'[:9])", "import $", {
        "$.py": "import $_2\ndef f(name): return getattr($_2, name)()", "$_2.py": "def step(): return <N>",
    }),
    "evaluated": ("$.f('TIMIL'[::-1])", "import $", {"$.py": "LIMIT = <N>\ndef f(text): return eval(text)"}),
    "registry": ("$.STEPS['a']()", "import $", {
        "$/__init__.py": "STEPS = {}\ndef step(f): STEPS[f.__name__] = f\nfrom . import steps",
        "$/steps.py": "from . import step\n@step\ndef a(): return <N>",
    }),
    "patched": ("$.f()", "import $", {
        "$.py": "N = 0\ndef f():\n import $_patch\n return N", "$_patch.py": "import $\n$.N = <N>",
    }),
    "unpickled": ("pickle.loads(open('$.pickle', 'rb').read()).predict()", "import pickle", {
        "$.py": "class Model:\n def predict(self): return <N>",
    }),
    "argument": ("ftray.get(apply.remote([ftray.put(getattr(__import__('$'), 'Model')())]))", """
        @ftray.remote
        def apply(refs): return ftray.get(refs[0]).predict()
    """, {"$.py": "class Model:\n def predict(self): return <N>"}),
    "docstring": ("int(inspect.getdoc(prompt))", "import inspect\ndef prompt(): '<N>'", {}),
    "docstring_in_module": ("$.f()", "import $", {"$.py": "def g(): '<N>'\ndef f(): return int(g.__doc__)"}),
    "annotation": ("hinted.__annotations__['x']", "def hinted(x: <N>): pass", {}),
    "default": ("$.Config().size", "import $", {
        "$.py": "import msgspec\nclass Config(msgspec.Struct): size: int = <N>",
    }),
    "setting_from_file": ("$.N", "import $", {"$.py": "N = int(open('$.txt').read())", "$.txt": "<N>"}),
    "variable_at_import": ("$.N", "import $", {"$.py": "import os\nN = int(os.getenv('$'.upper(), 0))"}),
    "variable_in_task": ("int(os.environ['$'.upper()])", "", {}),
    "all_variables": ("int(max(x for name, x in os.environ.items() if name.startswith('ALL_')))", "", {}),
    "subtask": ("ftray.get(child.remote('$'))", """
        @ftray.remote
        def child(name): return __import__(name).N
    """, {"$.py": "N = <N>"}),
    "generator": ("ftray.get(next(items.remote('$')))", """
        @ftray.remote
        def items(name): yield __import__(name).N
    """, {"$.py": "N = <N>"}),
    "own_environment": ("ftray.get(packaged.remote())", """
        @ftray.remote(runtime_env={"py_modules": ["elsewhere/$"]})
        def packaged():
            import $
            return $.N
    """, {"elsewhere/$/__init__.py": "N = <N>"}),
    "own_actor": ("ftray.get(Loader.remote().load.remote('$'))", """
        @ftray.remote
        class Loader:
            def load(self, name): return __import__(name).N
    """, {"$.py": "N = <N>"}),
    "named_actor": ("ftray.get(ftray.get_actor('$').get.remote())", """
        @ftray.remote
        class Named:
            def get(self): return <N>
        named = Named.options(name="$").remote()
    """, {}),
    "extended_path": ("sys.path.append('$_folder') or __import__('$').N", "", {"$_folder/$.py": "N = <N>"}),
}  # fmt: skip


def all_ways(ways, edited):
    numbers = {way: "2" if way in edited else "1" for way in ways}
    variables = {way.upper(): number for way, number in numbers.items() if "variable" in way}
    files = {}
    script = [f"start(runtime_env={{'env_vars': {variables}}})"]
    for way in ways:
        body, before, own = WAYS[way]

        def fill(text, way=way):
            text = textwrap.dedent(text).replace("<IF_EDITED>", "" if way in edited else "#")
            return text.replace("$", way).replace("<N>", numbers[way])

        files.update((fill(name), fill(text)) for name, text in own.items())
        script += [fill(before), f"@ftray.remote(checkpoint=True)\ndef of_{way}(): return stamped({fill(body)})"]
    script.append(f"show({', '.join(f'{way}=of_{way}.remote()' for way in ways)})")
    return {**files, "job.py": "\n".join(script)}


@pytest.mark.parametrize("half", [0, 1])
def test_an_edit_reruns_the_tasks_that_reach_it_in_any_way_and_no_others(project, half):
    ways = list(WAYS)[half::2]
    project.write(all_ways(ways, ()))
    (project.folder / "unpickled.pickle").write_bytes(b"cunpickled\nModel\n" + pickle.EMPTY_TUPLE + b"R.")
    assert project.run()[1:] == (set(ways), "")
    for edited, ran in ((ways[::2], ways[::2]), (ways, ways[1::2])):
        project.write(all_ways(ways, edited))
        run = project.run()
        assert run.values == {way: 2 if way in edited else 1 for way in ways}
        assert run.ran - {"all_variables"} == set(ran) - {"all_variables"}, run.log  # That one sees any variable.


STAGES = """
import dataclasses, functools, logging, os, re, threading

log, lock, TIMES = logging.getLogger("stages"), threading.Lock(), {}
WORD = re.compile("[a-z]+")

def timed(function):
    @functools.wraps(function)
    def wrapper(*args):
        TIMES[function.__name__] = 0
        return function(*args)
    return wrapper

@dataclasses.dataclass
class Config:
    size: int

class Stage:
    pass

class Loader(Stage):
    def run(self, config):
        with lock:
            log.debug("loading")
        return config.size + len(WORD.findall("a b"))

@timed
def load(config):
    return Loader().run(config)

def helper(x):
    "Doubles."
    return 2 * x

FACTOR = int(os.environ.get("LATER_FACTOR", "1")) * 10

class Reporter(Stage):
    def run(self, x):
        return x * FACTOR

@timed
def report(x):
    log.debug("reporting")
    return Reporter().run(x) + 100
"""
PIPELINE = """
@ftray.remote(checkpoint=True)
def first(config):
    {imports}
    return stamped({prefix}helper({prefix}load(config)))

@ftray.remote(checkpoint=True)
def second(pair):
    {imports}
    return stamped({prefix}report(pair[0]))

start(runtime_env={{"env_vars": {{"LATER_FACTOR": sys.argv[1]}}}})
ftray.get(second.remote((0, 0)))  # so that the worker has run the later stage
show(first=(ref := first.remote({prefix}Config(1))), second=second.remote(ref))
"""


@pytest.mark.parametrize("layout", ["script", "module", "imported in the task", "local mode"])
def test_editing_a_later_stage_reruns_only_that_stage(project, layout):
    def write(stages):
        if layout == "script":  # in which no lock can travel
            stages = stages.replace("threading.Lock()", "__import__('contextlib').nullcontext()")
            project.write({"job.py": stages + PIPELINE.format(imports="", prefix="")})
        else:
            imports = "import stages" * (layout == "imported in the task")
            job = "import stages\n" + PIPELINE.format(imports=imports, prefix="stages.")
            project.write({"stages.py": stages, "job.py": job})

    if layout == "local mode":
        project.address = "local"
    write(STAGES)
    assert project.run("1").values == {"first": 6, "second": 160}
    later = STAGES.replace("+ 100", "+ 200").replace("* 10\n", "* 20\n").replace("x * FACTOR", "FACTOR * x")
    write("# a comment\n" + later.replace("Doubles.", "Twice.") + "def unused(): pass\n")
    run = project.run("3")
    assert run.ran == {"second"}, run.log
    assert run.values["second"] == (560 if "module" in layout or "task" in layout else 320)


def test_a_resumed_job_says_what_it_has_reused_and_why_the_rest_ran(project):
    job = """
        import importlib
        LIMIT = {}
        @ftray.remote(checkpoint=True)
        def same(x): return stamped(x)
        @ftray.remote(checkpoint=True)
        def limited(): return stamped(LIMIT)
        @ftray.remote(checkpoint=True)
        def loads(name): return stamped(importlib.import_module(name).scale())
        @ftray.remote(checkpoint=True)
        def reads(name): return stamped(os.environ.get(name))
        @ftray.remote
        def parent(): return ftray.get(same.remote(0))
        start(runtime_env={{"env_vars": {{"MODE": str(LIMIT)}}}})
        ftray.get([same.remote(x) for x in range(LIMIT + 1)])
        show(a=parent.remote(), b=limited.remote(), c=loads.remote("model"), d=reads.remote("MODE"))
    """
    project.write({"job.py": job.format(1), "model.py": "def scale(): return 1"})
    assert project.run().log == ""
    assert (
        project.run().log == "ftray reused 6 of 6 checkpointed results\n  ran again, without checkpoints: parent (1)\n"
    )
    project.write({"job.py": job.format(2), "model.py": "def scale(): return 2"})
    first, *lines = project.run().log.splitlines()
    assert first == "ftray reused 3 of 7 checkpointed results"
    assert sorted(lines) == [
        "  limited: 1 ran because LIMIT changed",
        "  loads: 1 ran because model.scale changed",
        "  ran again, without checkpoints: parent (1)",
        "  reads: 1 ran because the variable MODE changed",
        "  same: 1 ran because no result was stored for the arguments",
    ]


def test_what_an_earlier_task_has_left_in_a_worker_counts(project):
    files = {
        "job.py": """
            import shared
            @ftray.remote
            def warm(): return shared.model(), shared.level(), shared.fill()
            @ftray.remote(checkpoint=True)
            def cached(): return stamped(shared.model().N)
            @ftray.remote(checkpoint=True)
            def variable(): return stamped(shared.level())
            @ftray.remote(checkpoint=True)
            def filled(): return stamped(shared.filled())
            start(runtime_env={"env_vars": {"LEVEL".lower(): "<N>"}})
            ftray.get(warm.remote())
            show(cached=cached.remote(), variable=variable.remote(), filled=filled.remote())
        """,
        "shared.py": """
            import functools, importlib, os
            TABLE = {}
            @functools.cache
            def model(): return importlib.import_module("ledom"[::-1])
            @functools.cache
            def level(): return int(os.environ["LEVEL".lower()])
            def fill(): TABLE["n"] = <N>
            def filled(): return TABLE.get("n")
        """,
        "model.py": "N = <N>",
    }
    for number in (1, 2):
        project.write({name: text.replace("<N>", str(number)) for name, text in files.items()})
        run = project.run()
        assert (run.values["cached"], run.values["variable"], "filled" in run.ran) == (number, number, True)
    assert project.run().ran == set()


def test_what_an_earlier_task_has_set_from_its_arguments_counts(project):
    job = """
        import shared
        @ftray.remote
        def prepare(level):
            shared.set_up(level)
            os.environ["PREPARED"] = level
        def own():
            os.environ["OWN"] = "1"
            return stamped(os.environ["OWN"] + shared.cached("a"))
        def state(): return stamped(shared.level())
        def variable(): return stamped(os.environ.get("PREPARED"))
        tasks = {task.__name__: ftray.remote(checkpoint=True)(task) for task in (state, variable, own)}
        start()
        for level in sys.argv[1:] or [None]:
            if level:
                ftray.get(prepare.remote(level))
            refs = {}
            for name, task in tasks.items():
                ftray.wait([refs.setdefault(name, task.remote())])
        show(**refs)
    """
    shared = """
        LEVEL, CACHE = None, {}
        def set_up(level):
            global LEVEL
            LEVEL = level
        def level(): return LEVEL
        def cached(key): return CACHE.setdefault(key, key)
    """
    project.write({"job.py": job, "shared.py": shared})
    for levels in (["1", "2"], ["1", "3"], ["4"], []):
        values = project.run(*levels).values  # None comes from a worker that was not prepared.
        assert {values["state"], values["variable"]} <= {None, *levels[-1:]}
    assert project.run().ran == set()


def test_a_deleted_working_directory_does_not_prevent_resuming(project):
    job = """
        @ftray.remote(checkpoint=True)
        def work():
            import helper, tempfile
            with tempfile.TemporaryDirectory() as folder:
                os.chdir(folder)
            return stamped(helper.N)
        start()
        show(work=work.remote())
    """
    project.write({"job.py": job, "helper.py": "N = 1"})
    assert project.run() == ({"work": 1}, {"work"}, "")
    assert project.run().ran == set()


@pytest.mark.parametrize("reloader", ["driver", "worker", "nobody"])
def test_the_result_of_a_workers_old_code_is_not_used_for_the_new(project, reloader):
    job = """
        import importlib, helper
        def work(x): return stamped(helper.scale(x))
        def submit(x): return ftray.remote(checkpoint=True)(work).remote(x)
        def reload(): importlib.reload(helper)
        start()
        if sys.argv[1:]:
            ftray.get(ftray.remote(lambda: helper.scale(0)).remote())
            open("helper.py", "w").write("def scale(x): return inner.N * x\\nimport inner")
            {"driver": reload, "worker": lambda: ftray.get(ftray.remote(reload).remote()), "nobody": int}[sys.argv[1]]()
        show(work=submit(10))
    """
    project.write({"job.py": job, "helper.py": "def scale(x): return 2 * x", "inner.py": "N = 300"})
    first = project.run(reloader)
    assert first.values == {"work": 3000 if reloader == "worker" else 20}
    assert ("helper was changed after its worker had loaded it" in first.log) == (reloader == "worker")
    assert project.run().values == {"work": 3000}


def test_code_in_arguments_counts_with_what_it_imports(project):
    job = """
        import rules
        @ftray.remote(checkpoint=True)
        def apply(function): return stamped(function())
        def late():
            import settings
            return settings.N
        start()
        show(late=apply.remote(late), listed=apply.remote(lambda: rules.Rule.__subclasses__()[0].N))
    """
    rules = "class Rule: pass\nclass Tax(Rule): N = {}"
    for late, listed in ((1, 1), (1, 2), (2, 2)):
        project.write({"job.py": job, "settings.py": f"N = {late}", "rules.py": rules.format(listed)})
        assert project.run().values == {"late": late, "listed": listed}
    assert project.run().ran == set()


def test_a_parent_depends_on_what_its_stored_children_have_used(project):
    job = """
        @ftray.remote(checkpoint=True)
        def child(name): return __import__(name).N
        @ftray.remote(checkpoint=True)
        def parent(name): return stamped(ftray.get(child.remote(name)) + __import__("own").N)
        start()
        show(parent=parent.remote("of_child"))
    """
    for child, own in ((1, 10), (1, 20), (2, 20)):
        project.write({"job.py": job, "of_child.py": f"N = {child}", "own.py": f"N = {own}"})
        run = project.run()
        assert (run.values["parent"], "reused 1 of 2" in run.log) == (child + own, (child, own) == (1, 20))


def installed(name, code, folder="site-packages"):
    checksum = base64.urlsafe_b64encode(hashlib.sha256(code.encode()).digest()).rstrip(b"=").decode()
    return {
        f"{folder}/{name}/__init__.py": code,
        f"{folder}/{name}-1.0.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
        f"{folder}/{name}-1.0.dist-info/RECORD": f"{name}/__init__.py,sha256={checksum},{len(code)}\n",
    }


def test_packages_count_by_content_with_those_that_they_import(project):
    job = """
        sys.path.append(os.path.abspath("site-packages"))
        import shop, other
        @ftray.remote(checkpoint=True)
        def gross(): return stamped(shop.gross())
        @ftray.remote(checkpoint=True)
        def unrelated(): return stamped(other.N)
        start()
        show(unrelated=unrelated.remote(), gross=gross.remote())
    """
    shop = installed("shop", "import taxes\ndef gross(): return 100 + taxes.RATE")
    project.write({"job.py": job, **shop, **installed("taxes", "RATE = 7"), **installed("other", "N = 1")})
    project.run()
    project.write({**shop, **installed("taxes", "RATE = 19")})
    run = project.run()
    assert (run.values["gross"], run.ran) == (119, {"gross"})
    assert "because the package taxes changed" in run.log
    project.write({"site-packages/other/__init__.py": "N = 2"})  # by hand
    assert project.run()[:2] == ({"gross": 119, "unrelated": 2}, {"unrelated"})


def test_which_variables_and_settings_count(project):
    job = """
        sys.path += [os.path.abspath("site-packages"), os.path.abspath("checkout")]
        import subprocess, client, editable, hooks
        @ftray.remote
        class Store:
            def __init__(self, size): self.size = size
            async def get(self): return self.size * __import__("of_actor").N
        tasks = {
            "library": lambda: stamped(client.model()),
            "credential": lambda: stamped(client.log_in()),
            "zone": lambda: stamped(time.strftime("%Z")),
            "program": lambda: stamped(subprocess.getoutput("echo $MODEL")),
            "place": lambda: stamped(len(os.environ["hostname".upper()])),
            "editable": lambda: stamped(editable.f()),
            "actor": lambda: stamped(ftray.get(ftray.get_actor("store").get.remote())),
            "hook": lambda: stamped(hooks.STATE[0]),
        }
        start(runtime_env={"env_vars": json.loads(sys.argv[1]), "worker_process_setup_hook": "hooks.set_up"})
        store = Store.options(name="store").remote(int(sys.argv[2]))
        show(**{name: ftray.remote(checkpoint=True)(task).remote() for name, task in tasks.items()})
    """
    client = "import os\ndef model(): return os.getenv('MODEL')\ndef log_in(): return 'API_TOKEN' in os.environ"
    hooks = "STATE = []\ndef set_up(): STATE.append({})"
    project.write({"job.py": job})
    project.write({**installed("client", client), "of_actor.py": "N = 1", "hooks.py": hooks.format(1)})
    project.write({"checkout/editable.py": "def f(): return 1", "site-packages/editable-1.0.dist-info/RECORD": ""})
    project.run('{"API_TOKEN": "1", "HOSTNAME": "a"}', "1")
    assert project.run('{"API_TOKEN": "2", "HOSTNAME": "b"}', "2").ran == {"actor"}
    project.write({"checkout/editable.py": "def f(): return 2", "of_actor.py": "N = 3"})
    variables = '{"API_TOKEN": "2", "HOSTNAME": "b", "MODEL": "large", "TZ": "XYZ-1"}'
    expected = {"library": "large", "zone": "XYZ", "program": "large", "editable": 2, "actor": 6, "hook": 1}
    assert project.run(variables, "2").values.items() >= expected.items()
    project.write({"hooks.py": hooks.format(2)})
    assert project.run(variables, "2").values["hook"] == 2


def test_files_of_the_jobs_runtime_environment_count_as_workers_see_them(project):
    job = """
        @ftray.remote(checkpoint=True)
        def first():
            import stages
            return stamped(stages.first())
        @ftray.remote(checkpoint=True)
        def second():
            from stages import second
            return stamped(second())
        start(runtime_env={"working_dir": "sent", "py_modules": ["modules/extra"]})
        show(first=first.remote(), second=second.remote())
    """
    stages = "import extra\ndef first(): return extra.N\ndef second(): return {}"
    for extra, second, ran in ((1, 1, {"first", "second"}), (1, 2, {"second"}), (2, 2, {"first"})):
        project.write(
            {"job.py": job, "sent/stages.py": stages.format(second), "modules/extra/__init__.py": f"N={extra}"}
        )
        assert project.run()[:2] == ({"first": extra, "second": second}, ran)


def test_evidence_is_checked_on_the_nodes_that_may_run_the_task(project, cluster, monkeypatch):
    job = """
        @ftray.remote(checkpoint=True)
        def read(place): return stamped(os.environ.get("NODE_SETTING"))
        start()
        show(here=read.remote("here"), there=read.options(num_cpus=0, resources={"there": 1}).remote("there"))
    """
    project.write({"job.py": job})
    for setting, expected in (("1", ({"here", "there"}, set())), ("2", ({"there"},))):
        monkeypatch.setenv("NODE_SETTING", setting)
        node = cluster[0].add_node(0, resources={"there": 1})
        for ran in expected:
            assert project.run()[:2] == ({"here": None, "there": setting}, ran)
        cluster[0].remove_node(node)
    project.write({"job.py": job.replace('os.environ.get("NODE_SETTING")', 'os.environ.get("UNSET")')})
    node = cluster[0].add_node(0, resources={"there": 1})
    project.run()
    cluster[0].remove_node(node)
    assert project.run().ran == set()  # A stored result needs no such node.


def test_a_version_replaces_the_evidence_about_code(project):
    job = """
        import dataclasses, helper
        @dataclasses.dataclass
        class Config:
            size: int
            def unused(self): return {0}
        def make(offset):
            def work(config): return stamped(config.size * helper.N * {0} + offset)
            return ftray.remote(checkpoint=True, checkpoint_version={1!r})(work)
        start()
        show(a=make(0).remote(Config(1)), b=make(100).remote(Config(1)), c=make(0).remote(Config({0})))
    """
    for number, version, values in ((1, 1, (1, 101, 1)), (2, 1, (1, 101, 8)), (2, "2", (4, 104, 8))):
        project.write({"job.py": job.format(number, version), "helper.py": f"N = {number}"})
        run = project.run()
        assert run.values == dict(zip("abc", values))
    assert "3 ran because checkpoint_version changed" in run.log


def test_workers_have_the_decimal_context_and_the_locale_and_these_count(project):
    job = """
        import decimal, locale, sys
        decimal.getcontext().rounding = sys.argv[1]
        locale.setlocale(locale.LC_COLLATE, sys.argv[2])
        def facts():
            return [str(round(decimal.Decimal("2.665"), 2)), locale.setlocale(locale.LC_COLLATE)]
        @ftray.remote(max_concurrency=2)
        class Threads:
            def facts(self): return stamped(facts())
        @ftray.remote(checkpoint=True)
        def task(): return stamped(facts())
        start()
        show(task=task.remote(), actor=Threads.remote().facts.remote())
    """
    project.write({"job.py": job})
    for rounding, name, cents, ran in [
        ("ROUND_HALF_EVEN", "C", "2.66", {"task", "actor"}),
        ("ROUND_HALF_UP", "C", "2.67", {"task", "actor"}),
        ("ROUND_HALF_UP", "C", "2.67", {"actor"}),
        ("ROUND_HALF_UP", "C.utf8", "2.67", {"task", "actor"}),
    ]:
        run = project.run(rounding, name)
        assert (run.values, run.ran) == ({"task": [cents, name], "actor": [cents, name]}, ran)


def test_tasks_see_the_command_line_and_it_counts_for_those_that_read_it(project):
    job = """
        import sys, tools
        @ftray.remote(checkpoint=True)
        def direct(): return stamped(sys.argv[-1])
        @ftray.remote(checkpoint=True)
        def parsed():
            import settings
            return stamped(settings.ARGS.size)
        @ftray.remote(checkpoint=True)
        def other(): return stamped(tools.one())
        start()
        show(direct=direct.remote(), parsed=parsed.remote(), other=other.remote())
    """
    settings = """
        import argparse
        parser = argparse.ArgumentParser()
        parser.add_argument("--size", type=int, default=0)
        ARGS = parser.parse_args()
    """
    tools = """
        import sys
        def one(): return 1
        def main(): print(sys.argv)
        if __name__ == "__main__":
            main()
    """
    project.write({"job.py": job, "settings.py": settings, "tools.py": tools})
    assert project.run("--size", "2").values == {"direct": "2", "parsed": 2, "other": 1}
    assert not project.run("--size", "2").ran
    run = project.run("--size", "3")
    assert (run.values, run.ran) == ({"direct": "3", "parsed": 3, "other": 1}, {"direct", "parsed"})


def test_tools_and_unused_flags_do_not_prevent_resuming(project):
    job = """
        import argparse, re, tools
        parser = argparse.ArgumentParser()
        parser.add_argument("--scale", type=int, default=2)
        parser.add_argument("--verbose", action="store_true")
        args = parser.parse_args()
        CONFIG, WORD = vars(args).copy(), re.compile("a+")
        @ftray.remote(checkpoint=True)
        def flags(): return stamped(args.scale * CONFIG["scale"] * len(WORD.findall("a")))
        def in_closure(options):
            return ftray.remote(checkpoint=True)(lambda: stamped(options.scale))
        @ftray.remote(checkpoint=True)
        def uses(): return stamped(tools.use())
        if args.verbose:
            tools.use(time.time())
        start()
        show(flags=flags.remote(), closure=in_closure(args).remote(), uses=uses.remote())
    """
    tools = """
        import concurrent.futures, logging, queue, random, socket, sqlite3, threading, httpx
        log = logging.getLogger("tools")
        log.addHandler(logging.StreamHandler())
        lock, jitter, answers = threading.Lock(), random.Random(), {}
        client, database = httpx.Client(verify=False), sqlite3.connect(":memory:")
        pool, waiting = concurrent.futures.ThreadPoolExecutor(), queue.Queue()
        def use(question=1):
            with lock:
                log.debug("%s", (client, pool, waiting, jitter.random()))
            if question not in answers:
                answers[question] = database.execute("select 1").fetchone()[0]
            return answers[question]
    """
    project.write({"job.py": job, "tools.py": tools})
    assert project.run().log == ""
    assert project.run("--verbose").log == "ftray reused 3 of 3 checkpointed results\n"
    assert project.run("--scale", "3")[:2] == ({"flags": 9, "closure": 3, "uses": 1}, {"flags", "closure"})
