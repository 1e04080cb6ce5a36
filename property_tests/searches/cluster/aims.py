"""Decides which message sets off a fault.

Role: logic.

A drawn fault names no type of message, because most types never occur in a given run. It takes the n-th type that
is new to the run, counted from the start or from the previous fault. So all types that occur are equally likely,
however rare their messages are, and a fault that follows another hits the protocol that recovers from it. The fault
is then given the type's name, which keeps its meaning while the scenario is shrunk.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from ftray.chaos.faults import MESSAGE_EVENTS, Fault


@dataclass
class _Aim:
    fault: Fault
    new_types: int = 0
    messages: int = 0


class Aims:
    """The faults that wait for a message, by their numbers."""

    def __init__(self) -> None:
        self._seen: set[tuple[str, str]] = set()
        self._aims: dict[int, _Aim] = {}

    def arm(self, number: int, fault: Fault) -> None:
        """Counts messages for the fault from now on."""
        assert fault.after in MESSAGE_EVENTS
        self._aims[number] = _Aim(fault)

    def disarm(self) -> None:
        self._aims.clear()

    def on_message(self, event: str, name: str) -> dict[int, Fault]:
        """The faults that this message sets off, with its name in them."""
        is_new = (event, name) not in self._seen
        self._seen.add((event, name))
        due = {}
        for number, aim in list(self._aims.items()):
            if aim.fault.after != event:
                continue
            if is_new and not aim.fault.message:
                if aim.new_types == aim.fault.step:
                    aim.fault = replace(aim.fault, message=name, step=0)
                aim.new_types += 1
            aim.messages += aim.fault.message == name
            if aim.messages == aim.fault.count:
                due[number] = self._aims.pop(number).fault
        return due
