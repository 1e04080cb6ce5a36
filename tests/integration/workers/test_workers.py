"""User code meets in a worker what it would meet in a program: its own attributes, logging, and modules."""

from __future__ import annotations

import functools
import importlib
import io
import logging
import site
import sys
from pathlib import Path
from typing import Any

import pytest
from support.processes import wait_until

import ftray

pytestmark = pytest.mark.usefixtures("session")


# --- methods ----------------------------------------------------------------------------------------------------------


class Proxy:
    """Stands for an object, as wrapping libraries do."""

    def __init__(self, target: Any) -> None:
        self.__dict__["target"] = target

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


class Job:
    """Attributes of the names of methods, of every kind."""

    made_later: Any = staticmethod(lambda: "of the class")

    def __init__(self) -> None:
        for name in ("plain", "static", "of_class", "partial", "inherited"):
            self.__dict__[name] = False

    def plain(self) -> str:
        return f"plain beside {self.__dict__['plain']}"

    @staticmethod
    def static(x: int) -> int:
        return x

    @classmethod
    def of_class(cls) -> str:
        return cls.__name__

    def _add(self, a: int, b: int) -> int:
        return a + b

    partial = functools.partialmethod(_add, 1)

    def inherited(self) -> str:
        return "inherited"


class SubJob(Job):
    pass


class AsyncJob(SubJob):
    async def wait(self) -> None: ...


class ThreadedJob(SubJob):
    pass


class Wrapped(Job):
    """An actor whose instance is a proxy: its type has no method at all."""

    def __new__(cls) -> Any:
        job = super().__new__(cls)
        job.__dict__["plain"] = False
        return Proxy(job)

    def inherited(self) -> str:
        return "through the proxy"


@pytest.mark.parametrize("cls", [SubJob, AsyncJob, ThreadedJob])
def test_attributes_do_not_hide_methods(cls: type) -> None:
    job = ftray.remote(cls).options(**({"max_concurrency": 2} if cls is ThreadedJob else {})).remote()
    for _ in range(2):
        refs = [
            job.plain.remote(), job.static.remote(5), job.of_class.remote(), job.partial.remote(2),
            job.inherited.remote(), job.made_later.remote(),
        ]  # fmt: skip
        expected = ["plain beside False", 5, cls.__name__, 3, "inherited", "of the class"]
        assert ftray.get(refs, timeout=20) == expected


def test_methods_of_an_instance_that_is_a_proxy() -> None:
    assert ftray.get(ftray.remote(Wrapped).remote().inherited.remote(), timeout=20) == "through the proxy"


# --- logging ----------------------------------------------------------------------------------------------------------


def set_up_logging() -> str:
    lines = io.StringIO()
    assert logging.getLogger().handlers == []
    assert logging.getLogger().level == logging.WARNING
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s", stream=lines)
    logging.info("step done")
    logging.getLogger("ftray.worker").warning("a word of the runtime")
    return lines.getvalue()


def test_logging_is_set_up_as_in_a_program(session: Any) -> None:
    class Worker:
        def __init__(self) -> None:
            self.logged = set_up_logging()

        def get(self) -> str:
            return self.logged

    def hook() -> None:
        import builtins

        builtins.logged = set_up_logging()  # type: ignore[attr-defined]

    def hooked() -> str:
        return logged  # type: ignore[name-defined,no-any-return]  # noqa: F821

    refs = [
        ftray.remote(set_up_logging).options(max_calls=1).remote(),
        ftray.remote(Worker).remote().get.remote(),
        ftray.remote(hooked).options(runtime_env={"worker_process_setup_hook": hook}).remote(),
    ]
    assert ftray.get(refs, timeout=20) == ["INFO step done\n"] * 3
    logs = Path(session.session_dir, "logs")
    words = "ftray.worker WARNING a word of the runtime\n"

    def said() -> int:
        return sum(file.read_text().count(words) for file in logs.glob("worker-*.err"))

    wait_until(lambda: said() == 3, what="the runtime's words in the log files")


# --- modules ----------------------------------------------------------------------------------------------------------


class Modules:
    """Makes modules in folders of their own, and removes them from this process in the end."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.monkeypatch = monkeypatch
        monkeypatch.setattr(sys, "path", list(sys.path))

    def make(self, name: str, where: str = "") -> str:
        """Returns the folder of a new module, which says what it is."""
        folder = self.folder / (where or name)
        folder.mkdir(exist_ok=True)
        code = f"""
class Thing:
    def which(self): return {where or name!r}

def which(thing=None):
    return thing.which() if thing else {where or name!r}
"""
        (folder / f"{name}.py").write_text(code)
        return str(folder)

    def load(self, name: str) -> Any:
        module = importlib.import_module(name)
        self.monkeypatch.setitem(sys.modules, name, module)
        return module


def test_folders_that_are_added_late(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """However they are added, and whatever of their modules is used in a worker that runs already."""
    modules = Modules(tmp_path, monkeypatch)

    class Old:
        def call(self, function: Any, *args: Any) -> Any:
            return function(*args)

        def which(self, thing: Any) -> Any:
            return thing.which()

    @ftray.remote
    def imports(name: str) -> Any:
        try:
            return importlib.import_module(name).which()
        except ModuleNotFoundError as error:
            return error.name

    old = ftray.remote(Old).remote()
    assert ftray.get(old.call.remote(abs, -1), timeout=20) == 1
    assert ftray.get(imports.remote("late_import"), timeout=20) == "late_import"  # not there yet

    sys.path.append(modules.make("late_function"))
    assert ftray.get(ftray.remote(modules.load("late_function").which).remote(), timeout=20) == "late_function"
    sys.path.insert(0, modules.make("late_class"))
    assert ftray.get(ftray.remote(modules.load("late_class").Thing).remote().which.remote(), timeout=20) == "late_class"
    site.addsitedir(modules.make("late_value"))
    assert ftray.get(old.which.remote(modules.load("late_value").Thing()), timeout=20) == "late_value"
    sys.path.append(modules.make("late_argument"))
    assert ftray.get(old.call.remote(modules.load("late_argument").which), timeout=20) == "late_argument"
    sys.path.append(modules.make("late_import"))
    assert ftray.get(imports.remote("late_import"), timeout=20) == "late_import"
    assert ftray.get(imports.remote("nowhere"), timeout=20) == "nowhere"


def test_a_folder_that_is_inserted_late_comes_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    modules = Modules(tmp_path, monkeypatch)
    sys.path.append(modules.make("twice", "old"))
    other = modules.make("other", "old")
    assert other in sys.path
    assert ftray.get(ftray.remote(modules.load("other").which).remote(), timeout=20) == "old"
    sys.path.insert(0, modules.make("twice", "new"))
    assert ftray.get(ftray.remote(modules.load("twice").which).remote(), timeout=20) == "new"
