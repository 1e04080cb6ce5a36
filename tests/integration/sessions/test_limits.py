"""Limits of machines as services, batch jobs and containers have them: a program gets on within them."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.control_groups import control_group, why_not
from support.processes import Driver, wait_until

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]

MIB = 1 << 20


def run(code: str) -> str:
    """Runs a program to its end; returns what it has printed. Raises AssertionError when that end is not a good one."""
    with Driver(code) as driver:
        assert driver.finish(50) == 0, driver.dump()
        driver.check_clean()
        return driver.out


# --- memory -----------------------------------------------------------------------------------------------------------

MEMORY = "300M"
no_memory_groups = pytest.mark.skipif(bool(why := why_not("memory", MEMORY)), reason=why)


@pytest.mark.slow
@no_memory_groups
def test_more_objects_than_the_memory_of_a_control_group() -> None:
    """The store is sized by the group, so that the kernel has no reason to kill anybody in it."""
    with control_group("memory", MEMORY) as group:
        run(
            f"""
            {group.join}
            from ftray.api.context import ask_raylet

            with ftray.init(num_cpus=1):
                refs = [ftray.put(bytes([n]) * (20 << 20)) for n in range(16)]
                assert [ftray.get(ref)[-1] for ref in refs] == list(range(16))
                assert ask_raylet("memory")["store"]["capacity_bytes"] < {91 * MIB}
                assert ftray.cluster_resources()["memory"] == {180 * MIB}
            """
        )


@no_memory_groups
def test_files_that_are_read_again_and_again_are_no_use_of_memory(tmp_path: Path) -> None:
    """The kernel drops them when it wants the room, so no task is ended for the files that it has read."""
    with control_group("memory", MEMORY) as group:
        run(
            f"""
            {group.join}
            from ftray.raylet.session.machine import memory_groups, memory_readings

            with open({str(tmp_path / "data")!r}, "wb") as file:
                for _ in range(200):
                    file.write(bytes(1 << 20))
                os.fsync(file.fileno())
            for _ in range(3):
                with open(file.name, "rb", buffering=0) as file:
                    while file.read(1 << 20): pass
            usage = memory_readings(memory_groups())[-1]
            assert (usage.limit_bytes, usage.where) == ({300 * MIB}, "the control group {group.directory}")
            assert usage.used_bytes < {100 * MIB}, usage
            """
        )
        assert group.used_bytes() > 200 * MIB


@no_memory_groups
def test_a_store_that_does_not_fit_is_refused_with_the_reason() -> None:
    with control_group("memory", MEMORY) as group:
        run(
            f"""
            {group.join}
            try:
                ftray.init(num_cpus=1, object_store_memory={400 * MIB})
            except ftray.exceptions.FtrayError as error:
                assert "object_store_memory={400 * MIB}: the control group {group.directory} has" in str(error), error
            else:
                sys.exit("it was taken")
            """
        )


def test_a_store_fits_into_the_address_space() -> None:
    """`ulimit -v`: each process maps the store as a whole."""
    run(
        """
        import resource

        resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30))
        with ftray.init(num_cpus=1):
            assert len(ftray.get(ftray.remote(os.urandom).remote(5 << 20))) == 5 << 20
            assert len(ftray.get(ftray.put(bytes(5 << 20)))) == 5 << 20
        """
    )


# --- CPUs -------------------------------------------------------------------------------------------------------------

ONE_CPU = "100000"


@pytest.mark.skipif(bool(why := why_not("cpu", ONE_CPU)), reason=why)
def test_a_node_offers_the_cpus_that_it_gets_time_on() -> None:
    """`docker run --cpus=1`, say; what the program says counts all the same."""
    with control_group("cpu", ONE_CPU) as group:
        run(
            f"""
            {group.join}
            for said, offered in (({{}}, 1.0), ({{"num_cpus": 3}}, 3.0)):
                with ftray.init(**said):
                    assert ftray.cluster_resources()["CPU"] == offered
            """
        )


def test_a_node_offers_the_cpus_that_it_may_run_on() -> None:
    run(
        """
        from ftray.raylet.session.spec import NodeSpec, resources_of

        assert resources_of(NodeSpec())["CPU"] <= len(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
        assert resources_of(NodeSpec())["CPU"] == 1.0
        """
    )


# --- descriptors ------------------------------------------------------------------------------------------------------


def test_few_descriptors_are_room_for_few_workers(tmp_path: Path) -> None:
    """Those that are there go on, the program is told what is short, and the others come when there is room."""
    done = tmp_path / "done"
    with Driver(
        f"""
        import resource
        from support.processes import wait_for_file

        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        with ftray.init(num_cpus=1):
            class Patient:
                def wait(self):
                    wait_for_file({str(done)!r}, 40)

            actors = [ftray.remote(num_cpus=0)(Patient).remote() for _ in range(15)]
            refs = [actor.wait.remote() for actor in actors]
            del actors  # each ends after its call
            assert ftray.get(refs) == [None] * 15
        """
    ) as driver:
        wait_until(lambda: "`ulimit -n`" in driver.err + driver.out, 40, "word of what is short")
        done.touch()
        assert driver.finish(40) == 0, driver.dump()
        driver.check_clean()


# --- threads and processes --------------------------------------------------------------------------------------------


no_pids_groups = pytest.mark.skipif(bool(why := why_not("pids", "max")), reason=why)


@no_pids_groups
def test_a_session_that_can_have_no_process_says_so() -> None:
    with control_group("pids", "1") as group:
        run(
            f"""
            {group.join}
            try:
                ftray.init(num_cpus=1)
            except ftray.exceptions.FtrayError as error:
                assert "pids.max" in str(error), error
            else:
                sys.exit("there is a node")
            """
        )


@no_pids_groups
def test_what_finds_no_thread_is_done_later() -> None:
    """`pids.max` is reached for a while: workers, driver and node go on with what they have, and then with all."""
    with control_group("pids", "max") as group:
        printed = run(
            f"""
            {group.join}
            limit = pathlib.Path({str(group.directory)!r}, "pids.max")

            class Waits:
                def __init__(self):
                    self.met = threading.Barrier(2)
                def meet(self):
                    return self.met.wait(40)

            class Coroutines:
                async def main(self): return "main"
                async def aside(self): return "aside"

            def prints(words):
                print(words)

            def sleeps(path):
                open(path, "w").close()
                time.sleep(40)

            from support.processes import wait_for_file

            with ftray.init(num_cpus=2, object_store_memory={32 * MIB}) as session:
                waits = ftray.remote(max_concurrency=2)(Waits).remote()
                lanes = ftray.remote(concurrency_groups={{"io": 1}})(Coroutines).remote()
                for actor in (waits, lanes):
                    ftray.get(actor.__ray_ready__.remote())
                begun = os.path.join(session.session_dir, "begun")
                task = ftray.remote(sleeps).remote(begun)
                wait_for_file(begun)

                limit.write_text("1")
                values = [ftray.put(bytes([n]) * (8 << 20)) for n in range(8)]   # twice as many as there is room for
                ftray.cancel(task)
                met = [waits.meet.remote() for _ in range(2)]
                called = [lanes.main.remote(), lanes.aside.options(concurrency_group="io").remote()]
                try:
                    ftray.get(task, timeout=40)
                except ftray.exceptions.TaskCancelledError:
                    pass
                ftray.get(ftray.remote(prints).remote("printed without a thread"))
                assert not ftray.wait(met, timeout=0)[0]

                limit.write_text("max")
                assert sorted(ftray.get(met, timeout=40)) == [0, 1]
                assert ftray.get(called, timeout=40) == ["main", "aside"]
                assert [ftray.get(value)[-1] for value in values] == list(range(8))
            """
        )
    assert "printed without a thread" in printed
