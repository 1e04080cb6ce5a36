"""Checkpointed methods of actors on simulated clusters. The simulator watches no files."""

from __future__ import annotations

import asyncio
import time

import pytest
from support.processes import wait_until
from support.simulated.checkpoints import FOLDER, LARGE, draw, note, ran, restart, same, warnings_logged
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.dag import InputNode
from ftray.exceptions import ActorDiedError, PendingCallsLimitExceeded, TaskCancelledError
from ftray.util import ActorPool

pytestmark = pytest.mark.heavy


@ftray.remote
class Model:
    def __init__(self, path, weight=10):
        note(path, "load")
        self.path = path
        self.weight = ftray.get(weight[0]) if isinstance(weight, list) else weight
        self.calls = []

    @ftray.method(checkpoint=True)
    def predict(self, number, size=0):
        note(self.path, f"predict{number}")
        self.calls.append(number)
        return (self.weight * number, bytes(size)) if size else self.weight * number

    @ftray.method(checkpoint=True)
    def crash_once(self):
        note(self.path, "crash")
        if not ftray.get_runtime_context().was_current_actor_reconstructed:
            system.exit_now(1)
        return "survived"

    @ftray.method(read_only=True)
    def seen(self, ignored=None):
        return self.calls

    def set_weight(self, weight):
        self.weight = weight


@ftray.remote(num_cpus=0)
def gated(path, value):
    wait_until((path / "open").exists)
    return value


def open_gate(path):
    (path / "open").touch()


def begin(cluster, path):
    """Begins a job whose gate is closed."""
    restart(cluster)
    (path / "open").unlink(missing_ok=True)


def second_job(cluster, path):
    """Begins a job for which `Model(path).predict(1)` is stored."""
    restart(cluster)
    assert ftray.get(Model.remote(path).predict.remote(1)) == 10
    assert ran(path) == ["load", "predict1"]
    restart(cluster)


def workers_of(cluster):
    """The processes that have been given an actor."""
    cores = cluster.world.cluster.cores()
    return [process for process, core in cores if core.worker_state and core.worker_state.creation and process.alive]


def sleeping_model(cluster, path, **options):
    """Returns an actor that has put off its constructor, and its process."""
    wait_until(lambda: not workers_of(cluster))
    model = Model.options(**options).remote(path)
    assert ftray.get(model.predict.remote(1)) == 10
    (process,) = wait_until(lambda: workers_of(cluster))
    time.sleep(1)  # in virtual time, in which a constructor would have begun
    assert ran(path) == []
    return model, process


# --- the order of calls -----------------------------------------------------------------------------------------------


@simulated()
def test_calls_keep_their_order_while_arguments_are_pending(cluster, tmp_path):
    def program(numbers):
        begin(cluster, tmp_path)
        model = Model.remote(tmp_path)
        refs = [model.predict.remote(gated.remote(tmp_path, numbers[0])), model.predict.remote(numbers[1])]
        refs += [model.seen.remote(gated.remote(tmp_path, None)), model.predict.remote(numbers[2])]
        refs += [model.set_weight.remote(7), model.predict.remote(numbers[0]), model.seen.remote()]
        assert not ftray.wait([refs[0], refs[2], refs[4], refs[6]], timeout=2)[0]
        open_gate(tmp_path)
        return ftray.get(refs)

    assert program([1, 2, 3]) == [10, 20, [1, 2], 30, None, 7, [1, 2, 3, 1]]
    assert program([1, 4, 3]) == [10, 40, [4], 30, None, 7, [4]]
    assert program([5, 2, 6]) == [50, 20, [5], 60, None, 35, [5, 6, 5]]


@pytest.mark.parametrize("is_stored", [False, True])
@simulated()
def test_a_call_that_waits_for_its_lookup_can_be_cancelled(cluster, tmp_path, is_stored):
    second_job(cluster, tmp_path)
    model = Model.remote(tmp_path)
    argument = gated.remote(tmp_path, 1 if is_stored else 2)
    cancelled, later = model.predict.remote(argument), model.predict.remote(3)
    ftray.cancel(cancelled)
    assert ftray.get(later) == 30
    open_gate(tmp_path)
    ftray.get(argument)
    assert ftray.get(model.seen.remote()) == [3]
    with pytest.raises(TaskCancelledError):
        ftray.get(cancelled)


@simulated()
def test_a_failed_argument_fails_only_its_call(cluster, tmp_path):
    second_job(cluster, tmp_path)
    model = Model.remote(tmp_path)
    failed = ftray.remote(lambda: 1 / 0).remote()
    for stored_or_not in (1, 2):  # The second time, the argument has failed before the call.
        refs = [model.predict.remote(failed), model.predict.remote(stored_or_not)]
        assert ftray.get(refs[1]) == 10 * stored_or_not
        with pytest.raises(ZeroDivisionError):
            ftray.get(refs[0])
    assert ran(tmp_path) == ["load", "predict2"]


@simulated()
def test_max_pending_calls_counts_calls_that_wait_for_their_lookup_and_not_those_that_were_reused(cluster, tmp_path):
    for expected in (["load", *(f"predict{number}" for number in range(6))], []):
        begin(cluster, tmp_path)
        model = Model.options(max_pending_calls=2).remote(tmp_path)
        refs = [model.predict.remote(gated.remote(tmp_path, number)) for number in range(2)]
        with pytest.raises(PendingCallsLimitExceeded):
            model.predict.remote(2)
        open_gate(tmp_path)
        assert ftray.get(refs) == [0, 10]
        assert [ftray.get(model.predict.remote(number)) for number in range(2, 6)] == [20, 30, 40, 50]
        assert ran(tmp_path) == expected


@pytest.mark.parametrize("is_async", [False, True])
@simulated()
def test_a_concurrency_group_does_not_wait_for_another(cluster, tmp_path, is_async):
    class Threaded:
        @ftray.method(checkpoint=True, concurrency_group="slow")
        def slow(self, path, number):
            note(path, "slow")
            wait_until((path / "open").exists)
            return number

        @ftray.method(checkpoint=True)
        def quick(self, path, number):
            note(path, "quick")
            return number

    class Async(Threaded):
        @ftray.method(checkpoint=True)
        async def quick(self, path, number):
            note(path, "quick")
            return await asyncio.sleep(0, number)

    for number, expected in ((1, ["quick", "slow", "slow"]), (2, ["quick", "slow"])):
        begin(cluster, tmp_path)
        actor = ftray.remote(concurrency_groups={"slow": 1})(Async if is_async else Threaded).remote()
        slow = [actor.slow.remote(tmp_path, number), actor.slow.remote(tmp_path, gated.remote(tmp_path, 0))]
        assert ftray.get(actor.quick.remote(tmp_path, number)) == number
        open_gate(tmp_path)
        assert (ftray.get(slow), ran(tmp_path)) == ([number, 0], expected)


# --- an actor that has put off its constructor ------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["kill", "drop", "terminate"])
@simulated()
def test_an_actor_that_has_put_off_its_constructor_ends(cluster, tmp_path, end):
    second_job(cluster, tmp_path)
    model, process = sleeping_model(cluster, tmp_path, num_cpus=2)
    if end == "drop":
        del model
    elif end == "terminate":
        model.__ray_terminate__.remote()
    else:
        waiting = model.predict.remote(gated.remote(tmp_path, 2))
        ftray.kill(model)
        open_gate(tmp_path)
        for ref in (waiting, model.predict.remote(3)):
            with pytest.raises(ActorDiedError):
                ftray.get(ref)
    wait_until(lambda: not process.alive)
    assert ftray.get(same.options(num_cpus=2).remote(1)) == 1
    assert end == "terminate" or ran(tmp_path) == []


@pytest.mark.parametrize(("fault", "restarts"), [("drain", 1), ("kill_node", 0), ("kill_node", 1)])
@simulated()
def test_an_actor_that_has_put_off_its_constructor_loses_its_node(cluster, tmp_path, fault, restarts):
    second_job(cluster, tmp_path)
    node = cluster.add_node(1, resources={"place": 1})
    model, _ = sleeping_model(cluster, tmp_path, resources={"place": 1}, max_restarts=restarts, max_task_retries=1)
    cluster.add_node(1, resources={"place": 1})
    getattr(cluster, fault)(node)
    assert ran(tmp_path) == []
    assert ftray.get(model.predict.remote(2)) == 20
    assert ran(tmp_path) == ["load", "predict2"]


@simulated()
def test_an_actor_that_is_restarted_before_its_constructor_still_puts_it_off(cluster, tmp_path):
    second_job(cluster, tmp_path)
    model, process = sleeping_model(cluster, tmp_path, max_restarts=1, max_task_retries=1)
    ftray.kill(model, no_restart=False)
    wait_until(lambda: not process.alive and workers_of(cluster))
    assert ran(tmp_path) == []
    assert ftray.get(model.predict.remote(2)) == 20


@simulated()
def test_asking_whether_an_actor_is_ready_runs_its_constructor(cluster, tmp_path):
    second_job(cluster, tmp_path)
    model, _ = sleeping_model(cluster, tmp_path)
    ftray.get(model.__ray_ready__.remote())
    assert ran(tmp_path) == ["load"]


# --- retries ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, LARGE])
@simulated()
def test_an_actor_restarts_in_the_middle_of_its_calls(cluster, tmp_path, size):
    def program():
        restart(cluster)
        model = Model.options(max_restarts=1, max_task_retries=1).remote(tmp_path)
        ftray.wait([first := model.predict.remote(1, size)])
        refs = [first, model.crash_once.remote(), model.predict.remote(2, size)]
        assert ftray.get(refs) == [(10, bytes(size)), "survived", (20, bytes(size))]
        return ran(tmp_path)

    assert program() == ["crash", "crash", "load", "load", "predict1", "predict2"]
    assert program() == []


@pytest.mark.parametrize("loss", ["restart", "cancel"])
@simulated()
def test_a_result_is_not_stored_for_a_state_that_the_actor_lacks(cluster, tmp_path, loss):
    def program(loss):
        begin(cluster, tmp_path)
        model = Model.options(max_restarts=1, max_task_retries=1).remote(tmp_path)
        model.seen.remote(gated.remote(tmp_path, None))
        change = model.set_weight.remote(7)
        if loss == "cancel":
            ftray.cancel(change)
        open_gate(tmp_path)
        ftray.wait([change])
        if loss == "restart":
            (process,) = wait_until(lambda: workers_of(cluster))
            ftray.kill(model, no_restart=False)
            wait_until(lambda: not process.alive)
        return ftray.get(model.predict.remote(1))

    assert program(loss) == 10
    assert program(None) == 7


@simulated()
def test_only_the_attempt_that_succeeds_is_stored(cluster, tmp_path):
    @ftray.remote
    class Flaky:
        @ftray.method(checkpoint=True, retry_exceptions=[ValueError], max_task_retries=2, retry_delay_s=0.1)
        def ask(self, path, failures):
            note(path, f"ask{failures}")
            if (attempt := ftray.get_runtime_context().get_attempt_number()) < failures:
                raise ValueError("on purpose")
            return attempt

    for expected in (["ask2"] * 3 + ["ask3"] * 3, ["ask3"] * 3):
        restart(cluster)
        actor = Flaky.remote()
        assert ftray.get(actor.ask.remote(tmp_path, 2)) == 2
        with pytest.raises(ValueError, match="on purpose"):
            ftray.get(actor.ask.remote(tmp_path, 3))
        assert ran(tmp_path) == expected


# --- other callers ----------------------------------------------------------------------------------------------------


@simulated()
def test_a_pool_of_another_size_reuses_the_results(cluster, tmp_path):
    def program(actors, count):
        restart(cluster)
        pool = ActorPool([Model.remote(tmp_path) for _ in range(actors)])
        assert list(pool.map(lambda model, x: model.predict.remote(x), range(count))) == list(range(0, 10 * count, 10))
        return ran(tmp_path)

    assert program(2, 5) == ["load"] * 2 + [f"predict{number}" for number in range(5)]
    assert program(3, 5) == []
    assert program(3, 6) == ["load", "predict5"]


@pytest.mark.parametrize("by_name", [False, True])
@simulated()
def test_a_task_reuses_the_results_of_its_calls(cluster, tmp_path, by_name):
    @ftray.remote
    def use(model, number):
        return ftray.get((model or ftray.get_actor("model")).predict.remote(number))

    for number, expected in ((1, ["load", "predict1"]), (1, []), (2, ["load", "predict2"])):
        restart(cluster)
        model = Model.options(name="model").remote(tmp_path)
        assert ftray.get(use.remote(None if by_name else model, number)) == 10 * number
        assert ran(tmp_path) == expected
        ftray.kill(model)


@simulated()
def test_an_actor_that_a_task_creates_shares_the_results(cluster, tmp_path):
    @ftray.remote
    def create(path):
        return [Model.remote(path)]

    second_job(cluster, tmp_path)
    (model,) = ftray.get(create.remote(tmp_path))
    assert (ftray.get(model.predict.remote(1)), ran(tmp_path)) == (10, [])
    assert (ftray.get(model.predict.remote(2)), ran(tmp_path)) == (20, ["load", "predict2"])


@pytest.mark.parametrize("location", [FOLDER, ""])
@simulated()
def test_a_call_of_another_job_runs_the_constructor_and_is_not_stored(cluster, tmp_path, location):
    def other_job():
        cluster.world._checkpoint_dir = location
        cluster.world.join_as_driver()
        results.append(ftray.get(ftray.get_actor("model", namespace="shared").predict.remote(1)))

    second_job(cluster, tmp_path)
    model, _ = sleeping_model(cluster, tmp_path, name="model", namespace="shared")
    results = []
    cluster.world.cluster.home.machine.spawn("driver", other_job)
    assert wait_until(lambda: results) == [10]
    assert ran(tmp_path) == ["load", "predict1"]
    ftray.kill(model)


@simulated()
def test_the_calls_of_a_durable_actor_run_and_are_not_stored(cluster, tmp_path):
    @ftray.remote(durable=True)
    class Keeper:
        def __init__(self, model):
            self.model = model

        def use(self, number):
            return ftray.get(self.model.predict.remote(number))

    second_job(cluster, tmp_path)
    for _ in range(2):
        with warnings_logged() as warnings:
            keeper = Keeper.remote(Model.remote(tmp_path))
            assert ftray.get(keeper.use.remote(1)) == 10
            ftray.kill(keeper, no_restart=False)
            assert ftray.get(keeper.use.remote(2)) == 20
        assert ran(tmp_path) == ["load", "predict1", "predict2"]
        assert ["it was called by a durable actor" in each for each in warnings] == [True]
        restart(cluster)


@simulated()
def test_a_compiled_graph_reuses_results(cluster, tmp_path):
    for count, expected in ((1, ["load", "predict1", "predict10"]), (1, []), (2, ["load", "predict2", "predict20"])):
        restart(cluster)
        model = Model.remote(tmp_path)
        with InputNode() as number:
            graph = model.predict.bind(model.predict.bind(number)).experimental_compile()
        assert [ftray.get(graph.execute(1 + each)) for each in range(count)] == [100, 200][:count]
        graph.teardown()
        assert ran(tmp_path) == expected


@simulated()
def test_a_detached_actor_is_constructed_at_once_and_serves_later_jobs(cluster, tmp_path):
    second_job(cluster, tmp_path)
    model = Model.options(name="model", lifetime="detached", max_restarts=1, max_task_retries=1).remote(tmp_path)
    assert ftray.get(model.predict.remote(1)) == 10
    assert wait_until(lambda: ran(tmp_path)) == ["load"]
    restart(cluster)
    model = ftray.get_actor("model")
    assert ftray.get(model.predict.remote(2, LARGE)) == (20, bytes(LARGE))
    ftray.kill(model, no_restart=False)
    assert ftray.get(model.predict.remote(3)) == 30
    assert ran(tmp_path) == ["load", "predict2", "predict3"]
    ftray.kill(model)


# --- keys -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pass_on", [ftray.put, same.remote, lambda x: [same.remote(x)]], ids=["put", "task", "list"])
@simulated()
def test_the_values_of_references_among_the_constructors_arguments_count(cluster, tmp_path, pass_on):
    for weight, expected in ((2, ["load", "predict1"]), (3, ["load", "predict1"]), (2, [])):
        restart(cluster)
        assert ftray.get(Model.remote(tmp_path, pass_on(weight)).predict.remote(1)) == weight
        assert ran(tmp_path) == expected


@simulated()
def test_a_large_checkpointed_result_can_be_the_constructors_argument(cluster, tmp_path):
    results = []
    for expected in (["draw", "load", "predict1"], []):
        restart(cluster)
        results.append(ftray.get(Model.remote(tmp_path, draw.remote(tmp_path, LARGE)).predict.remote(1)))
        assert (ran(tmp_path), results[-1]) == (expected, results[0])


@simulated()
def test_a_failed_argument_of_the_constructor_fails_the_calls(cluster, tmp_path):
    second_job(cluster, tmp_path)
    with pytest.raises(ActorDiedError, match="ZeroDivisionError"):
        ftray.get(Model.remote(tmp_path, ftray.remote(lambda: 1 / 0).remote()).predict.remote(1))


@simulated()
def test_a_version_stands_for_the_code_and_not_for_the_constructors_arguments(cluster):
    def run(version, factor, weight):
        @ftray.remote
        class Versioned:
            scale = factor  # A closure's variables would count in spite of the version.

            def __init__(self, weight):
                self.weight = weight

            @ftray.method(checkpoint=True, checkpoint_version=version)
            def predict(self):
                return self.weight * self.scale

        restart(cluster)
        return ftray.get(Versioned.remote(weight).predict.remote())

    assert [run(None, 1, 10), run(None, 2, 10)] == [10, 20]
    assert [run(1, 1, 10), run(1, 2, 10), run(2, 2, 10), run(2, 2, 7)] == [10, 10, 20, 14]


# --- misuse -----------------------------------------------------------------------------------------------------------


@simulated()
def test_without_a_directory_the_calls_run_after_one_warning(cluster, tmp_path):
    with warnings_logged() as warnings:
        assert ftray.get([Model.remote(tmp_path).predict.remote(1) for _ in range(2)]) == [10, 10]
    assert ran(tmp_path) == ["load", "load", "predict1", "predict1"]
    assert ["the job has no checkpoint directory" in each for each in warnings] == [True]


def test_a_generator_cannot_be_checkpointed():
    def items(self):
        yield 1

    async def async_items(self):
        yield 1

    for method in (items, async_items):
        with pytest.raises(ValueError, match="checkpoint=True is not for generators"):
            ftray.method(checkpoint=True)(method)


@simulated()
def test_options_that_contradict_a_checkpointed_method_are_refused(cluster, tmp_path):
    restart(cluster)
    with pytest.raises(ValueError, match=r"durable=True .* cannot be combined with checkpoint=True"):
        Model.options(durable=True).remote(tmp_path)
    with pytest.raises(TypeError, match=r"@ftray.method\(checkpoint=True\)"):
        Model.options(checkpoint=True)
    model = Model.remote(tmp_path)
    with pytest.raises(TypeError, match=r"@ftray.method\(checkpoint=True\)"):
        model.seen.options(checkpoint=True)
    with pytest.raises(ValueError, match="not for generators"):
        model.predict.options(num_returns="streaming").remote(1)
