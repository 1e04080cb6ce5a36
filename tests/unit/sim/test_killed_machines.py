"""What the simulated kernel keeps of a process that is killed, and of a machine that loses power."""

from __future__ import annotations

import functools
import signal

from ftray.base import atomic_files, system
from ftray.sim.cluster.isolation import isolated
from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.network import Network
from ftray.sim.kernel.processes import Machine
from ftray.sim.kernel.scheduler import Scheduler
from ftray.sim.kernel.syscalls import install
from property_tests.searches.threads import Flag

RUN_MS = 1_000.0


def on_a_simulated_machine(body):
    """Runs `body(sim, machine)` in a forked process, outside of any simulated one. Threads switch wherever they may."""

    def run():
        sim = Simulation(0)
        scheduler = Scheduler(sim, 1.0)
        network = Network(sim, (0.1, 0.3), 64 << 10)
        install(scheduler, network)
        body(sim, Machine(scheduler, network, "machine", "198.18.0.1"))

    def test():
        isolated(run)

    return test


@on_a_simulated_machine
def test_a_power_loss_keeps_exactly_what_was_synced(sim, machine):
    def write(path, data, durable):
        with atomic_files.replacing(path, durable=durable) as fd:
            atomic_files.write_all(fd, data)

    def main():
        write("/data/synced", b"old", durable=True)
        write("/data/synced", b"new", durable=False)
        write("/data/unsynced", b"lost", durable=False)

    machine.spawn("writer", main)
    sim.run(sim.now_ms + RUN_MS)
    assert machine.files == {"/data/synced": b"new", "/data/unsynced": b"lost"}
    machine.power_off()
    assert machine.files == {"/data/synced": b"old"}


@on_a_simulated_machine
def test_the_simulator_can_set_a_flag_whose_waiter_was_killed_at_any_step(sim, machine):
    """An event with a lock would fail: the waiter may be killed while it holds that lock."""

    def main(flag):
        system.Thread(target=flag.wait).start()  # Only a process with several threads is preempted at locks.
        flag.wait()

    for steps in range(1, 30):
        flag = Flag()
        process = machine.spawn("waiter", functools.partial(main, flag))
        last_step = sim.steps + steps
        sim.run(sim.now_ms + RUN_MS, lambda last_step=last_step: sim.steps >= last_step)
        process.send_signal(signal.SIGKILL)
        sim.run(sim.now_ms + RUN_MS)
        flag.set()
        assert flag.is_set()
