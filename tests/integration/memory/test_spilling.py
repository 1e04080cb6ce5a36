"""A store under pressure: jobs that are larger than it, a full disk, damaged files, and what is left at the end."""

from __future__ import annotations

import gc
import os
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import Driver, check_drained, wait_for_file, wait_for_none, wait_until

import ftray
from ftray import exceptions
from ftray.api.context import ask_raylet

MB = 1 << 20
STORE = 32 * MB
SIZE = 4 * MB
COUNT = 3 * STORE // SIZE
SESSION = {"num_cpus": 2, "object_store_memory": STORE, "_system_config": {"store_room_wait_ms": 400}}
pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("session")]


def block(number: int) -> Any:
    """4 MiB that tell where they should be."""
    array = np.arange(SIZE // 8, dtype=np.int64)
    array += number
    return array


def is_block(array: Any, number: int) -> bool:
    return bool(array[0] == number and array[-1] == number + SIZE // 8 - 1 and (np.diff(array) == 1).all())


@ftray.remote
def make(number: int) -> Any:
    return block(number)


@ftray.remote
def look(array: Any, number: int) -> bool:
    return is_block(array, number)


def usage() -> dict[str, int]:
    found: dict[str, int] = ask_raylet("memory")["store"]
    return found


def spill_files(session: Any) -> list[str]:
    try:
        return os.listdir(Path(session.session_dir, "spill"))
    except FileNotFoundError:
        return []


def test_a_job_of_three_times_the_store_runs_through(session: Any) -> None:
    put = [ftray.put(block(i)) for i in range(COUNT)]
    made = [make.remote(i) for i in range(COUNT)]
    # The driver reads while workers read and write.
    wrong: list[int] = []

    def read(refs: Any) -> None:
        for i, ref in enumerate(refs):
            if not is_block(ftray.get(ref, timeout=60), i):
                wrong.append(i)

    reader = threading.Thread(target=read, args=(put,))
    reader.start()
    looks = [look.remote(ref, i) for i, ref in enumerate(made)]
    assert all(ftray.get(looks, timeout=60))
    reader.join(60)
    assert not wrong
    # All at once: more than there is room for in memory.
    for refs in (put, made):
        values = ftray.get(refs, timeout=60)
        assert all(is_block(value, i) for i, value in enumerate(values))
        del values
    seen = usage()
    assert seen["spilled_bytes"] >= 5 * STORE
    assert seen["spilled_bytes_total"] >= seen["spilled_bytes"]
    assert seen["restored_bytes_total"] > 0
    assert seen["used_bytes"] <= STORE
    del put, made, looks, reader, refs
    check_drained()
    wait_for_none(lambda: spill_files(session), 5.0, "spill files")


def test_a_task_with_more_arguments_than_fit() -> None:
    @ftray.remote
    def look_at_all(*arrays: Any) -> list[bool]:
        return [is_block(array, i) for i, array in enumerate(arrays)]

    refs = [ftray.put(block(i)) for i in range(12)]
    assert ftray.get(look_at_all.remote(*refs), timeout=60) == [True] * 12


def test_while_all_of_memory_is_looked_into_what_is_made_goes_to_files(tmp_path: Path) -> None:
    @ftray.remote
    class Reader:
        def hold(self, refs: Any) -> int:
            self.values = ftray.get(refs)
            return len(self.values)

        def let_go(self) -> None:
            self.values = None

    refs = [ftray.put(block(i)) for i in range(7)]
    reader = Reader.remote()
    assert ftray.get(reader.hold.remote(refs), timeout=20) == 7
    made = [ftray.put(block(8)), make.remote(9)]
    assert is_block(ftray.get(made[0], timeout=20), 8)
    assert is_block(ftray.get(made[1], timeout=20), 9)
    assert ftray.get([look.remote(made[0], 8), look.remote(made[1], 9), look.remote(block(10), 10)], timeout=20)
    assert usage()["spilled_objects"] >= 2
    # They come into memory when there is room, as all that was spilled.
    ftray.get(reader.let_go.remote())
    restored = usage()["restored_bytes_total"]
    assert is_block(ftray.get(made[0]), 8)
    assert usage()["restored_bytes_total"] >= restored + SIZE


def test_values_larger_than_the_store_lie_on_disk_and_evict_nothing() -> None:
    @ftray.remote
    def twice(array: Any) -> Any:
        return np.concatenate([array, array])

    check_drained()
    refs = [ftray.put(block(i)) for i in range(4)]
    evicted = usage()["evicted_total"]
    large = ftray.put(np.arange(STORE // 8 + 1))
    assert ftray.get(large)[-1] == STORE // 8
    got = ftray.get(twice.remote(large), timeout=30)
    assert (got.size, got[-1]) == (STORE // 4 + 2, STORE // 8)
    assert usage()["evicted_total"] == evicted
    assert is_block(ftray.get(refs[0]), 0)


def damage(path: Path, how: str) -> None:
    if how == "flipped":
        with path.open("r+b") as file:
            file.seek(SIZE // 2)
            byte = file.read(1)
            file.seek(SIZE // 2)
            file.write(bytes([byte[0] ^ 1]))
    elif how == "cut":
        os.truncate(path, SIZE // 2)
    else:
        path.unlink()


@pytest.mark.parametrize("how", ["flipped", "cut", "gone"])
@pytest.mark.parametrize("full", [False, True], ids=["restored", "read directly"])
def test_a_damaged_file_is_a_lost_object_that_says_so(session: Any, how: str, full: bool) -> None:
    wait_for_none(lambda: spill_files(session), 5.0, "files of other tests")  # that go while they are being damaged
    refs = [ftray.put(block(i)) for i in range(2 * STORE // SIZE)]
    wait_until(lambda: usage()["spilled_objects"] > 8, what="objects are spilled")
    held = ftray.get(refs[-7:]) if full else []  # with all of memory in use, readers read the file themselves
    on_disk = [row for row in ask_raylet("memory")["objects"] if row["state"] == "spilled"]
    victim = next(ref for ref in refs if ref.hex() == on_disk[0]["object_id"])
    for name in spill_files(session):
        damage(Path(session.session_dir, "spill", name), how)
    with pytest.raises(exceptions.ObjectLostError, match="spilled copy was damaged"):
        ftray.get(victim, timeout=20)
    # A task that wants it is told the same.
    with pytest.raises(exceptions.ObjectLostError, match="spilled copy was damaged"):
        ftray.get(look.remote(victim, 0), timeout=20)
    # What is in memory is as it was, and the store serves on.
    assert all(is_block(value, i) for i, value in enumerate(held, len(refs) - 7))
    del refs, victim, held
    gc.collect()
    assert is_block(ftray.get(ftray.put(block(3))), 3)


def test_a_small_result_of_a_retry_leaves_no_large_copy_behind(tmp_path: Path) -> None:
    @ftray.remote(max_retries=1, num_returns=2)
    def large_then_small() -> Any:
        if not (tmp_path / "again").exists():
            (tmp_path / "again").touch()
            from ftray.base.serialization.codec import serialize
            from ftray.features.current_core import get_core
            from ftray.owner.shell.runtime.context import current_task

            # The first return is sealed, and the worker dies before it replies.
            core = get_core()
            context = current_task.get()
            assert context is not None
            owner = bytes.fromhex((tmp_path / "owner").read_text())
            core.objects.write(context.task_id + bytes(4), serialize(bytes(MB)), owner, keep=False)
            (tmp_path / "written").touch()
            os._exit(1)
        return 1, 2

    from ftray.features.current_core import get_core

    (tmp_path / "owner").write_text(get_core().runtime.worker_id.hex())
    refs = large_then_small.remote()
    assert ftray.get(refs, timeout=20) == [1, 2]
    wait_for_file(tmp_path / "written")
    ids = {ref.hex() for ref in refs}
    wait_for_none(lambda: [row for row in ask_raylet("memory")["objects"] if row["object_id"] in ids])


# --- a full disk, with sessions of their own --------------------------------------------------------------------------

FULL_DISK = """
    import numpy as np
    MB = 1 << 20
    from ftray import exceptions
    session = ftray.init(num_cpus=1, object_store_memory=32 * MB, _system_config={CONFIG})
    FILL
    refs, error = [], None
    for i in range(12):
        try:
            refs.append(ftray.put(np.full(6 * MB, i, dtype=np.uint8)))
        except exceptions.FtrayError as caught:
            error = caught
            break
    assert isinstance(error, exceptions.OutOfDiskError), error
    assert "WHY" in str(error), error
    assert len(refs) >= 5, len(refs)

    @ftray.remote
    def make():
        return np.full(6 * MB, 99, dtype=np.uint8)

    try:
        ftray.get(make.remote())
    except exceptions.OutOfDiskError as caught:
        assert "Nothing that is stored is lost" in str(caught)
    else:
        raise AssertionError("there was room")
    # Nothing is lost, and the store is of use again when something is dropped.
    for i, ref in enumerate(refs):
        assert (ftray.get(ref) == i).all()
    del refs[:3], ref
    assert (ftray.get(ftray.put(np.full(6 * MB, 7, dtype=np.uint8))) == 7).all()
    assert (ftray.get(make.remote()) == 99).all()
    # What neither memory nor the disk could ever take is refused at once, whatever the patience.
    try:
        ftray.put(np.zeros(64 * MB, dtype=np.uint8))
    except exceptions.OutOfDiskError as caught:
        assert "the whole store has" in str(caught), caught
    directory = session.session_dir
    ftray.shutdown()
    assert os.listdir(directory) == ["logs"], os.listdir(directory)
    say("fine")
"""


def test_a_full_disk_is_a_typed_error_and_loses_nothing() -> None:
    """The limit of all files stands for the disk; the disk itself is met in the unit tests."""
    config = '{"spill_bytes_max": 14 << 20, "store_room_wait_ms": 300}'
    code = FULL_DISK.replace("{CONFIG}", config).replace("FILL", "").replace("WHY", "spill_bytes_max")
    with Driver(code) as driver:
        assert driver.finish() == 0, driver.dump()
        driver.wait_for("fine")
        driver.check_clean()


NO_FILES = """
    import resource
    import numpy as np
    from support.processes import wait_for_none, wait_until
    from ftray import exceptions
    from ftray.api.context import ask_raylet
    MB = 1 << 20
    session = ftray.init(num_cpus=1, object_store_memory=32 * MB, _system_config={"store_room_wait_ms": WAIT_MS})
    resource.setrlimit(resource.RLIMIT_FSIZE, (MB, MB))
    values = ftray.get([ftray.put(np.full(7 * MB, i, dtype=np.uint8)) for i in range(4)])
"""
"""Memory is in use, and the driver can write no large file: the same refusal as that of a full disk."""


def test_a_disk_that_takes_no_file_is_a_typed_error_and_keeps_no_partial_file() -> None:
    code = """
    for size in (7, 40):
        try:
            ftray.put(np.zeros(size * MB, dtype=np.uint8))
        except exceptions.OutOfDiskError as caught:
            assert "File too large" in str(caught), caught
        else:
            raise AssertionError("there was room")
    values.clear()
    # The raylet has no size limit. It may have spilled a value in advance, and removes that file in the background.
    wait_for_none(lambda: os.listdir(session.session_dir + "/spill"))
    """
    with Driver(NO_FILES.replace("WAIT_MS", "300") + code) as driver:
        assert driver.finish() == 0, driver.dump()


def test_a_put_that_the_disk_refuses_waits_for_room_in_memory() -> None:
    code = """
    def make_room():
        wait_until(lambda: ask_raylet("memory")["store"]["waiting_creations"])
        values.clear()

    threading.Thread(target=make_room).start()
    assert (ftray.get(ftray.put(np.full(7 * MB, 9, dtype=np.uint8))) == 9).all()
    assert not values
    """
    with Driver(NO_FILES.replace("WAIT_MS", "20_000") + code) as driver:
        assert driver.finish() == 0, driver.dump()
