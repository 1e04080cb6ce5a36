"""The calls and tasks that durable actors make, under faults."""

from __future__ import annotations

import random
import signal
import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulated.durable_actors import (
    LARGE,
    LOGS,
    Account,
    accounts,
    assert_logs_empty,
    die,
    get,
    inject,
    place_of,
    slowly,
    warnings_in,
)
from support.simulation import simulated

import ftray
from ftray.exceptions import (
    ActorDiedError,
    ActorParkedError,
    SerializationError,
    TaskCancelledError,
    WorkerCrashedError,
)
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy

PATIENT = {"infeasible_timeout_ms": 60_000}
FAULTS = pytest.mark.parametrize("kind", ["worker", "node", "drain", "partition"])


def die_once(path):
    if not path.exists():
        path.touch()
        die()


@FAULTS
@LOGS
@simulated(nodes=0)
def test_an_answered_transfer_arrives_once_and_in_order(cluster, tmp_path, kind, every):
    alice, bob = accounts(cluster, checkpoint_every=every)
    place = place_of(cluster, alice)
    bob.hold.remote(tmp_path / "go")
    get(alice.send.remote(bob, 1, 2, 3))
    inject(cluster, kind, *place)
    get(alice.send.remote(bob, 4))
    (tmp_path / "go").touch()
    assert_logs_empty(alice, bob)
    assert get([alice.read.remote(), bob.read.remote()]) == [(90, []), (110, [1, 2, 3, 4])]


def _deposit_length(account, value):
    return account.deposit(len(get(value[0]) if isinstance(value, list) else value))


ARGUMENTS = {
    "large": lambda: bytes(LARGE),
    "put": lambda: ftray.put(bytes(LARGE)),
    "nested put": lambda: [ftray.put(bytes(LARGE))],
    "nested result": lambda: [ftray.remote(num_cpus=0)(lambda: bytes(LARGE)).remote()],
}


@pytest.mark.parametrize("kind", ["worker", "node", "drain"])
@pytest.mark.parametrize("argument", ARGUMENTS)
@simulated(nodes=0)
def test_a_call_that_left_early_keeps_its_arguments_when_its_caller_dies(cluster, tmp_path, kind, argument):
    def pay(account, other):
        ref = other.run.remote(_deposit_length, ARGUMENTS[argument]())
        ftray.wait([ref], timeout=1)
        (tmp_path / f"run {ftray.get_runtime_context().get_worker_id()}").touch()
        return get(ref)

    alice, bob = accounts(cluster)
    place = place_of(cluster, alice)
    bob.hold.remote(tmp_path / "go")
    paid = alice.run.remote(pay, bob)
    wait_until(lambda: len(list(tmp_path.iterdir())) == 1, 60, "the call has left")
    if kind == "drain":
        cluster.drain(place[0], deadline_s=3)
    else:
        inject(cluster, kind, *place)
    wait_until(lambda: len(list(tmp_path.iterdir())) == 2, 15, "the next incarnation has sent it too")
    (tmp_path / "go").touch()
    assert get(paid) == 1
    assert get(bob.read.remote()) == (100 + LARGE, [LARGE])
    assert_logs_empty(alice, bob)


@simulated(nodes=0, settings=PATIENT)
def test_the_next_incarnation_sends_a_call_without_being_called_itself(cluster):
    (alice,) = accounts(cluster, 1)
    bob = ftray.remote(durable=True, resources={"late": 1})(Account).remote()
    get(alice.send.remote(bob, 30))
    place_of(cluster, alice)[1].send_signal(signal.SIGKILL)
    cluster.add_node(1, resources={"late": 1})
    wait_until(lambda: get(bob.read.remote()) == (130, [30]), 60, "the deposit arrives")


@FAULTS
@simulated(nodes=0)
def test_the_result_of_an_unfinished_call_reaches_the_state_and_other_holders(cluster, tmp_path, kind):
    alice, bob = accounts(cluster, spots=3)
    bob.hold.remote(tmp_path / "go")
    given = get(alice.send_and_keep.remote(bob, 30))
    inject(cluster, kind, *place_of(cluster, alice))
    if kind == "drain":  # It has outlasted the hold. A crash just before the receipt would leave the reply behind.
        get(alice.settle.remote())
        assert_logs_empty(bob)
    place_of(cluster, alice)[1].send_signal(signal.SIGKILL)
    get(alice.read.remote())
    (tmp_path / "go").touch()
    assert get(alice.settle.remote()) == get(given) == [1]
    assert_logs_empty(alice, bob)
    ftray.kill(alice, no_restart=False)
    assert get([alice.settle.remote(), bob.read.remote()]) == [[1], (130, [30])]


def pay_and_die(self, other, path):
    self.balance -= 5
    other.deposit.remote(5, random.random())
    time.sleep(0.5)
    die_once(path)


@simulated(nodes=0)
def test_a_call_of_an_attempt_that_crashed_without_waiting_never_leaves(cluster, tmp_path):
    alice, bob = accounts(cluster)
    get(alice.run.remote(pay_and_die, bob, tmp_path / "died"))
    assert_logs_empty(alice, bob)
    assert get([alice.read.remote(), bob.read.remote()]) == [(95, []), (105, [5])]


def pay_wait_and_die(self, other, path):
    notes = [None, None, {"b", "a", "c"}, bytes(LARGE), [ftray.put("nested")], slowly.remote("task")]
    self.balance -= len(notes)
    numbers = [get(other.deposit.remote(1, note)) for note in notes]
    die_once(path)
    return numbers


@LOGS
@simulated(nodes=0)
def test_a_repeated_method_gets_the_results_of_its_first_attempt(cluster, tmp_path, every):
    alice, bob = accounts(cluster, checkpoint_every=every)
    assert get(alice.run.remote(pay_wait_and_die, bob, tmp_path / "died")) == [1, 2, 3, 4, 5, 6]
    assert_logs_empty(alice, bob)
    assert get([alice.read.remote(), bob.read.remote()]) == [(94, []), (106, [1] * 6)]
    assert not warnings_in(cluster, "equal call")


def send_large(self, other):
    other.deposit.remote(1, bytes(LARGE))


def pay_large_and_die(self, other, path):
    get(other.deposit.remote(2, bytes(LARGE)))
    die_once(path)


@simulated(nodes=0)
def test_a_large_argument_that_an_earlier_method_has_stored_is_equal_to_its_copy(cluster, tmp_path):
    alice, bob, busy = accounts(cluster, 3)
    busy.hold.remote(tmp_path / "go")
    get(alice.run.remote(send_large, busy))
    get(alice.run.remote(pay_large_and_die, bob, tmp_path / "died"))
    (tmp_path / "go").touch()
    assert get(bob.read.remote()) == (102, [2])
    assert_logs_empty(alice, bob, busy)


def pay_all_and_die(self, other, path):
    amount, self.balance = self.balance, 0
    get(other.deposit.remote(amount))
    die_once(path)


@simulated(nodes=0)
def test_a_method_whose_call_has_left_ends_before_any_other_although_its_caller_gives_up(cluster, tmp_path):
    alice, bob = accounts(cluster)
    alice.run.options(max_task_retries=0).remote(pay_all_and_die, bob, tmp_path / "died")
    get(alice.deposit.remote(7))
    assert get([alice.read.remote(), bob.read.remote()]) == [(7, [7]), (200, [100])]


def pay_differently(self, other, path, large):
    get(other.deposit.remote(1, bytes([path.exists()]) * (LARGE if large else 1)))
    die_once(path)


@pytest.mark.parametrize("large", [False, True])
@simulated(nodes=0)
def test_a_different_call_is_a_new_call_and_fails_its_method(cluster, tmp_path, large):
    alice, bob = accounts(cluster)
    with pytest.raises(ftray.exceptions.RepeatedCallError, match=r"has not repeated a call of Account\.deposit"):
        get(alice.run.remote(pay_differently, bob, tmp_path / "died", large))
    assert get(bob.read.remote()) == (102, [1, 1])
    assert_logs_empty(alice, bob)


def pay_and_always_die(self, other):
    get(other.deposit.remote(1))
    die()


@simulated(nodes=0)
def test_a_begun_call_that_always_crashes_fails_alone(cluster):
    alice, bob = accounts(cluster)
    with pytest.raises(WorkerCrashedError):
        get(alice.run.remote(pay_and_always_die, bob))
    assert get([alice.read.remote(), bob.read.remote()]) == [(100, []), (101, [1])]
    assert_logs_empty(alice)


def pay_and_spoil(self, other):
    self.send(other, 9)
    time.sleep(0.5)
    self.kept = (x for x in ())


@simulated(nodes=0)
def test_a_call_of_a_method_that_is_rolled_back_never_leaves(cluster):
    alice, bob = accounts(cluster)
    with pytest.raises(SerializationError, match="no effect"):
        get(alice.run.remote(pay_and_spoil, bob))
    get(alice.send.remote(bob, 1))
    assert_logs_empty(alice, bob)
    assert get([alice.read.remote(), bob.read.remote()]) == [(99, []), (101, [1])]


class SlowToSave(Account):
    dies_at = None

    def __getstate__(self):
        if self.dies_at is not None:
            time.sleep(3)
            die_once(self.dies_at)
        return vars(self) | {"dies_at": None}

    def pay(self, other, path):
        other.deposit.remote(1, random.random())
        self.dies_at = path


@simulated(nodes=0)
def test_a_call_does_not_leave_while_the_state_is_being_saved(cluster, tmp_path):
    (bob,) = accounts(cluster, 1)
    alice = ftray.remote(durable=True)(SlowToSave).remote()
    get(alice.pay.remote(bob, tmp_path / "died"))
    assert_logs_empty(alice)
    assert get(bob.read.remote()) == (101, [1])


@simulated(nodes=0)
def test_a_cancellation_that_was_answered_outlasts_a_crash(cluster, tmp_path):
    alice, bob = accounts(cluster)
    alice_process, bob_process = (place_of(cluster, each)[1] for each in (alice, bob))
    get(alice.send_and_keep.remote(bob, 1))
    bob.hold.remote(tmp_path / "go")
    time.sleep(0.1)
    bob_process.freeze()
    get(alice.send_and_keep.remote(bob, 30))
    get(alice.run.remote(lambda self: ftray.cancel(self.kept[1])))
    alice_process.send_signal(signal.SIGKILL)
    bob_process.send_signal(signal.SIGKILL)
    (tmp_path / "go").touch()
    with pytest.raises(TaskCancelledError):
        get(alice.settle.remote())
    assert get(bob.read.remote()) == (101, [1])


def open_account_and_die(self, path):
    self.child = ftray.remote(name="child")(Account).remote()
    die_once(path)
    return get(self.child.deposit.remote(1))


@simulated(nodes=0, driver_cpus=1)
def test_a_repeated_method_may_create_its_named_actor_again(cluster, tmp_path):
    (alice,) = accounts(cluster, 1)
    assert get(alice.run.remote(open_account_and_die, tmp_path / "died")) == 1
    ftray.kill(alice, no_restart=False)
    assert get(alice.run.remote(lambda self: get(self.child.deposit.remote(1)))) == 2


def pay_and_watch(self, other, path):
    other.run.remote(lambda _: path.touch())
    wait_for_file(path)


@simulated(nodes=0)
def test_a_method_may_wait_for_the_effect_of_its_call_without_ftray(cluster, tmp_path):
    alice, bob = accounts(cluster)
    get(alice.run.remote(pay_and_watch, bob, tmp_path / "seen"))


@ftray.remote(resources={"late": 1}, max_retries=0)
def late(value, nested=()):
    return value, get(list(nested))


def start_work(self, plain):
    first = late.remote(bytes(LARGE))
    self.kept = [late.remote(first, [first, ftray.put("small")]), plain.deposit.remote(3)]
    plain.deposit.remote(4)


@FAULTS
@simulated(nodes=0, settings=PATIENT)
def test_unfinished_tasks_and_calls_of_other_actors_are_submitted_again(cluster, kind):
    (alice,) = accounts(cluster, 1)
    plain = ftray.remote(resources={"late": 1})(Account).remote()
    get(alice.run.remote(start_work, plain))
    inject(cluster, kind, *place_of(cluster, alice))
    get(alice.read.remote())
    cluster.add_node(2, resources={"late": 2})
    first = (bytes(LARGE), [])
    assert get(alice.settle.remote()) == [(first, [first, "small"]), 1]
    assert_logs_empty(alice)
    assert get(plain.read.remote()) == (107, [3, 4])


@ftray.remote(resources={"steady": 0.01})
def count_run(folder):
    (folder / f"run-{ftray.get_runtime_context().get_attempt_number()}-{random.random()}").touch()
    wait_for_file(folder / "go")
    return random.random()


def start_and_share(self, folder):
    self.kept.append(count_run.remote(folder))
    return self.kept


@simulated(nodes=0)
def test_a_task_whose_result_others_hold_runs_again_once_for_all(cluster, tmp_path):
    (alice,) = accounts(cluster, 1)
    given = get(alice.run.remote(start_and_share, tmp_path))
    wait_until(lambda: list(tmp_path.glob("run-*")), 10, "the task runs")
    for _ in range(2):
        place_of(cluster, alice)[1].send_signal(signal.SIGKILL)
    get(alice.read.remote())
    (tmp_path / "go").touch()
    assert get(alice.settle.remote()) == get(given)
    assert len(list(tmp_path.glob("run-*"))) == 2
    assert_logs_empty(alice)


@simulated(nodes=0)
def test_a_task_that_has_ended_does_not_run_again(cluster):
    (alice,) = accounts(cluster, 1)
    plain = ftray.remote(Account).remote()
    get(alice.send.remote(plain, 1))
    time.sleep(1)
    ftray.kill(alice, no_restart=False)
    get(alice.send.remote(plain, 2))
    assert_logs_empty(alice)
    assert get(plain.read.remote()) == (103, [1, 2])


@pytest.mark.parametrize("how", ["handle", "exit_actor"])
@simulated(nodes=0, settings=PATIENT)
def test_an_actor_that_ends_first_delivers_its_calls(cluster, how):
    (alice,) = accounts(cluster, 1)
    bob = ftray.remote(durable=True, resources={"late": 1})(Account).remote()
    get(alice.send.remote(bob, 30))
    if how == "exit_actor":
        alice.run.remote(lambda _: ftray.actor.exit_actor())
    del alice
    time.sleep(2)
    cluster.add_node(1, resources={"late": 1})
    wait_until(lambda: get(bob.read.remote()) == (130, [30]), 60, "the deposit arrives")


class Opener(Account):
    def __init__(self, other, path):
        super().__init__()
        pay_all_and_die(self, other, path)


@simulated(nodes=0)
def test_a_repeated_constructor_does_not_repeat_its_calls(cluster, tmp_path):
    (bob,) = accounts(cluster, 1)
    alice = ftray.remote(durable=True)(Opener).remote(bob, tmp_path / "died")
    assert get(alice.read.remote()) == (0, [])
    assert get(bob.read.remote()) == (200, [100])


class FailingOpener(Account):
    def __init__(self, other):
        get(other.deposit.remote(1))
        raise KeyError("no such account")


@simulated(nodes=0)
def test_a_constructor_that_raises_after_a_call_is_not_repeated(cluster):
    (bob,) = accounts(cluster, 1)
    with pytest.raises(ActorDiedError, match="no such account") as caught:
        get(ftray.remote(durable=True)(FailingOpener).remote(bob).read.remote())
    assert not isinstance(caught.value, ActorParkedError)


class Fragile(Account):
    def __setstate__(self, state):
        if state["kept"][0].exists():
            raise OSError("the database is down")
        vars(self).update(state)


@simulated(nodes=0)
def test_a_call_waits_for_a_parked_callee_unless_its_result_is_awaited(cluster, tmp_path):
    (alice,) = accounts(cluster, 1)
    bob = ftray.remote(durable=True)(Fragile).remote()
    broken = tmp_path / "broken"
    get(bob.run.remote(lambda self: self.kept.append(broken)))
    broken.touch()
    ftray.kill(bob, no_restart=False)
    get(alice.send.remote(bob, 1))
    with pytest.raises(ActorParkedError):
        get(bob.read.remote())
    get(alice.send.remote(bob, 2))
    with pytest.raises(ActorParkedError):
        get(alice.run.remote(lambda _, other: get(other.deposit.remote(50)), bob))
    assert len(warnings_in(cluster, "is parked, and the calls")) == 1
    ftray.kill(alice, no_restart=False)
    get(alice.read.remote())
    broken.unlink()
    ftray.restart_actor(bob)
    assert_logs_empty(alice)
    assert get(bob.read.remote()) == (103, [1, 2])


def fail_twice(self):
    self.deposit(0)
    if len(self.deposits) < 3:
        raise KeyError
    return "third"


@simulated(nodes=0)
def test_retry_exceptions_runs_the_call_of_a_durable_caller_again(cluster):
    alice, bob = accounts(cluster)
    call = lambda _, other: get(other.run.options(retry_exceptions=True, max_task_retries=5).remote(fail_twice))  # noqa: E731
    assert get(alice.run.remote(call, bob)) == "third"


@simulated(nodes=0)
def test_replies_to_a_dead_durable_caller_are_dropped(cluster, tmp_path):
    alice, bob = accounts(cluster)
    alice.run.remote(lambda self, other: (get(other.deposit.remote(1)), self.hold(tmp_path / "never")), bob)
    wait_until(lambda: get(bob.read.remote())[1] == [1], 60, "the deposit arrives")
    ftray.kill(alice)
    assert_logs_empty(bob)


def keep_without_a_commit(self, refs, path):
    if not path.exists():
        get_core().execution.state.actor._commits.keep(refs)
        die_once(path)


@simulated(nodes=0)
def test_an_object_that_was_kept_for_a_lost_commit_is_released_while_the_actor_lives(cluster, tmp_path):
    (alice,) = accounts(cluster, 1)
    ref = ftray.put("argument")
    object_id = ref.binary()
    get(alice.run.remote(keep_without_a_commit, [ref], tmp_path / "died"))
    del ref
    wait_until(lambda: object_id not in get_core().runtime.entries, 10, "the object is freed")


@simulated(nodes=0)
def test_accounts_that_pay_each_other_keep_their_sum_under_kills(cluster):
    made = accounts(cluster, 3)
    draw = random.Random(cluster.world.sim.seed)
    paid = []
    for _ in range(12):
        for _ in range(6):
            sender = draw.choice(made)
            receiver = draw.choice(made)
            paid.append(sender.send.remote(receiver, len(paid)))
        time.sleep(draw.random() * 0.01)
        ftray.kill(draw.choice(made), no_restart=False)
    get(paid)
    assert_logs_empty(*made)
    balances, deposits = zip(*get([account.read.remote() for account in made]))
    assert sum(balances) == 300
    assert sorted(amount for each in deposits for amount in each) == list(range(len(paid)))


@simulated(nodes=0, settings={"held_state_bytes_max": 8 << 20})
def test_a_method_that_leaves_more_calls_than_the_log_can_hold_has_no_effect(cluster):
    def send(self, other, count, waits):
        self.balance -= count
        calls = [other.deposit.remote(1, bytes(50_000)) for _ in range(count)]
        if waits:
            get(calls)

    alice, bob = accounts(cluster, 2)
    with pytest.raises(ftray.exceptions.SerializationError, match="unfinished calls .* over the limit of 1 MiB"):
        get(alice.run.remote(send, bob, 30, False))
    assert (get(alice.read.remote())[0], get(bob.read.remote())[0]) == (100, 100)
    get(alice.run.remote(send, bob, 30, True))
    get(alice.run.remote(send, bob, 10, False))
    assert_logs_empty(alice)
    assert (get(alice.read.remote())[0], get(bob.read.remote())[0]) == (60, 140)
