"""A task starts in the directory in which it was submitted, and an actor in that of its creation."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from support.processes import run_driver

import ftray
from ftray.util import FtrayExecutor

SESSION = {"num_cpus": 1}
where = ftray.remote(lambda *_: os.getcwd())


@pytest.fixture
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.chdir(".")  # It is restored after the test.
    paths = [str(tmp_path / name) for name in ("first", os.fsdecode(b"second \xff"))]
    for path in paths:
        os.mkdir(path)
    return paths


@pytest.mark.usefixtures("session")
class TestDirectories:
    def test_tasks_their_children_and_retries_start_where_they_were_submitted(self, folders: list[str]) -> None:
        @ftray.remote
        def crash_once() -> str:
            if not os.path.exists("crashed"):
                Path("crashed").touch()
                os._exit(1)
            return os.getcwd()

        parent = ftray.remote(lambda: ftray.get(where.remote()))
        home = os.getcwd()
        refs = []
        for folder in folders:
            os.chdir(folder)
            refs += [where.remote(), where.remote(ftray.put(1)), parent.remote(), crash_once.remote()]
        os.chdir(home)
        assert ftray.get([*refs, where.remote()]) == [*[folders[0]] * 4, *[folders[1]] * 4, home]

    def test_a_task_moves_its_children_but_not_later_tasks(self, folders: list[str]) -> None:
        @ftray.remote
        def move() -> list[ftray.ObjectRef[str]]:
            os.chdir(folders[0])
            return [where.remote()]

        [child], later = ftray.get([move.remote(), where.remote()])
        assert (ftray.get(child), later) == (folders[0], os.getcwd())

    def test_an_actor_starts_where_it_was_created_and_then_has_its_own_directory(self, folders: list[str]) -> None:
        @ftray.remote(max_restarts=1, max_task_retries=1)
        class Actor:
            def move(self, path: str) -> str:
                os.chdir(path)
                return os.getcwd()

        os.chdir(folders[0])
        actor = Actor.remote()
        os.chdir(folders[1])
        assert ftray.get([actor.move.remote(x) for x in (".", "/", ".")]) == [folders[0], "/", "/"]
        ftray.kill(actor, no_restart=False)
        assert ftray.get(actor.move.remote(".")) == folders[0]

    def test_a_deleted_directory_is_replaced_by_that_of_init_until_it_exists_again(self, folders: list[str]) -> None:
        home = os.getcwd()
        os.chdir(folders[0])
        assert ftray.get(where.remote(ftray.remote(os.rmdir).remote(folders[0]))) == home
        assert ftray.get(where.remote()) == home
        os.mkdir(folders[0])
        os.chdir(folders[0])
        assert ftray.get(where.remote()) == folders[0]

    def test_a_working_dir_comes_first(self, folders: list[str]) -> None:
        Path(folders[0], "data.txt").write_text("uploaded")
        read = ftray.remote(runtime_env={"working_dir": folders[0]})(lambda: Path("data.txt").read_text())
        os.chdir(folders[1])
        assert ftray.get(read.remote()) == "uploaded"

    def test_an_executor_stays_in_the_directory_of_its_initializer(self, folders: list[str]) -> None:
        with FtrayExecutor(max_workers=1, initializer=os.chdir, initargs=(folders[0],)) as executor:
            assert [executor.submit(os.getcwd).result() for _ in range(2)] == [folders[0]] * 2
        assert ftray.get(where.remote()) == os.getcwd()


@pytest.mark.cold_starts
@pytest.mark.python_build
@pytest.mark.parametrize("is_imported_early", [False, True])
def test_a_change_within_a_burst_is_seen_however_chdir_was_imported(is_imported_early: bool) -> None:
    code = f"""
        from ftray.owner.shell.runtime.current_directory import CurrentDirectory
        if {is_imported_early}:
            from os import chdir
        directory = CurrentDirectory()
        if not {is_imported_early}:
            from os import chdir
        assert directory.for_call(0.0) == os.getcwd()
        chdir("/proc")
        assert directory.for_call(0.0) == "/proc"

        import ctypes
        ctypes.CDLL(None).chdir(b"/dev")
        say(directory.for_call(0.0), directory.for_call(1.0))
    """
    with run_driver(code) as driver:  # Only a burst saves the system call, and only if `os.chdir` is counted.
        assert driver.out.split() == ["/dev" if is_imported_early else "/proc", "/dev"]


@pytest.mark.slow
def test_a_checkpoint_serves_only_its_own_directory_and_globals(tmp_path: Path) -> None:
    def run(*calls: tuple[str, int]) -> list[str]:
        code = f"""
            os.chdir({str(tmp_path)!r})
            ftray.init(num_cpus=1, checkpoint_dir="checkpoints")

            @ftray.remote(checkpoint=True)
            def read(name):
                with open(name) as file:
                    return file.read() * count + "-" + os.urandom(4).hex()

            for folder, count in {calls}:
                os.chdir({str(tmp_path)!r} + "/" + folder)
                print(ftray.get(read.remote("data.txt")))
        """
        with run_driver(code) as driver:
            return driver.out.split()

    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "data.txt").write_text(name)
    first = run(("a", 1), ("b", 1), ("b", 2))
    assert [each.partition("-")[0] for each in first] == ["a", "b", "bb"]
    (tmp_path / "a" / "data.txt").write_text("changed")
    second = run(("b", 1), ("b", 3), ("a", 1))
    assert second[0] == first[1]
    assert [each.partition("-")[0] for each in second[1:]] == ["bbb", "changed"]
