"""A stored result is used only while the files that its call has used are the same. Real processes, on one cluster."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import textwrap
from contextlib import closing

import pytest
from support.projects import Project, drivers
from support.release_cluster import extract

from ftray.cluster_utils import Cluster

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        yield cluster, process


@pytest.fixture
def project(cluster, tmp_path):
    return Project(cluster[1], cluster[0].address, tmp_path)


def job_of(ways, top="", start="start()"):
    """A program that calls a task twice for each expression. With one worker, the second call finds caches filled."""
    tasks = [f"@ftray.remote(checkpoint=True)\ndef {name}_task(): return stamped({way})" for name, way in ways.items()]
    calls = [f"{name}{count}={name}_task.remote()" for name in ways for count in (1, 2)]
    return "\n".join([textwrap.dedent(top), *tasks, start, f"show({', '.join(calls)})"])


def calls_of(names):
    return {f"{name}{count}" for name in names for count in (1, 2)}


TOP = """
    import concurrent.futures, functools, glob, subprocess, tomllib, tools
    from os import open as os_open
    from pathlib import Path
    LOADED = {}
    def once(name):
        if name not in LOADED: LOADED[name] = tools.read(name)
        return LOADED[name]
    def late():
        import settings
        return settings.PARSER.getint("a", "n")
    subtask = ftray.remote(lambda name: tools.read(name + ".txt"))
    stored = subtask.options(checkpoint=True)
    def in_thread(function, *arguments):
        with concurrent.futures.ThreadPoolExecutor() as pool: return pool.submit(function, *arguments).result()
    def open_in(folder, name, mode="r", opener=None):
        return open(name, mode, opener=functools.partial(opener or os.open, dir_fd=os.open(folder, os.O_RDONLY)))
    def copied(name):
        with open_in("shell", name, "w") as copy: print(number := tools.read(name), file=copy)
        return number
"""
MODULES = {
    "settings.py": "import configparser\nPARSER = configparser.ConfigParser()\nPARSER.read('settings.ini')",
    "queries.py": "def load(): return int(open(__file__.replace('queries.py', 'query.sql')).read())",
    "tools.py": """
        import functools, pathlib
        def read(name): return int(pathlib.Path(name).read_text())
        @functools.cache
        def cached(): return read("cached.json")
        @functools.cache
        def locked(): return int(list(map(open, ["lock", "locked.txt"], "wr"))[1].read())
        class Engine:
            def __init__(self): self.templates = {}
            def render(self, name):
                if name not in self.templates: self.templates[name] = read(name)
                return self.templates[name]
        ENGINE = Engine()
        def optional():
            try: return read("optional2.txt")
            except OSError: return 1
    """,
}
# Each task returns the number that stands for `<N>` in its file's name or text.
WAYS = {
    "plain": ("tomllib.loads(Path('plain.toml').read_text())['n']", "plain.toml", "n = <N>"),
    "beside": ("__import__('queries').load()", "query.sql", "<N>"),
    "at_import": ("late()", "settings.ini", "[a]\nn = <N>"),
    "filled_by_unmarked_task": ("tools.cached()", "cached.json", "<N>"),
    "in_global": ("once('global.txt')", "global.txt", "<N>"),
    "in_variable": ("int(os.environ.get('N') or os.environ.setdefault('N', open('n').read()))", "n", "<N>"),
    "template": ("tools.ENGINE.render('page.html')", "page.html", "<N>"),
    "globbed": ("len(glob.glob('*.csv'))", "<N>.csv", ""),
    "recursive": ("len(list(Path('tree').rglob('*.dat')))", "tree/<N>/x.dat", ""),
    "late_folder": ("1 + len(list(Path('late2').glob('*.dat')))", "late<N>/x.dat", ""),
    "listed": ("len(os.listdir('listed'))", "listed/<N>", ""),
    "listed_by_descriptor": ("len(list(os.scandir(os.open('scanned', os.O_RDONLY))))", "scanned/<N>", ""),
    "walked": ("sum(len(each[2]) for each in os.fwalk('walked'))", "walked/below/<N>", ""),
    "opener": ("int(open_in('opened', 'x').read())", "opened/x", "<N>"),
    "imported_opener": ("int(open_in('opened', 'y', opener=os_open).read())", "opened/y", "<N>"),
    "cached_after_a_write": ("tools.locked()", "locked.txt", "<N>"),
    "written_elsewhere": ("copied('copied.txt')", "copied.txt", "<N>"),
    "script": ("int(subprocess.check_output(['sh', 'script.sh']))", "script.sh", "echo <N>"),
    "shell": ("int(subprocess.check_output('cat <x|cat', shell=True, cwd='shell'))", "shell/x", "<N>"),
    "optional": ("tools.optional()", "optional<N>.txt", "<N>"),
    "thread": ("int(in_thread(Path('thread.txt').read_text))", "thread.txt", "<N>"),
    "child": ("ftray.get(subtask.remote('child'))", "child.txt", "<N>"),
    "stored_child": ("ftray.get(stored.remote('stored'))", "stored.txt", "<N>"),
    "child_of_thread": ("ftray.get(in_thread(subtask.remote, 'other'))", "other.txt", "<N>"),
}


def files_of(names, number):
    return {WAYS[name][1].replace("<N>", number): WAYS[name][2].replace("<N>", number) for name in names}


@pytest.mark.parametrize("mode", ["cluster", *(pytest.param(x, marks=pytest.mark.long) for x in ("uploaded", "local"))])
def test_an_edit_reruns_the_calls_that_have_used_the_file_and_a_move_reruns_none(project, mode):
    if mode == "local":
        project.address = "local"
    start = "start(runtime_env={'working_dir': '.'})" if mode == "uploaded" else "start()"
    start += "\nftray.get(ftray.remote(lambda: tools.cached()).remote())"
    ending_with_job = {"uploaded": ("written_elsewhere", "cached_after_a_write"), "local": ("in_variable",)}
    names = [name for name in WAYS if name not in ending_with_job.get(mode, ())]
    project.write(
        {"job.py": job_of({x: WAYS[x][0] for x in names}, TOP, start), "lock": "", **MODULES, **files_of(names, "1")}
    )
    project.run()
    for edited in (names[::2], names[1::2]):
        project.write(files_of(edited, "2"))
        run = project.run()
        assert run.ran == calls_of(edited), run.log
        project.folder = shutil.copytree(project.folder, project.folder.with_name(edited[0]), copy_function=shutil.copy)
    assert set(run.values.values()) == {2}
    assert "beside_task: 2 ran because the file query.sql changed" in run.log


def test_a_resolved_link_counts(project):
    job = job_of({"linked": "(Path('current').resolve() / 'x').read_text()"}, "from pathlib import Path")
    project.write({"job.py": job, "v1/x": "1", "v2/x": "2"})
    link = project.folder / "current"
    link.symlink_to("v1")
    project.run()
    assert not project.run().ran
    link.unlink()
    link.symlink_to("v2")
    assert set(project.run().values.values()) == {"2"}


STAGING = """
    import subprocess, tempfile
    from pathlib import Path
    def staged(targets, use):
        with tempfile.TemporaryDirectory() as folder:
            found = []
            for target in targets.split():
                Path(folder, "link").symlink_to(Path(target).absolute())
                found.append(use(f"{folder}/link"))
                Path(folder, "link").unlink()
            return found
    subtask = ftray.remote(lambda path: Path(path).read_text())
"""


def test_an_input_counts_although_the_link_to_it_is_gone(project):
    ways = {
        "file": "staged('data/x', lambda link: Path(link).read_text())",
        "second": "staged('other data/x', lambda link: Path(link).read_text())",
        "folder": "staged('data', lambda link: Path(link, 'x').read_text())",
        "listing": "staged('data', lambda link: sorted(os.listdir(link)))",
        "program": "staged('data/x', lambda link: subprocess.check_output(['cat', link], text=True))",
        "child": "staged('data', lambda link: ftray.get(subtask.remote(link + '/x')))",
    }
    project.write({"job.py": job_of(ways, STAGING), "data/x": "1", "other": ""})
    project.run()
    assert not project.run().ran
    project.write({"data/x": "2", "data/y": ""})
    assert project.run().ran == calls_of(ways)


def test_a_file_that_a_package_has_kept_counts_for_the_calls_that_name_it(project):
    job = """
        import linecache
        @ftray.remote(checkpoint=True)
        def line(path): return stamped(linecache.getline(path, 1).strip())
        start()
        show(first=line.remote("x"), second=line.remote("x"), other=line.remote("y"))
    """
    project.write({"job.py": textwrap.dedent(job), "x": "1", "y": "1"})
    project.run()
    project.write({"x": "2"})
    run = project.run()
    assert (run.ran, run.values) == ({"first", "second"}, {"first": "2", "second": "2", "other": "1"})


SHELL_EDITS = {  # The expression, the command that makes its files, and the one that changes its value.
    "type": ("list(os.walk('tree'))", "mkdir tree; touch tree/x", "rm tree/x; mkdir tree/x"),
    "proc": ("open('/proc/self/cwd/plain').read()", "echo 1 > plain", "echo 2 > plain"),
    "parent": (
        "open('up/../v').read()",
        "mkdir -p p/a q/a; echo 1 > p/v; echo 2 > q/v; ln -s p/a up",
        "ln -sfn q/a up",
    ),
    "entered": ("os.popen('cd in && cat v').read()", "ln -s p in", "ln -sfn q in"),
    "executable": ("os.access('tool', os.X_OK)", "touch tool", "chmod +x tool"),
    "mode": ("os.stat('secret').st_mode", "touch secret", "chmod 400 secret"),
}


def test_types_modes_and_the_links_on_the_way_count(project):
    project.write({"job.py": job_of({name: each[0] for name, each in SHELL_EDITS.items()})})
    for step in (1, 2):
        subprocess.run(
            "; ".join(each[step] for each in SHELL_EDITS.values()), shell=True, check=True, cwd=project.folder
        )
        assert project.run().ran == calls_of(SHELL_EDITS)
        assert not project.run().ran


def test_the_files_of_libraries_and_databases_count(project):
    numpy = pytest.importorskip("numpy")
    pandas = pytest.importorskip("pandas")
    top = """
        import sqlite3
        from importlib import import_module as use
        CONNECTIONS = []
        def connection():
            if not CONNECTIONS: CONNECTIONS.append(sqlite3.connect("data.db"))
            return CONNECTIONS[0]
    """
    ways = {
        "csv": "int(use('pandas').read_csv('data.csv').n[0])",
        "npy": "int(use('numpy').load('data.npy'))",
        "parquet": "use('pyarrow.parquet').read_table('data.parquet')['n'][0].as_py()",
        "dataset": "int(use('pandas').read_parquet('dataset').n.max())",
        "database": "connection().execute('select max(n) from t').fetchone()[0]",
    }
    project.write({"job.py": job_of(ways, top)})
    folder = project.folder
    (folder / "dataset").mkdir()
    with closing(sqlite3.connect(folder / "data.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table t (n)")
        for number in (1, 2):
            frame = pandas.DataFrame({"n": [number]})
            frame.to_csv(folder / "data.csv")
            frame.to_parquet(folder / "data.parquet")
            frame.to_parquet(folder / f"dataset/{number}.parquet")
            numpy.save(folder / "data.npy", number)
            database.execute("insert into t values (?)", [number])
            assert project.run().values == dict.fromkeys(calls_of(ways), number)
            assert not project.run().ran


def test_an_attached_database_counts(project):
    top = """
        from contextlib import closing
        from sqlite3 import connect
        def attached(*statement):
            database = connect(":memory:", uri=True)
            database.execute(*statement)
            return database
        def read(database): return database.execute("select count(*) from t").fetchone()[0]
        def once(*statement):
            with closing(attached(*statement)) as database: return read(database)
        def in_turn(*names):
            with closing(connect(":memory:")) as database:
                for name in names:
                    database.execute("attach ? as a", [name])
                    number = read(database)
                    database.execute("detach a")
            return number
        def copied(name):
            copy = connect(":memory:")
            source = connect(":memory:")
            source.execute("attach ? as a", [name])
            source.backup(copy, name="a")
            source.close()
            return copy
        def write():
            with closing(attached("attach ? as a", ["output.db"])) as database:
                database.executescript("create table if not exists a.t (n); insert into t values (1)")
        KEPT = []
        def kept():
            if not KEPT: KEPT.append(attached("attach ? as a", ["kept.db"]))
            return KEPT[0]
    """
    ways = {
        "literal": """once("attach 'literal.db' as a")""",
        "uri": """once("attach 'file:uri.db?mode=ro' as a")""",
        "bound": "once('attach ? as a', ['bound.db'])",
        "second": "in_turn('first.db', 'second.db')",
        "kept": "read(kept())",
        "copied": "read(copied('copied.db'))",
    }

    def add_rows(*names):
        for name in names:
            with closing(sqlite3.connect(project.folder / f"{name}.db")) as database:
                database.executescript("create table if not exists t (n); insert into t values (1)")

    project.write({"job.py": job_of({**ways, "output": "write() or 2"}, top)})
    add_rows("first", "output", *ways)
    project.run()
    for edited in (["literal", "second", "kept"], ["uri", "bound", "copied"]):
        add_rows(*edited)
        run = project.run()
        assert run.ran == calls_of(edited), run.log
        project.folder = shutil.copytree(project.folder, project.folder.with_name(edited[0]))
    assert set(run.values.values()) == {2}


def test_what_is_no_input_reruns_nothing(project):
    top = """
        import importlib.metadata, logging, sqlite3, subprocess, tempfile, traceback, uuid
        from pathlib import Path
        def scratch():
            with tempfile.TemporaryDirectory() as folder:
                Path(folder, "x").write_text("x")
                return Path(folder, "x").read_text(), os.listdir(folder)
        def insert():
            with sqlite3.connect("results.db") as database:
                database.executescript("create table if not exists t (n); insert into t values (1)")
        def through_fifo():
            with subprocess.Popen("echo whole > fifo", shell=True): return Path("fifo").read_text()
    """
    ways = {
        "log": "logging.FileHandler('job.log').handle(logging.makeLogRecord({})) and 'job.log'",
        "output": "[os.makedirs('out', exist_ok=True), Path('out', uuid.uuid4().hex).write_text('x')]",
        "by_command": "[os.system(f'date +%N > {(name := uuid.uuid4().hex)}'), Path(name).read_text()]",
        "unused_folder": "ftray.get(ftray.remote(lambda folder: 1).remote('out'))",
        "scratch": "scratch()",
        "database": "insert()",
        "machine": "[Path('/proc/self/stat').read_text(), len(open('/dev/zero').read(9))]",
        "fifo": "through_fifo()",
        "huge": "len(open('huge').read(9))",
        "sources": "[traceback.format_stack(), importlib.metadata.version('pytest')]",
        "checkpoints": "os.listdir('../checkpoints')",
    }
    project.write({"job.py": job_of(ways, top), "out/old": "", "huge": ""})
    os.mkfifo(project.folder / "fifo")
    os.truncate(project.folder / "huge", 100 << 30)
    assert project.run().values["fifo1"] == "whole\n"
    project.write({"job.py": job_of(ways, top) + "  # a comment", "out/new": ""})
    run = project.run()
    (project.folder / "huge").unlink()
    assert run.ran == set(), run.log


def test_one_edited_shard_reruns_its_own_calls_and_those_after_them(project):
    job = """
        from pathlib import Path
        import tools
        @ftray.remote(checkpoint=True)
        def convert(folder, name):
            Path(folder, name + ".out").write_text(str(tools.read(f"{folder}/{name}") // 10))
            return f"{folder}/{name}.out"
        @ftray.remote(checkpoint=True)
        def use(path): return stamped(tools.read(path))
        start()
        show(**{name: use.remote(convert.remote("data", name)) for name in "abcde"})
    """
    project.write({"job.py": job, **MODULES, **{f"data/{name}": "10" for name in "abcde"}})
    project.run()
    project.write({"data/a": "20", "data/b": "11", "data/c.out": "9"})
    (project.folder / "data/d.out").unlink()
    run = project.run()
    assert run[:2] == ({"a": 2, "b": 1, "c": 1, "d": 1, "e": 1}, {"a", "b"})
    assert "reused 4 of 10" in run.log


REFILLS = """
    import contextlib, functools, sqlite3
    @ftray.remote(checkpoint=True)
    def fill(number):
        with contextlib.closing(sqlite3.connect("v.db")) as database:
            database.executescript(f"create table if not exists t (n); delete from t; insert into t values ({number})")
    def number_in(database): return stamped(database.execute("select n from t").fetchall()[0][0])
    @ftray.remote(checkpoint=True)
    def read():
        with contextlib.closing(sqlite3.connect("v.db")) as database:
            return number_in(database)
    @ftray.remote
    class Reader:
        def __init__(self):
            self.database = sqlite3.connect("v.db")
            self.database.executescript("create table if not exists t (n); insert into t values (0)")
        @ftray.method(checkpoint=True)
        def read(self): return number_in(self.database)
    start()
    reads = {}
    for step in sys.argv[1]:
        if step.isdigit():
            ftray.get(fill.remote(step))
        elif step == "A":
            read = Reader.remote().read
        else:
            reads[step] = read.remote()
            ftray.wait([reads[step]])
    show(**reads)
    if "crash" in sys.argv: os._exit(0)
"""


@pytest.mark.parametrize("ending", ["", "crash"])
def test_a_reader_between_two_updates_of_a_database_keeps_its_place(project, ending):
    project.write({"job.py": REFILLS})
    project.run("1a2b", ending)
    run = project.run("1a2b", ending)
    assert (run.values, run.ran) == ({"a": 1, "b": 2}, set())
    assert project.run("12a").values == {"a": 2}


def test_later_updates_of_a_database_are_repeated_after_a_corrected_one(project):
    job = """
        import contextlib, sqlite3
        @ftray.remote(checkpoint=True)
        def load(name):
            with contextlib.closing(sqlite3.connect("v.db")) as database, database:
                database.execute("create table if not exists t (item primary key, price)")
                database.executemany("insert or replace into t values (?, ?)", map(str.split, open(name)))
            return stamped(None)
        start()
        loads = {}
        for name in "abc":
            ftray.wait([loads.setdefault(name, load.remote(name))])
        show(**loads)
    """
    project.write({"job.py": job, "a": "salt 1", "b": "tea 1\nmilk 1", "c": "tea 2"})
    project.run()
    project.write({"b": "tea 1\nmilk 3"})
    assert project.run().ran == {"b", "c"}
    assert not project.run().ran
    with closing(sqlite3.connect(project.folder / "v.db")) as database:
        assert dict(database.execute("select * from t")) == {"salt": "1", "tea": "2", "milk": "3"}


def test_a_method_with_an_open_database_runs_again_after_another_functions_update(project):
    project.write({"job.py": REFILLS})
    project.run("1Aa2b")
    assert project.run("1Aa3b").values["b"] == 3


def test_a_kept_connection_to_a_database_with_a_log_reruns_only_after_a_change(project):
    job = """
        import functools, sqlite3
        connection = functools.cache(lambda: sqlite3.connect("v.db"))
        @ftray.remote(checkpoint=True)
        def read(): return stamped(connection().execute("select sum(n) from t").fetchone()[0])
        start()
        show(total=read.remote())
    """
    project.write({"job.py": job})
    with closing(sqlite3.connect(project.folder / "v.db")) as database:
        database.executescript("pragma journal_mode=wal; create table t (n); insert into t values (1)")
    project.run()
    with closing(sqlite3.connect(project.folder / "v.db")) as database:
        database.execute("select * from t").fetchall()
    assert not project.run().ran
    with closing(sqlite3.connect(project.folder / "v.db")) as database:
        database.executescript("insert into t values (2)")
        assert project.run().values == {"total": 3}


def test_a_database_that_many_calls_update_is_written_again_only_if_it_is_not_as_their_job_has_left_it(project):
    job = """
        import contextlib, sqlite3
        @ftray.remote(checkpoint=True)
        def insert(number):
            with contextlib.closing(sqlite3.connect("out.db")) as database:
                database.executescript(f"create table if not exists t (n); insert into t values ({number})")
            return "out.db"
        start()
        for number in sys.argv[1:]: ftray.get(insert.remote(number))
        show()
    """

    def rows():
        with closing(sqlite3.connect(project.folder / "out.db")) as database:
            return sorted(number for (number,) in database.execute("select n from t"))

    project.write({"job.py": job})
    project.run("1", "2")
    for numbers in ("12", "312", "123"):
        project.run(*numbers)
        assert rows() == sorted(map(int, numbers))
    (project.folder / "out.db").unlink()
    project.run("1", "2")
    assert rows() == [1, 2]
    project.write({"out.db": ""})
    project.run("1", "2")
    assert rows() == [1, 2]


def test_a_later_stage_that_updates_a_file_runs_again_after_an_earlier_one_has(project):
    job = """
        @ftray.remote(checkpoint=True)
        def load():
            with open("table", "r+") as table: table.write(open("input").read())
        @ftray.remote(checkpoint=True)
        def total():
            with open("table", "r+b") as table: return stamped(table.write(table.read(1)))
        start()
        ftray.get(load.remote())
        show(total=total.remote())
    """
    project.write({"job.py": job, "table": ".."})
    for text, ran in (("1", {"total"}), ("1", set()), ("2", {"total"})):
        project.write({"input": text})
        assert project.run().ran == ran
        assert (project.folder / "table").read_text() == 2 * text


def test_a_stray_file_is_removed_from_a_folder_that_its_call_replaces(project):
    job = """
        import shutil
        @ftray.remote(checkpoint=True)
        def write(folder):
            if os.path.exists(folder): shutil.rmtree(folder)
            os.makedirs(folder)
            return stamped(open(folder + "/part", "w").write("1"))
        start()
        show(a=write.remote("out/a"), b=write.remote("out/b"))
    """
    project.write({"job.py": job})
    project.run()
    assert not project.run().ran
    project.write({"out/a/stray": "", "out/stray": ""})
    assert project.run().ran == {"a"}
    assert os.listdir(project.folder / "out/a") == ["part"]


def test_a_rerun_keeps_what_later_calls_have_appended(project):
    job = """
        @ftray.remote(checkpoint=True)
        def write(name, mode, text, after=None):
            if mode == "row" and not os.path.exists(name): write.__wrapped__(name, "w", "header ")
            with open(name, mode.replace("row", "a")) as file: return stamped(file.write(text))
        start()
        ftray.get(write.remote("report", "a", sys.argv[1], write.remote("report", "w", "head ")))
        show(second=write.remote("table", "row", "2", write.remote("table", "row", "1")))
    """
    project.write({"job.py": job})
    for footer in ("foot", "foot", "other"):
        project.run(footer)
        assert (project.folder / "report").read_text() == f"head {footer}"
        assert (project.folder / "table").read_text() == "header 12"
    project.write({"table": "header "})
    assert "2 skipped tasks had appended to the file table, and those lines were not" in project.run("foot").log


def test_calls_that_write_to_a_truncated_file_that_stays_open_run_again(project):
    job = """
        @ftray.remote
        class Writer:
            def __init__(self): self.rows = open("rows", "w")
            @ftray.method(checkpoint=True)
            def write(self, name): print(open(name).read(), file=self.rows, flush=True)
        start()
        writer = Writer.remote()
        ftray.get([writer.write.remote(name) for name in "ab"])
        show()
    """
    for text in "12":
        project.write({"job.py": job, "a": "0", "b": text})
        assert "which it has truncated" in project.run().log
        assert (project.folder / "rows").read_text().split() == ["0", text]


def test_a_watched_task_can_use_cloudpickle(project):
    project.write(
        {
            "job.py": job_of(
                {"pickled": "__import__('pickle').loads(dumps(lambda: 2))()"}, "from cloudpickle import dumps"
            )
        }
    )
    assert set(project.run().values.values()) == {2}


@pytest.mark.parametrize("also", ["0", "int(open('config').read())"])
def test_a_cached_input_of_the_first_call_counts_for_all(project, also):
    job = f"""
        import functools
        @functools.cache
        def read(path): return int(open(path).read())
        @ftray.remote(checkpoint=True)
        def difference(path): return stamped(read(path) - read("in/0") + {also})
        start()
        show(**{{name: difference.remote("in/" + name) for name in "012"}})
    """
    project.write({"job.py": job, "config": "0", **{f"in/{name}": name for name in "012"}})
    project.run()
    project.write({"in/0": "10"})
    assert project.run().values == {"0": 0, "1": -9, "2": -8}


CACHES = """
    import collections, functools
    from pathlib import Path
    def read(name): return int(Path("in", str(name)).read_text())
    def kept_in(table, size=1000):
        def load(name):
            if not table.get(name): table[name] = read(name)
            if len(table) > size: del table[next(iter(table))]
            return table[name]
        return load
    class Reader:
        @functools.cache
        def load(self, name): return read(name)
"""
LOADERS = {
    "cache": "functools.cache(read)",
    "lru_of_two": "functools.lru_cache(2)(read)",
    "large_lru": "functools.lru_cache(1000)(read)",
    "method": "Reader().load",
    "dict": "kept_in({})",
    "dict_of_two": "kept_in({}, 2)",
    "full_dict": "kept_in(collections.OrderedDict.fromkeys(range(-80, 0)), 80)",
    "slots": "kept_in(dict.fromkeys(key for day in range(100) for key in (day, str(day))))",
    "numbers": "kept_in(dict.fromkeys((key for day in range(9) for key in (day, str(day))), 0))",
}


@pytest.mark.parametrize("kind", ["str", "int"])
@pytest.mark.parametrize("loader", LOADERS)
def test_a_cached_input_of_an_earlier_call_counts(project, loader, kind):
    job = """
        @ftray.remote(checkpoint=True)
        def change(day): return stamped(tools.load(day) - (int(day) and tools.load(type(day)(int(day) - 1))))
        start()
    """
    count = 140 if loader == "large_lru" else 6
    job = (
        f"import tools{textwrap.dedent(job)}show(**{{str(day): change.remote({kind}(day)) for day in range({count})}})"
    )
    tools = f"{textwrap.dedent(CACHES)}load = {LOADERS[loader]}"
    project.write({"job.py": job, "tools.py": tools, **{f"in/{day}": str(day) for day in range(count)}})
    project.run()
    project.write({f"in/{count - 3}": str(count + 7)})
    assert list(project.run().values.values()) == [0, *[1] * (count - 4), 11, -9, 1]


def test_a_counter_keeps_only_the_files_of_the_last_call(project):
    job = """
        counts = {"calls": 0, "errors": 0}
        @ftray.remote(checkpoint=True)
        def read(day):
            counts["calls"] += 1
            return stamped(open(f"in/{day}").read())
        start()
        show(**{str(day): read.remote(day) for day in range(5)})
    """
    project.write({"job.py": job, **{f"in/{day}": "" for day in range(5)}})
    project.run()
    project.write({"in/1": "x"})
    assert project.run().ran == {"1"}


def test_a_cache_of_other_things_or_of_each_calls_own_input_does_not_spread_an_edit(project):
    job = """
        import functools
        @functools.cache
        def load(path): return open(path).read()
        upper = functools.cache(str.upper)
        seen, lengths, counts = [], {}, {"calls": 0, "errors": 0}
        @ftray.remote(checkpoint=True)
        def shout(path, times):
            seen.append(path)
            counts["calls"] += 1
            lengths[text := load(path)] = 1
            return stamped(upper("word") + upper(text) * times)
        start()
        show(**{f"{name}{times}": shout.remote("in/" + name, times) for times in (1, 2) for name in "abcd"})
    """
    project.write({"job.py": job, **{f"in/{name}": name * 2 for name in "abcd"}})
    project.run()
    project.write({"in/b": "x"})
    assert project.run().ran == {"b1", "b2"}


REGIONS = """
    @ftray.remote(checkpoint=True)
    def fill(index, letter):
        with open("regions", "r+") as file:
            file.seek(index)
            return stamped(file.write(letter))
    start()
    if "reset" in sys.argv or not os.path.exists("regions"):
        with open("regions", "w") as file: file.write("...")
    show(**{str(index): fill.remote(index, sys.argv[1]) for index in range(3)})
    if "crash" in sys.argv: os._exit(0)
"""


@pytest.mark.parametrize("ending", ["", "crash"])
def test_regions_are_filled_again_after_the_program_has_reset_their_file(project, ending):
    project.write({"job.py": REGIONS})
    project.run("a", ending)
    run = project.run("a", ending)
    assert not run.ran, run.log
    project.run("a", "reset")
    assert (project.folder / "regions").read_text() == "aaa"


def test_regions_are_filled_again_after_a_reverted_edit(project):
    project.write({"job.py": REGIONS})
    for letter in "aba":
        project.run(letter)
        assert (project.folder / "regions").read_text() == 3 * letter


@pytest.mark.parametrize("first_ending", ["", "crash"])
def test_regions_are_filled_again_after_a_killed_run_with_an_edit(project, first_ending):
    project.write({"job.py": REGIONS})
    for letter, ending in (("a", first_ending), ("b", "crash"), ("a", "crash")):
        project.run(letter, ending)
        assert (project.folder / "regions").read_text() == 3 * letter
    assert not project.run("a").ran


@pytest.mark.parametrize("ending", ["", "crash"])
def test_an_input_may_be_gone_only_if_its_job_has_cleaned_it_up(project, ending):
    job = """
        @ftray.remote(checkpoint=True)
        def read(name): return stamped(open(name).read() if os.path.exists(name) else "default")
        start()
        show(consumed=read.remote("consumed"), optional=read.remote("optional"))
        if os.path.exists("consumed"): os.unlink("consumed")
        if "crash" in sys.argv: os._exit(0)
    """
    project.write({"job.py": job, "consumed": "1", "optional": "2"})
    project.run(ending)
    run = project.run()
    assert not run.ran and ("job was killed, such as the file consumed" in run.log) == bool(ending)
    (project.folder / "optional").unlink()
    assert project.run().values == {"consumed": "1", "optional": "default"}


@pytest.mark.needs("namespaces")
def test_a_file_that_only_another_node_has_counts(project, cluster, tmp_path, monkeypatch):
    """The node has a mount namespace of its own, in which a folder is at a path that is empty for all others."""
    job = """
        @ftray.remote(checkpoint=True, num_cpus=0, resources={"there": 1})
        def read(): return stamped(open("mounted/input").read())
        start()
        show(read=read.remote())
    """
    if subprocess.call(["unshare", "--mount", "true"], stderr=subprocess.DEVNULL):
        pytest.skip("a mount namespace needs root")
    project.write({"job.py": job, "mounted/.keep": "", "../disk/input": "1"})
    mount = f'mount --bind {tmp_path}/disk {project.folder}/mounted && exec "$@"'
    popen = subprocess.Popen
    with monkeypatch.context() as patch:
        inside = ["unshare", "--mount", "sh", "-c", mount, "-"]
        patch.setattr(subprocess, "Popen", lambda command, **options: popen([*inside, *command], **options))
        node = cluster[0].add_node(0, resources={"there": 1})
    for text, ran in (("1", {"read"}), ("1", set()), ("2", {"read"})):
        project.write({"../disk/input": text})
        assert project.run()[:2] == ({"read": text}, ran)
    cluster[0].remove_node(node)


def test_progress_counts_with_the_files_of_its_steps(project):
    job = """
        @ftray.remote(checkpoint=True)
        def steps():
            done = ftray.load_progress("")
            first = len(done)
            for name in "abc"[first:]:
                done += open(name).read()
                ftray.save_progress(done)
            return stamped([first, done])
        start()
        try: show(steps=steps.remote())
        except OSError: show()
    """
    project.write({"job.py": job, "a": "1", "b": "1"})
    project.run()
    project.write({"a": "2"})
    assert "not from its saved progress, because the file a changed" in project.run().log
    project.write({"c": "1"})
    assert project.run().values == {"steps": [2, "211"]}
    project.write({"b": "3"})
    assert project.run().values == {"steps": [0, "231"]}


READER = job_of({"read": "open('input').read()"})


def test_the_setting_turns_the_watching_of_files_off(tmp_path):
    with drivers({"FTRAY_WATCH_CHECKPOINT_FILES": "0"}) as process:
        project = Project(process, "local", tmp_path)
        for text in "12":
            project.write({"job.py": READER, "input": text})
            assert project.run().values["read1"] == "1"


@pytest.mark.needs("history")
@pytest.mark.parametrize("trusts", [False, True])
def test_results_without_footprints_are_used_only_on_the_users_word(project, trusts, tmp_path):
    project.write({"job.py": READER, "input": "old"})
    project.run_on_release(extract("5331cec", tmp_path))
    project.write({"job.py": READER, "input": "new"})
    project.variables["FTRAY_TRUST_CHECKPOINTS"] = str(int(trusts))
    run = project.run()
    assert set(run.values.values()) == {"old" if trusts else "new"}
    assert (
        "2 skipped tasks had files that were not checked" if trusts else "2 ran because its files cannot"
    ) in run.log


def test_the_summary_counts_the_calls_that_have_used_the_network(project):
    job = """
        import socket
        @ftray.remote(checkpoint=True)
        def offline(): return stamped(ftray.get(ftray.remote(lambda: 1).remote()))
        KEPT = []
        @ftray.remote(checkpoint=True)
        def online():
            if not KEPT:
                KEPT.append(server := socket.create_server(("127.0.0.1", 0)))
                KEPT.append(socket.create_connection(server.getsockname()))
            return stamped(1)
        start()
        ftray.get(offline.remote())
        show(first=online.remote(), second=online.remote())
    """
    project.write({"job.py": job})
    project.run()
    log = project.run().log
    assert "online: 2 skipped tasks had used the network" in log and "offline" not in log


def test_the_end_of_a_background_job_does_not_interrupt_a_shells_test_for_a_file(project):
    script = "for each in $(seq 300); do true & test -f job.py || echo missed; done; wait"
    project.write({"job.py": job_of({"shell": f"os.popen({script!r}).read()"})})
    assert set(project.run().values.values()) == {""}


def test_the_files_of_a_setup_hook_count(project):
    job = """
        import builtins
        @ftray.remote(checkpoint=True)
        def read(): return stamped(builtins.LOADED)
        def load(): builtins.LOADED = open("input").read()
        start(runtime_env={"worker_process_setup_hook": load})
        show(first=read.remote(), second=read.remote())
    """
    for text, ran in (("1", {"first", "second"}), ("1", set()), ("2", {"first", "second"})):
        project.write({"job.py": job, "input": text})
        assert project.run()[:2] == ({"first": text, "second": text}, ran)


def test_a_node_that_a_watched_program_starts_is_watched_too(project):
    """A process can have only one listener, and local mode has given this program one."""
    job = """
        @ftray.remote(checkpoint=True)
        def read(): return stamped(os.popen("cat input").read())
        with ftray.init(local_mode=True, checkpoint_dir="../other"): ftray.get(read.options(checkpoint=False).remote())
        ftray.init("local", num_cpus=1)
        show(read=read.remote())
    """
    for text, ran in (("1", {"read"}), ("1", set()), ("2", {"read"})):
        project.write({"job.py": job, "input": text})
        assert project.run()[:2] == ({"read": text}, ran)


def test_the_classes_of_one_factory_keep_their_identity(project):
    job = """
        def make():
            class Row: pass
            return Row
        kinds = [make(), make()]
        @ftray.remote(checkpoint=True)
        def rows(): return stamped([kind() for kind in kinds])
        start()
        values, stamp = ftray.get(rows.remote())
        show(rows=ftray.put((list(map(type, values)) == kinds, stamp)))
    """
    project.write({"job.py": job})
    for ran in ({"rows"}, set()):
        assert project.run()[:2] == ({"rows": True}, ran)
