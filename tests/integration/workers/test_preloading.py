"""Workers that are forked with their libraries, and all that must not differ in them."""

from __future__ import annotations

import contextlib
import importlib
import io
import logging.config
import os
import signal
import sys
import textwrap
import warnings
from pathlib import Path

import cloudpickle
import psutil
import pytest
from support.processes import freeze, is_running, run_driver, wait_until

import ftray
from ftray.base.preload.imports import was_preloaded
from ftray.cluster_utils import Cluster
from ftray.raylet.workers.library_servers import HOLD_S
from ftray.util.multiprocessing import Pool

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]
cloudpickle.register_pickle_by_value(sys.modules[__name__])  # Workers then need not import pytest.

HEAD = "import os\nIMPORTED_IN = os.getpid()\nMODE = os.environ.get('MODE')\n"
LIBRARIES = {
    "plain": "import helper, random\ngenerator, seeded = random.Random(), random.Random(1)",
    "helper": "",
    "reading": """
        with open(os.path.join(__path__[0], "data")) as file:
            TEXT = file.read()
        OWN = [name for name in os.environ if name.startswith("APP_")]
    """,
    "settings": "import pathlib\nfile = pathlib.Path('settings.rc')\nTEXT = file.exists() and file.read_text()",
    # These two stand for the vetted libraries of their names, which cannot be imported twice.
    "xgboost": "",
    "jax": """
        while "libraries" in open("/proc/self/comm").read() and not os.path.exists(os.environ["GATE"]):
            pass  # A server that uses no CPU would count as stuck.
    """,
    "unvetted": "open(os.environ['IMPORTERS'], 'a').write(open('/proc/self/comm').read())",
    "upgraded": "VERSION = 1",
    "chatty": """
        import logging, warnings
        log = logging.getLogger("chatty")
        log.addHandler(logging.StreamHandler())
        warnings.filterwarnings("error", "from chatty")
        os.environ["CHATTY"] = "yes"
    """,
    "threaded": "import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()",
    "signalling": "import signal\nsignal.signal(signal.SIGUSR2, print)",
    "configuring": "import logging\nlogging.basicConfig()",
    "opening": "file = open(__file__)",
    "borrowing": "import own_module",
    "crashing": "if 'libraries' in open('/proc/self/comm').read(): os._exit(1)",
}
PLAIN = {"preload": ["plain"]}
LARGE = {"preload": ["xgboost.part"]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The user's, with `site-packages` in it."""
    made = tmp_path_factory.mktemp("preloading")
    for name, source in LIBRARIES.items():
        (made / "site-packages" / name).mkdir(parents=True)
        (made / "site-packages" / name / "__init__.py").write_text(HEAD + textwrap.dedent(source))
    (made / "site-packages" / "reading" / "data").write_text("old")
    (made / "site-packages" / "xgboost" / "plots.py").write_text("import unvetted")
    (made / "site-packages" / "xgboost" / "part.py").write_text("import os\nPART = os.environ.get('PART')")
    (made / "own_module.py").write_text(HEAD)
    (made / "sets_mode.py").write_text("import os\nos.environ['MODE'] = 'module'\nimport plain")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(made / "site-packages")
        patch.syspath_prepend(made)
        for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
            patch.delenv(name, raising=False)
        yield made


@pytest.fixture
def start(folder):
    """A session for each test, since a job remembers which code it has barred."""
    yield lambda **settings: ftray.init(num_cpus=2, num_gpus=1, _system_config=settings)
    ftray.shutdown()


def servers():
    return [child for child in psutil.Process().children(recursive=True) if _name(child) == "ftray:libraries"]


def _name(process):
    try:
        return process.name() if process.status() != psutil.STATUS_ZOMBIE else ""
    except psutil.Error:
        return ""


def facts(name):
    module = importlib.import_module(name)
    return os.getpid() != module.IMPORTED_IN, module.MODE


class Runner:
    """Runs code that it gets as text or in a later call, which no check can see beforehand."""

    def __init__(self, source=""):
        eval(compile(source, "<text>", "exec"), {})

    def run(self, function, *arguments):
        return function(*arguments)


def runner(runtime_env=PLAIN, source="", **options):
    return ftray.remote(Runner).options(runtime_env=runtime_env, **options).remote(source)


def ask(actor, function, *arguments):
    return ftray.get(actor.run.remote(function, *arguments), timeout=40)


def count(path):
    with open(path, "a") as file:
        file.write("x")


# --- learning --------------------------------------------------------------------------------------------------------


def test_a_restarted_actor_and_a_retried_task_get_the_library_that_was_imported(start, tmp_path):
    start()
    # One module only: a task does not wait for a server that is importing a second one.
    actor = runner(None, "import numpy", max_restarts=1, max_task_retries=1)
    assert not ask(actor, was_preloaded, "numpy")
    wait_until(servers)
    pid = ask(actor, os.getpid)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not is_running(pid))
    assert ask(actor, was_preloaded, "numpy")

    @ftray.remote
    def dies_once():
        import numpy as np

        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return was_preloaded("numpy"), int(np.arange(4).sum())

    assert ftray.get(dies_once.remote(), timeout=40) == (True, 6)


def test_a_node_that_has_just_joined_knows_what_the_job_imports():
    with Cluster(initialize_head=True, head_node_args={"num_cpus": 1}) as cluster, ftray.init(address=cluster.address):
        ask(runner(None, "import numpy"), os.getpid)
        wait_until(servers)
        cluster.add_node(num_cpus=1, resources={"new": 1})
        assert ask(runner(None, "import numpy", resources={"new": 1}), was_preloaded, "numpy")


def test_the_alias_changes_nothing():
    run_driver(
        """
        import ftray.compat
        ftray.compat.install()
        import ray
        from ftray.base.preload.imports import was_preloaded

        @ray.remote
        def task():
            import numpy, ray
            return was_preloaded("numpy"), ray.__name__

        ray.init(num_cpus=1, runtime_env={"preload": ["numpy", "ray"]})
        assert ray.get(task.remote()) == (True, "ftray")
        """
    ).close()


# --- no difference ---------------------------------------------------------------------------------------------------


def test_each_worker_has_its_own_random_numbers(start):
    def draw():
        import random

        import numpy as np
        import plain

        assert was_preloaded("numpy") and was_preloaded("plain")
        return random.random(), np.random.rand(), plain.generator.random(), plain.seeded.random()

    start()
    draws = [ask(runner({"preload": ["plain", "numpy.random"]}), draw) for _ in range(3)]
    assert [len(set(column)) for column in zip(*draws)] == [3, 3, 3, 1]


def test_threads_variables_and_devices_follow_the_work(start):
    def seen():
        import numpy as np
        import threadpoolctl

        np.ones((200, 200)) @ np.ones((200, 200))
        return was_preloaded("numpy"), threadpoolctl.threadpool_info()[0]["num_threads"], *facts("plain")

    start()
    both = {"preload": ["numpy", "plain"]}
    assert ask(runner(both), seen) == (True, 1, True, None)
    assert ask(runner(both, num_cpus=2), seen) == (True, min(2, len(os.sched_getaffinity(0))), True, None)
    assert ask(runner({**both, "env_vars": {"MODE": "x"}}, num_cpus=0), seen) == (True, 1, True, "x")
    with_gpu = runner(both, num_gpus=1, num_cpus=0)
    assert ask(with_gpu, seen) == (False, 1, False, None)
    assert ask(with_gpu, os.getenv, "CUDA_VISIBLE_DEVICES") == "0"


def test_an_import_has_its_effects_when_it_is_made_and_not_before(start, capfd):
    def state():
        is_filtered = any(item[1] and item[1].pattern == "from chatty" for item in warnings.filters)
        return "chatty" in sys.modules, os.environ.get("CHATTY"), is_filtered

    def import_and_log():
        assert importlib.util.find_spec("chatty").origin.endswith("__init__.py")
        before = state()
        logging.config.dictConfig({"version": 1})
        import chatty

        chatty.log.warning("a line of chatty's")
        assert chatty.__spec__.loader is chatty.__loader__ and "Source" in type(chatty.__loader__).__name__
        return before, state(), was_preloaded("chatty"), "plain" in sys.modules

    start()
    found = ask(runner({"preload": ["chatty", "plain"]}), import_and_log)
    assert found == ((False, None, False), (True, "yes", True), True, False)
    wait_until(lambda: "a line of chatty's" in capfd.readouterr().err)


def test_code_that_sets_a_variable_runs_once_in_an_ordinary_worker(start, tmp_path):
    @ftray.remote(max_retries=0, runtime_env=PLAIN)
    def task():
        count(tmp_path / "task")
        os.environ["MODE"] = "task"
        return facts("plain")

    @ftray.remote(runtime_env=PLAIN)
    class Later:
        def __init__(self):
            count(tmp_path / "actor")

        def run(self):
            import sets_mode

            return facts(sets_mode.plain.__name__)

    start()
    assert ftray.get(Later.remote().run.remote(), timeout=40) == (False, "module")  # before tasks have used its worker
    assert ftray.get([task.remote() for _ in range(20)], timeout=40) == [(False, "task")] * 20
    assert [(tmp_path / name).read_text() for name in ("task", "actor")] == ["x" * 20, "x"]
    assert ask(runner(), facts, "plain") == (True, None)


def test_code_that_has_begun_runs_once_and_imports_a_plain_library_afresh(start, tmp_path):
    source = f"open('{tmp_path}/runs', 'a').write('x'); import os; os.environ['MODE'] = 'late'; import plain"
    start()
    task = ftray.remote(max_calls=1, runtime_env=PLAIN)(lambda: (Runner(source), facts("plain"))[1])
    assert ftray.get(task.remote(), timeout=40) == (False, "late")
    actor = runner(PLAIN, source)
    assert ask(actor, facts, "plain") == (False, "late")
    assert (tmp_path / "runs").read_text() == "xx"


def test_a_module_that_sets_a_variable_is_imported_once_in_an_ordinary_worker(start, folder, tmp_path):
    source = f"""
        import os
        if "worker" in open("/proc/self/comm").read():
            open("{tmp_path}/runs", "a").write("x")
            os.environ["MODE"] = "module"
            import xgboost
        class Model:
            def mode(self):
                return xgboost.MODE
    """
    (folder / "model.py").write_text(textwrap.dedent(source))
    start()
    with warnings.catch_warnings(action="ignore"):  # about the file that it leaves open
        actor = ftray.remote(runtime_env=LARGE)(importlib.import_module("model").Model).remote()
    assert ftray.get(actor.mode.remote(), timeout=40) == "module"
    by_name = ftray.remote(runtime_env=LARGE)(lambda name: importlib.import_module(name).Model().mode())
    assert ftray.get(by_name.remote("model"), timeout=40) == "module"
    assert (tmp_path / "runs").read_text() == "xx"
    del sys.modules["model"]


def test_forked_workers_see_the_variables_and_files_that_fresh_ones_do(start, tmp_path):
    def seen(prepare):
        prepare()
        import settings

        return was_preloaded("settings"), settings.MODE, settings.TEXT

    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "other").write_text(name)
    (tmp_path / "a" / "settings.rc").write_text("a")
    start()
    a = {"preload": ["settings"], "working_dir": str(tmp_path / "a"), "env_vars": {"MODE": "${MODE}1"}}
    b = {"preload": ["settings"], "working_dir": str(tmp_path / "b")}
    assert ask(runner(a), seen, int) == (True, "1", "a")
    assert ask(runner(b), seen, int) == (True, None, False)
    assert ask(runner(b), seen, lambda: os.chdir(tmp_path / "a")) == (False, None, "a")
    assert ask(runner(b), seen, lambda: Path("settings.rc").write_text("b")) == (False, None, "b")
    assert ask(runner(b), seen, int)[1:] == (None, "b")


def test_a_plugin_and_a_change_of_directory_get_ordinary_workers(start, folder, tmp_path):
    class Loader(Runner):
        def __init__(self, *names):
            for name in names:
                importlib.import_module(name)

    class Mover(Runner):
        def __init__(self):
            os.chdir(tmp_path)

    start()
    loader = ftray.remote(runtime_env=LARGE)(Loader).remote("sets_mode", "xgboost")
    assert ask(loader, facts, "xgboost") == (False, "module")
    mover = ftray.remote(runtime_env={"preload": ["settings", "plain"]})(Mover).remote()
    assert ask(mover, facts, "plain") == (False, None)


def test_a_logger_gets_its_handlers_and_their_stream_at_the_import(start):
    def import_and_log():
        before = list(logging.getLogger("chatty").handlers)
        with contextlib.redirect_stderr(io.StringIO()) as output:
            import chatty
        chatty.log.warning("captured")
        return before, output.getvalue(), was_preloaded("chatty")

    start()
    assert ask(runner({"preload": ["chatty"]}), import_and_log) == ([], "captured\n", True)


def test_a_package_that_is_not_vetted_never_runs_in_a_server(start, tmp_path):
    logs = Path(start().session_dir, "logs")
    environment = {"env_vars": {"IMPORTERS": str(tmp_path / "importers"), "MODE": "x"}}
    first = runner(environment, "import xgboost.plots")
    ask(first, os.getpid)
    ftray.kill(first)
    wait_until(lambda: any("it imports unvetted" in path.read_text() for path in logs.glob("*.log")))
    assert ask(runner(environment, "import xgboost.plots"), facts, "xgboost") == (True, "x")
    assert (tmp_path / "importers").read_text().split() == ["ftray:worker"] * 2


def test_only_an_actor_that_starts_with_a_library_waits_for_its_server(start, tmp_path):
    class Trainer(Runner):
        def __init__(self):
            import jax  # noqa: F401

    start()
    environment = {"env_vars": {"GATE": str(tmp_path / "gate")}}
    first = runner(environment)
    ask(first, facts, "jax")
    ftray.kill(first)
    wait_until(servers)
    trainer = ftray.remote(runtime_env=environment)(Trainer).remote()
    ftray.get(runner(environment).run.remote(os.getpid), timeout=HOLD_S - 5)
    (tmp_path / "gate").touch()
    assert ask(trainer, facts, "jax") == (True, None)


def test_a_setup_hook_may_set_variables(start):
    def hook():
        os.environ["MODE"] = "hook"

    start()
    environment = {**PLAIN, "worker_process_setup_hook": hook}
    task = ftray.remote(num_cpus=0.25, max_retries=0, runtime_env=environment)(facts)
    assert ftray.get([task.remote("plain") for _ in range(8)], timeout=40) == [(False, "hook")] * 8
    assert ask(runner(environment), facts, "plain") == (False, "hook")


def test_work_that_cannot_move_is_warned_and_its_successors_are_right(start, capfd):
    def set_and_import():
        os.environ["MODE"] = "late"
        return facts("xgboost")

    logs = Path(start().session_dir, "logs")
    other = runner(LARGE, "import xgboost")
    ask(other, os.getpid)
    assert ask(runner(LARGE), set_and_import) == (True, None)
    wait_until(lambda: "MODE is set before xgboost is imported" in capfd.readouterr().err)
    ask(other, lambda: os.environ.update(PART="late"))
    wait_until(lambda: "PART is set, which parts of xgboost read" in capfd.readouterr().err)
    wait_until(lambda: any("get no preloaded workers" in path.read_text() for path in logs.glob("*.log")))
    assert ask(runner(LARGE), set_and_import) == (False, "late")


def test_thread_counts_are_put_right_where_work_cannot_move(start):
    def threads():
        os.environ["OPENBLAS_NUM_THREADS"] = "2"
        import numpy  # noqa: F401
        import threadpoolctl

        return was_preloaded("numpy"), threadpoolctl.threadpool_info()[0]["num_threads"]

    start()
    assert ask(runner({"preload": ["numpy"]}), threads) == (True, min(2, len(os.sched_getaffinity(0))))


def test_code_in_arguments_and_a_pools_initializer_may_set_variables(start, tmp_path):
    def set_mode():
        count(tmp_path / "set")
        os.environ["MODE"] = "argument"

    start()
    task = ftray.remote(max_retries=0, runtime_env=PLAIN)(lambda first: (first(), facts("plain"))[1])
    assert ftray.get(task.remote(set_mode), timeout=40) == (False, "argument")
    assert (tmp_path / "set").read_text() == "x"
    with Pool(1, initializer=set_mode, ray_remote_args={"runtime_env": PLAIN}) as pool:
        assert pool.apply(facts, ("plain",)) == (False, "argument")


def test_children_of_a_worker_have_their_own_random_numbers_unless_it_has_seeded_them(start):
    def draw_in_children(seed):
        import numpy as np

        assert was_preloaded("numpy")
        if seed:
            np.random.seed(seed)
        statuses = []
        for _ in range(6):
            with warnings.catch_warnings(action="ignore"):  # about forking with threads
                if not (pid := os.fork()):
                    os._exit(np.random.randint(256))
            statuses.append(os.waitpid(pid, 0)[1])
        return len(set(statuses))

    start()
    actor = runner({"preload": ["numpy.random"]})
    assert ask(actor, draw_in_children, None) > 1
    assert ask(actor, draw_in_children, 7) == 1


def test_a_named_package_may_read_data_files_and_all_variables(start, folder):
    start()
    environment, text = {"preload": ["reading"]}, lambda: importlib.import_module("reading").TEXT
    assert ask(runner(environment), text) == "old"
    (folder / "site-packages" / "reading" / "data").write_text("newer")
    assert ask(runner(environment), text) == "newer"
    actor = runner(environment, "import os; os.environ['APP_X'] = '1'; import reading")
    assert ask(actor, lambda: sys.modules["reading"].OWN) == ["APP_X"]


def test_a_package_that_changes_on_disk_is_imported_anew(start, folder):
    def version():
        import upgraded

        return upgraded.VERSION

    start()
    environment, path = {"preload": ["upgraded"]}, folder / "site-packages" / "upgraded" / "__init__.py"
    task = ftray.remote(runtime_env=environment)(lambda function: function())
    assert ask(runner(environment), version) == 1
    assert ftray.get(task.remote(lambda: "upgraded" in sys.modules)) is False
    path.write_text(HEAD + "VERSION = 22")
    assert [ask(actor, version) for actor in [runner(environment) for _ in range(3)]] == [22] * 3  # in used workers too
    assert ftray.get(task.remote(version), timeout=40) == 22


def test_the_users_modules_come_first_and_are_never_preloaded(start, tmp_path):
    (tmp_path / "helper.py").write_text("MODE = 'own'")
    start()
    assert ask(runner({"preload": ["own_module", "plain"]}), facts, "own_module") == (False, None)
    actor = runner({**PLAIN, "working_dir": str(tmp_path)}, "import plain")
    assert ask(actor, lambda: sys.modules["plain"].helper.MODE) == "own"


def test_a_library_that_is_not_safe_to_fork_is_imported_by_the_worker(start):
    session = start()
    for name in ("threaded", "signalling", "configuring", "opening", "borrowing", "crashing"):
        assert ask(runner({"preload": [name]}), facts, name) == (False, None)
    log = "".join(path.read_text() for path in Path(session.session_dir, "logs").glob("*.log"))
    for reason in ("starts threads", "sets a signal handler", "configures the root logger", "opens files"):
        assert reason in log


# --- faults and limits -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", [freeze, lambda pid: os.kill(pid, signal.SIGKILL)], ids=["hangs", "dies"])
def test_a_fault_of_a_library_server_costs_no_work(start, fault):
    start()
    first = runner()
    pid = ask(first, os.getpid)
    (server,) = servers()
    fault(server.pid)
    # Its worker must exit, or the last actor could take it for the library that it has imported.
    task = ftray.remote(max_retries=0, max_calls=1, runtime_env=PLAIN)(facts)
    assert [mode for _, mode in ftray.get([runner().run.remote(facts, "plain"), task.remote("plain")])] == [None] * 2
    wait_until(lambda: not is_running(server.pid))
    assert ask(first, os.getpid) == pid
    assert ask(runner(), facts, "plain") == (True, None)
    ftray.kill(first)
    wait_until(lambda: not is_running(pid))


def test_their_number_is_limited_and_idle_ones_exit(start):
    start(preload_servers_max=2, preload_idle_ms=100)
    actors = [runner({"preload": ["numpy"], "env_vars": {"NPY_X": str(x)}}, "import numpy") for x in range(2)]
    assert [ask(actor, was_preloaded, "numpy") for actor in actors] == [True, True]
    actors.append(runner({"preload": ["numpy"], "env_vars": {"NPY_X": "2"}}, "import numpy"))
    ask(actors[-1], os.getpid)
    assert len(servers()) <= 2
    actors.clear()
    wait_until(lambda: not servers())


@pytest.mark.parametrize("setting", [{"preload_libraries": False}, {"preload_memory_percent": 0.0}])
def test_it_can_be_turned_off(start, setting):
    start(**setting)
    ask(runner(), os.getpid)
    wait_until(lambda: not servers())
    assert ask(runner(), facts, "plain") == (False, None)


def test_the_memory_limit_counts_shared_pages_once(start, folder):
    (folder / "site-packages" / "large.py").write_text(HEAD + "DATA = b'x' * (150 << 20)")
    start(memory_limit_bytes=500 << 20, preload_memory_percent=50.0, memory_monitor_period_ms=10)
    actors = [runner({"preload": ["large"]}, "import large") for _ in range(6)]
    assert [ask(actor, facts, "large") for actor in actors] == [(True, None)] * 6

    def grow():
        block = b"x" * (600 << 20)
        while True:
            sum(block[:1000])

    assert servers()
    with pytest.raises(ftray.exceptions.ActorDiedError, match="memory"):
        ask(runner(None), grow)
    assert not servers()
