"""Looking for events before sleeping: as long as that pays."""

from __future__ import annotations

from itertools import pairwise

from ftray import system
from ftray.wire.busy_poll import PAUSE_MAX, BusyPoller


class Epoll:
    """Has an event at the look number `at`, or never."""

    def __init__(self) -> None:
        self.looks = 0
        self.at = 0

    def poll(self, timeout_s: float, count: int) -> list[tuple[int, int]]:
        assert timeout_s == 0
        self.looks += 1
        return [(7, 1)] if self.looks == self.at else []


def test_what_comes_soon_is_found() -> None:
    epoll = Epoll()
    busy_poller = BusyPoller(epoll.poll)
    for _ in range(5):
        epoll.looks, epoll.at = 0, system.busy_polls
        assert busy_poller.spin() == [(7, 1)]


def test_looks_in_vain_become_rare_until_one_is_not() -> None:
    epoll = Epoll()
    busy_poller = BusyPoller(epoll.poll)
    looked = []
    for number in range(5_000):
        before = epoll.looks
        assert busy_poller.spin() == []
        if epoll.looks > before:
            assert epoll.looks == before + system.busy_polls
            looked.append(number)
    pauses = [later - earlier - 1 for earlier, later in pairwise(looked)]
    assert pauses[:4] == [1, 3, 7, 15] and pauses[-1] == PAUSE_MAX
    while not (epoll.at and epoll.looks == epoll.at):
        epoll.at = epoll.looks + 1
        found = busy_poller.spin()
    assert found
    before = epoll.looks
    busy_poller.spin()
    assert epoll.looks > before  # at once again
