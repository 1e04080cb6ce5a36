"""The programs of `test_rolling_upgrade.py`: `python upgrade_programs.py PROGRAM ARGUMENTS...`.

They run as a script, so their code reaches the workers by value, and they use only what the previous release has.
They answer in lines of JSON. Pauses stand for work, so that calls are running whenever a node leaves.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import sys
import threading
import time
import traceback
from functools import partial
from pathlib import Path

import ftray
from ftray.experimental.internal_kv import _internal_kv_get, _internal_kv_put
from ftray.util import get_placement_group, placement_group, remove_placement_group
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

NAMESPACE = "bank"
LARGE_BYTES = 300_000
WORK_S = 0.1
"""How long calls take, so that some run during each step of the upgrade. It also paces the traffic."""
TIMEOUT_S = 60
CALLS_AT_ONCE = 2
KEPT_FOR_EACH = 3 * CALLS_AT_ONCE
"""How many of each caller's references an actor keeps: always some from calls answered while the caller lived."""
LEDGERS = ("large", "logged", "grouped", "head0", "head1", "head2")
"""The detached ledgers that drivers call directly."""


def payload(seed, size=LARGE_BYTES):
    return random.Random(seed).randbytes(size)


def get(refs):
    return ftray.get(refs, timeout=TIMEOUT_S)


def answer(**fields):
    print(json.dumps(fields), flush=True)


def note(path, line):
    with open(path, "a") as file:
        file.write(f"{line}\n")


# --- actors and tasks -------------------------------------------------------------------------------------------------


class Ledger:
    """Records the numbers that each caller has sent. Heads have no CPUs, so one that needs a CPU is on another node."""

    def __init__(self, size=0):
        self.calls = {}
        self.size = size
        self.ballast = payload(0, size)
        self.kept = {}

    def add(self, caller, number):
        time.sleep(WORK_S)
        self.calls.setdefault(caller, []).append(number)
        return len(self.calls[caller])

    def keep(self, caller, number, box):
        self.kept[caller, number % KEPT_FOR_EACH] = number, LARGE_BYTES, box[0]
        return self.add(caller, number)

    @ftray.method(read_only=True)  # Its result names the release, so a replay could not repeat it.
    def audit(self):
        whole = self.ballast == payload(0, self.size)
        lost = []
        for (giver, _), (seed, size, ref) in self.kept.items():
            try:
                whole &= get(ref) == payload(seed, size)
            except ftray.exceptions.ObjectLostError:
                lost.append((giver, seed))
        references = len(self.kept)
        return {"calls": self.calls, "references": references, "lost": lost, "whole": whole, "package": ftray.__file__}


class Vault(Ledger):
    """Has references of each kind in its state."""

    def __init__(self, small, large, result):
        super().__init__()
        self.kept = {
            ("creator", "small"): (1, 10, small[0]),
            ("creator", "large"): (2, LARGE_BYTES, large[0]),
            ("creator", "result"): (3, LARGE_BYTES, result[0]),
            ("itself", "large"): (4, LARGE_BYTES, ftray.put(payload(4))),
        }


class Teller(Ledger):
    def __init__(self, account):
        super().__init__()
        self.account = account
        self.receipts = {}

    def forward(self, caller, number):
        self.calls.setdefault(caller, []).append(number)
        return get(self.account.add.remote(caller, number))

    def post(self, caller, number):
        """Leaves its call unfinished, and checks the result of the one before."""
        assert number == 1 or get(self.receipts[caller]) == number - 1
        self.calls.setdefault(caller, []).append(number)
        self.receipts[caller] = self.account.add.remote(caller, number)
        return len(self.calls[caller])

    def audit(self):
        get(list(self.receipts.values()))
        return super().audit()


def durable(cls, name, **options):
    return ftray.remote(**{"durable": True, "name": name, "num_cpus": 0.05, **options})(cls)


@ftray.remote(num_cpus=0.05, max_restarts=-1, max_task_retries=-1)
class Echo:
    def __init__(self, text):
        self.text = text

    def read(self):
        return self.text


@ftray.remote(num_cpus=0.05, max_retries=0, scheduling_strategy="SPREAD")
def produce(seed):
    time.sleep(WORK_S)
    return payload(seed)


@ftray.remote(num_cpus=0.05, max_retries=0, scheduling_strategy="SPREAD")
def reverse(data):
    return data[::-1]


@ftray.remote(num_cpus=0.05, max_retries=0, scheduling_strategy="SPREAD")
def run_once(path, line):
    time.sleep(WORK_S)
    note(path, line)
    return line


@ftray.remote(num_cpus=0.05, checkpoint=True)
def draw(path, index, size):
    note(path, index)
    return os.urandom(size)


@ftray.remote(num_cpus=0.05, checkpoint=True)
def excerpt(data):
    return (data[:8] + os.urandom(8)).hex()


# --- programs ---------------------------------------------------------------------------------------------------------


def create():
    """Creates what is detached, and ends."""
    detached = partial(durable, lifetime="detached")
    group = placement_group([{"CPU": 0.25}] * 2, strategy="SPREAD", name="group", lifetime="detached")
    in_group = partial(PlacementGroupSchedulingStrategy, group)
    account = detached(Ledger, "account").remote()
    references = [ftray.put(payload(1, 10))], [ftray.put(payload(2))], [produce.remote(3)]
    actors = [
        account,
        detached(Teller, "teller").remote(account),
        detached(Ledger, "large").remote(500_000),
        detached(Ledger, "logged", checkpoint_every=15).remote(4_000_000),
        detached(Ledger, "grouped", scheduling_strategy=in_group(0)).remote(),
        detached(Vault, "vault").remote(*references),
        detached(Vault, "idle").remote(*references),
    ]
    for node in ftray.nodes():
        for name in set(LEDGERS).intersection(node["Resources"]):
            on_head = NodeAffinitySchedulingStrategy(node["NodeID"], soft=True)
            actors.append(detached(Ledger, name, num_cpus=0, scheduling_strategy=on_head).remote())
    get([actor.audit.remote() for actor in actors])
    get(Echo.options(name="echo", lifetime="detached", scheduling_strategy=in_group(1)).remote("text").read.remote())
    _internal_kv_put("key", "value")
    answer(package=ftray.__file__)


def audit():
    # The teller precedes the account, since it waits for its calls to that.
    names = sorted(set(ftray.util.list_named_actors()) - {"echo"}, reverse=True)
    answer(
        actors={name: get(ftray.get_actor(name).audit.remote()) for name in names},
        echo=get(ftray.get_actor("echo").read.remote()),
        group=get_placement_group("group").wait(TIMEOUT_S),
        key=_internal_kv_get("key").decode(),
    )


def crash():
    """Kills the process of each named actor."""
    for name in ftray.util.list_named_actors():
        ftray.kill(ftray.get_actor(name), no_restart=False)
    answer()


def streams_of(driver, folder):
    """Each stream is a function that makes the calls with the given numbers, and checks their results."""
    owned = durable(Ledger, f"{driver}-owned").remote(200_000)
    owned_logged = durable(Ledger, f"{driver}-owned-logged", checkpoint_every=15).remote(1_000_000)
    teller = ftray.get_actor("teller")
    vault = ftray.get_actor("vault")
    group = get_placement_group("group")

    def call(method, caller, numbers):
        assert (results := get([method.remote(caller, number) for number in numbers])) == numbers, (results, numbers)

    def keep(actor, caller, numbers):
        assert get([actor.keep.remote(caller, number, [ftray.put(payload(number))]) for number in numbers]) == numbers

    def tasks(caller, numbers, **options):
        lines = [f"{caller} {number}" for number in numbers]
        assert get([run_once.options(**options).remote(f"{folder}/tasks", line) for line in lines]) == lines

    def objects(caller, numbers):
        assert get(reverse.remote(produce.remote(numbers[0]))) == payload(numbers[0])[::-1]
        assert get(reverse.remote(ftray.put(payload(numbers[1])))) == payload(numbers[1])[::-1]

    def writes(caller, numbers):
        for number in numbers:
            assert not _internal_kv_put(f"{caller} {number}", "set", overwrite=False), "the write was doubled"
            assert _internal_kv_get(f"{caller} {max(1, number - CALLS_AT_ONCE)}") == b"set"
        passing = placement_group([{"CPU": 0.05}])
        get(passing.ready())
        remove_placement_group(passing)
        assert get(ftray.get_actor("echo").read.remote()) == "text"

    return {
        **{name: partial(call, ftray.get_actor(name).add) for name in LEDGERS},
        "owned": partial(keep, owned),
        "owned-logged": partial(call, owned_logged.add),
        "vault": partial(keep, vault),
        "forward": partial(call, teller.forward),
        "post": partial(call, teller.post),
        "tasks": tasks,
        "tasks-in-group": partial(tasks, scheduling_strategy=PlacementGroupSchedulingStrategy(group)),
        "objects": objects,
        "writes": writes,
    }


def traffic(driver, folder):
    """Runs each stream in a thread. Answers a line on stdin once each has made calls that began after it, or has
    failed. At the end of stdin, it answers when they have finished."""
    streams = streams_of(driver, folder)
    changed = threading.Condition()
    stop = threading.Event()
    answered = dict.fromkeys(streams, 0)
    errors = {}
    early = [produce.remote(seed) for seed in range(3)]  # They cannot be reconstructed, so they must move.
    ftray.wait(early, num_returns=len(early), fetch_local=False)

    def run(name):
        for first in itertools.count(1, CALLS_AT_ONCE):
            numbers = list(range(first, first + CALLS_AT_ONCE))
            try:
                streams[name](f"{driver} {name}", numbers)
                answered[name] = numbers[-1]
            except Exception:
                errors[name] = traceback.format_exc()
            with changed:
                changed.notify()
            if name in errors or stop.wait(3 * WORK_S):
                return

    def has_passed(marks):
        return all(answered[name] > mark + CALLS_AT_ONCE or name in errors for name, mark in marks.items())

    threads = [threading.Thread(target=run, args=(name,), daemon=True) for name in streams]
    for thread in threads:
        thread.start()
    for line in sys.stdin:
        if line.strip() == "read":
            assert get(early) == [payload(seed) for seed in range(3)]
        with changed:
            changed.wait_for(partial(has_passed, dict(answered)))
        answer(answered=dict(answered), errors=dict(errors), package=ftray.__file__)
    stop.set()
    for thread in threads:
        thread.join()
    answer(answered=answered, errors=errors)


def serve(folder):
    """A submitted job that runs tasks until a file tells it to end."""
    print("more output than the GCS keeps\n" * 1_000, flush=True)
    for count in itertools.count():
        get(run_once.remote(f"{folder}/tasks", f"service {count}"))
        note(f"{folder}/service", count)
        if Path(folder, "end-service").exists():
            break
        time.sleep(5 * WORK_S)
    print("the last line", flush=True)


def sample(folder):
    """A submitted job with checkpoints, whose first start never gets past the first half."""

    def draws(indexes):
        return get([excerpt.remote(draw.remote(f"{folder}/draws", i, (8, LARGE_BYTES)[i % 2])) for i in indexes])

    first_start = not Path(folder, "samples").exists()
    values = draws(range(4))
    if not first_start:
        values += draws(range(4, 8))
    note(f"{folder}/samples", json.dumps({"values": values, "package": ftray.__file__}))
    if first_start:
        threading.Event().wait()


if __name__ == "__main__":
    program, *arguments = sys.argv[1:]
    # A submitted job has the address of its cluster. Other programs find the node of their own session root.
    ftray.init(os.environ.get("FTRAY_ADDRESS", "auto"), namespace=NAMESPACE, log_to_driver=False)
    globals()[program](*arguments)
