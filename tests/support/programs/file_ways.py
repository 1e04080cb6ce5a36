"""Ways to find, read and write files, for jobs that are checked against fresh runs.

A *format* keeps one number at a path, which is a file or a folder. Equal numbers give equal bytes, apart from SQLite's
count of changes. A job has a copy of this module, so it imports nothing of the tests.
"""

from __future__ import annotations

import ctypes
import glob
import gzip
import io
import mmap
import multiprocessing
import os
import shelve
import shutil
import sqlite3
import subprocess
import tarfile
import tempfile
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module as use
from pathlib import Path
from typing import Any, NamedTuple


def shell(script: str, *arguments: Any) -> str:
    command = ["sh", "-ec", script, "-", *map(str, arguments)]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True).stdout


def remove(path: str | Path) -> None:
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path)
    else:
        Path(path).unlink(missing_ok=True)


# --- formats ----------------------------------------------------------------------------------------------------------


class Format(NamedTuple):
    read: Callable[[str], Any]
    write: Callable[[str, int], Any]
    library: str = "os"


def write_text(path, number):
    Path(path).write_text(f"{number}\n")


def read_mapped(path):
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        return mapped[:]


def write_mapped(path, number):
    """The content reaches the file without a system call, and an existing file is not truncated on opening."""
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o644), "r+b") as file:
        file.truncate(8)
        with mmap.mmap(file.fileno(), 8) as mapped:
            mapped[:] = b"%8d" % number


def through_libc(path, mode, transfer, buffer):
    libc = ctypes.CDLL(None, use_errno=True)
    libc.fopen.restype = ctypes.c_void_p
    if not (stream := ctypes.c_void_p(libc.fopen(os.fsencode(path), mode))):
        raise OSError(ctypes.get_errno(), "fopen")
    getattr(libc, transfer)(buffer, ctypes.c_size_t(1), ctypes.c_size_t(8), stream)
    libc.fclose(stream)
    return bytes(buffer)


def open_in_folder(path, mode):
    folder = os.open(os.path.dirname(path), os.O_RDONLY)
    try:
        return open(os.path.basename(path), mode, opener=lambda name, flags: os.open(name, flags, 0o644, dir_fd=folder))
    finally:
        os.close(folder)


def with_file(file, act):
    with file as opened:
        return act(opened)


def write_tar(path, number):
    with tarfile.open(path, "w") as archive:
        member = tarfile.TarInfo("n")
        member.size = 8
        archive.addfile(member, io.BytesIO(b"%8d" % number))


def read_copy(path):
    with tempfile.TemporaryDirectory() as folder:
        return Path(shutil.copy(path, folder)).read_text()


def write_copy(path, number):
    with tempfile.TemporaryDirectory() as folder:
        write_text(f"{folder}/n", number)
        shutil.copyfile(f"{folder}/n", path)


def query(path, is_attached=False):
    uri = f"file:{path}?mode=ro"
    with closing(sqlite3.connect(":memory:" if is_attached else uri, uri=True)) as database:
        if is_attached:
            database.execute("attach ? as other", [uri])
        return database.execute("select n from t").fetchone()[0]


def write_database(path, number, is_attached=False, journal="delete"):
    with closing(sqlite3.connect(":memory:" if is_attached else path)) as database:
        schema = "other" if is_attached else "main"
        if is_attached:
            database.execute("attach ? as other", [path])
        database.executescript(
            f"pragma {schema}.synchronous=off; pragma {schema}.journal_mode={journal};"
            f"create table if not exists {schema}.t (n); delete from t; insert into t values ({number})"
        )


def query_with_log(path):
    with closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True)) as database:
        return database.execute("select n from t").fetchone()[0]


def write_shelf(path, number):
    os.makedirs(path, exist_ok=True)
    with shelve.Shelf(use("dbm.dumb").open(f"{path}/shelf", "n")) as shelf:
        shelf["n"] = number


def write_memmap(path, number):
    use("numpy").memmap(path, "int64", "w+", shape=1)[0] = number


def frame(number):
    return use("pandas").DataFrame({"n": [number]})


def table(number):
    return use("pyarrow").table({"n": [number]})


def read_arrow(path):
    with use("pyarrow").memory_map(path) as source:
        return use("pyarrow.ipc").open_file(source).read_all()["n"][0].as_py()


def write_arrow(path, number):
    with use("pyarrow.ipc").new_file(path, table(number).schema) as writer:
        writer.write_table(table(number))


def write_dataset(path, number):
    options = {"format": "parquet", "existing_data_behavior": "delete_matching"}
    use("pyarrow.dataset").write_dataset(table(number), path, **options)


def write_zarr(path, number):
    use("zarr").open_array(path, mode="w", shape=(1,), dtype="int64")[0] = number


def duckdb(statement):
    with use("duckdb").connect() as database:
        return database.execute(statement).fetchall()


def write_parts(path, number):
    os.makedirs(path, exist_ok=True)
    duckdb(f"copy (select {number} as n) to '{path}/0.parquet'")


FORMATS = {
    "pathlib": Format(lambda path: Path(path).read_text(), write_text),
    "mmap": Format(read_mapped, write_mapped),
    "fopen": Format(
        lambda path: through_libc(path, b"r", "fread", ctypes.create_string_buffer(8)),
        lambda path, n: through_libc(path, b"w", "fwrite", b"%8d" % n),
    ),
    "dir_fd": Format(
        lambda path: with_file(open_in_folder(path, "r"), lambda file: file.read()),
        lambda path, n: with_file(open_in_folder(path, "w"), lambda file: file.write(str(n))),
    ),
    "shutil": Format(read_copy, write_copy),
    "gzip": Format(
        lambda path: with_file(gzip.open(path), lambda file: file.read()),
        lambda path, n: Path(path).write_bytes(gzip.compress(b"%d" % n, mtime=0)),
    ),
    "zipfile": Format(
        lambda path: with_file(zipfile.ZipFile(path), lambda archive: archive.read("n")),
        lambda path, n: with_file(zipfile.ZipFile(path, "w"), lambda each: each.writestr(zipfile.ZipInfo("n"), str(n))),
    ),
    "tarfile": Format(lambda path: with_file(tarfile.open(path), lambda each: each.extractfile("n").read()), write_tar),
    "sqlite3": Format(query, write_database),
    "sqlite3 attach": Format(lambda path: query(path, True), lambda path, n: write_database(path, n, True)),
    "sqlite3 wal": Format(query_with_log, lambda path, n: write_database(path, n, journal="wal")),
    "shelve": Format(lambda path: with_file(shelve.open(f"{path}/shelf", "r"), lambda each: each["n"]), write_shelf),
    "cat": Format(lambda path: shell('cat "$1"', path), lambda path, n: shell('echo $2 | sort > "$1"', path, n)),
    "sort": Format(lambda path: shell('sort < "$1"', path), lambda path, n: shell('echo $2 | sort -o "$1"', path, n)),
    "cp": Format(
        lambda path: shell('t=$(mktemp); trap "rm $t" EXIT; cp "$1" $t; cat $t', path),
        lambda path, n: shell('t=$(mktemp); trap "rm $t" EXIT; echo $2 > $t; cp $t "$1"', path, n),
    ),
    "sed": Format(
        lambda path: shell('cd "${1%/*}"; sed -n 1p "${1##*/}"', path),
        lambda path, n: shell('echo n > "$1"; sed -i s/n/$2/ "$1"', path, n),
    ),
    "numpy.load": Format(
        lambda path: use("numpy").load(path, mmap_mode="r")[0],
        lambda path, n: with_file(open(path, "wb"), lambda file: use("numpy").save(file, [n])),
        "numpy",
    ),
    "numpy.memmap": Format(lambda path: use("numpy").memmap(path, "int64", "r")[0], write_memmap, "numpy"),
    "numpy.memmap r+": Format(lambda path: use("numpy").memmap(path, "int64")[0], write_memmap, "numpy"),
    "pandas": Format(lambda path: use("pandas").read_csv(path).n[0], lambda path, n: frame(n).to_csv(path), "pandas"),
    "pyarrow.parquet": Format(
        lambda path: use("pyarrow.parquet").read_table(path)["n"][0].as_py(),
        lambda path, n: use("pyarrow.parquet").write_table(table(n), path),
        "pyarrow.parquet",
    ),
    "pyarrow.dataset": Format(
        lambda path: sum(use("pyarrow.dataset").dataset(path).to_table()["n"].to_pylist()),
        write_dataset,
        "pyarrow.dataset",
    ),
    "pyarrow.memory_map": Format(read_arrow, write_arrow, "pyarrow.ipc"),
    "scipy.io": Format(
        lambda path: use("scipy.io.wavfile").read(path, mmap=True)[1][0],
        lambda path, n: use("scipy.io.wavfile").write(path, 1, use("numpy").array([n], "int32")),
        "scipy.io.wavfile",
    ),
    "joblib": Format(
        lambda path: use("joblib").load(path, mmap_mode="r")[0],
        lambda path, n: use("joblib").dump(use("numpy").array([n]), path),
        "joblib",
    ),
    "zarr": Format(lambda path: use("zarr").open_array(path, mode="r")[0], write_zarr, "zarr"),
    "xarray": Format(
        lambda path: use("xarray").load_dataset(path, engine="scipy").n.item(),
        lambda path, n: use("xarray").Dataset({"n": n}).to_netcdf(path, engine="scipy"),
        "xarray",
    ),
    "fsspec": Format(
        lambda path: use("fsspec").filesystem("file").cat(path),
        lambda path, n: with_file(use("fsspec").open(path, "w"), lambda file: file.write(str(n))),
        "fsspec",
    ),
    "duckdb": Format(lambda path: duckdb(f"select sum(n) from '{path}/*.parquet'")[0][0], write_parts, "duckdb"),
    "polars": Format(
        lambda path: use("polars").scan_parquet(path).collect()["n"][0],
        lambda path, n: use("polars").DataFrame({"n": [n]}).write_parquet(path),
        "polars",
    ),
    "h5py": Format(
        lambda path: with_file(use("h5py").File(path), lambda file: file["n"][()]),
        lambda path, n: with_file(use("h5py").File(path, "w"), lambda file: file.update(n=n)),
        "h5py",
    ),
}


# --- how a call finds its inputs --------------------------------------------------------------------------------------


def candidates(folder):
    return [f"{folder}/{name}.item" for name in "abc"]


def walked(folder):
    return [f"{top}/{x}" for top, folders, files in os.walk(folder) for x in folders + files if x.endswith(".item")]


FINDERS = {
    "fixed": lambda folder: candidates(folder)[:1],
    "glob": lambda folder: glob.glob(f"{folder}/*.item"),
    "rglob": lambda folder: map(str, Path(folder).rglob("*.item")),
    "listdir": lambda folder: [f"{folder}/{name}" for name in os.listdir(folder)],
    "walk": walked,
    "exists": lambda folder: filter(os.path.exists, candidates(folder)),
    "access": lambda folder: [path for path in candidates(folder) if os.access(path, os.R_OK)],
    "absolute": lambda folder: glob.glob(f"{os.path.abspath(folder)}/*.item"),
    "link": lambda folder: [f"{folder}/../current"],
    "resolved link": lambda folder: [os.path.realpath(f"{folder}/../current")],
    "linked folder": lambda folder: glob.glob(f"{os.path.dirname(folder)}/latest/*.item"),
    "find": lambda folder: shell('find "$1" -name "*.item"', folder).split(),
    "ls": lambda folder: [f"{folder}/{name}" for name in shell('ls "$1"', folder).split()],
    "shell glob": lambda folder: shell('echo "$1"/*.item', folder).split(),
    "test": lambda folder: shell(
        "for x; do if test -f $x -o -d $x; then echo $x; fi; done", *candidates(folder)
    ).split(),
}


def size_and_time(path):
    """Those of a folder are the file system's own business."""
    found = os.stat(path)
    return 0 if os.path.isdir(path) else found.st_size + found.st_mtime_ns


LOOKS = {
    "content": lambda form, path: int(FORMATS[form].read(path)),
    "name": lambda form, path: 1,
    "stat": lambda form, path: size_and_time(path),
}


# --- how it puts its output in place ----------------------------------------------------------------------------------


def after_removal(write, path, number):
    remove(path)
    write(path, number)


def through_temporary(move):
    def publish(write, path, number):
        with tempfile.TemporaryDirectory(dir=os.path.dirname(path)) as folder:
            write(f"{folder}/new", number)
            if os.path.isdir(f"{folder}/new"):
                remove(path)
            move(f"{folder}/new", path)

    return publish


def behind_link(write, path, number):
    after_removal(write, f"{path}.{number}", number)
    remove(path)
    os.symlink(f"{os.path.basename(path)}.{number}", path)


PUBLISHERS = {
    "direct": lambda write, path, number: write(path, number),
    "after removal": after_removal,
    "replace": through_temporary(os.replace),
    "mv": through_temporary(lambda source, path: shell('mv -T "$1" "$2"', source, path)),
    "cp -r": through_temporary(lambda source, path: shell('cp -rT "$1" "$2"', source, path)),
    "behind a link": behind_link,
}


# --- where it does that -----------------------------------------------------------------------------------------------


def in_thread(work):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()


def in_child(work):
    def report():
        try:
            sender.send((work(), None))
        except Exception as error:
            sender.send((None, error))

    receiver, sender = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=report)
    with receiver:
        with sender:
            child.start()
        value, error = receiver.recv()
    child.join()
    if error is not None:
        raise error
    return value


PLACES = {"here": lambda work: work(), "thread": in_thread, "child": in_child}
NOT_IN_FORKS = ("pyarrow", "zarr", "duckdb", "polars")
"""Their pools of threads do not survive a fork."""


def convert(cell: dict[str, Any], offset: int) -> Any:
    """Reads the items in a cell's folder `in`, and writes their sum to its folder `out`."""

    def work():
        paths = sorted(FINDERS[cell["finder"]](f"{cell['name']}/in"))
        found = [(os.path.basename(path), LOOKS[cell["look"]](cell["source"], path)) for path in paths]
        total = (sum(number for _, number in found) + offset + cell["offset"]) % 900 + 100
        os.makedirs(f"{cell['name']}/out", exist_ok=True)
        PUBLISHERS[cell["publisher"]](FORMATS[cell["target"]].write, f"{cell['name']}/out/sum.item", total)
        return found, total

    try:
        return PLACES[cell["place"]](work)
    except Exception as error:
        if not cell["catches"]:
            raise
        return type(error).__name__


def read_back(name: str, form: str) -> int:
    return int(FORMATS[form].read(f"{name}/out/sum.item"))
