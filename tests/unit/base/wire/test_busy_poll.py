"""Looking for events before sleeping: as long as that pays."""

from __future__ import annotations

from itertools import pairwise

import pytest

from ftray.base import system
from ftray.base.wire.busy_poll import CREDIT_MAX, CREDIT_PER_WAIT, PAUSE_MAX, BusyPoller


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
        epoll.looks = 0
        epoll.at = system.busy_polls
        assert busy_poller.spin() == [(7, 1)]


def wait(busy_poller: BusyPoller, epoll: Epoll, polls: int) -> bool:
    """Whether spinning finds an event that arrives after so many polls; 0 is never."""
    epoll.at = polls and epoll.looks + polls
    return bool(busy_poller.spin())


def test_unsuccessful_spins_become_rare_until_one_succeeds() -> None:
    epoll = Epoll()
    busy_poller = BusyPoller(epoll.poll)
    spun = []
    for number in range(5_000):
        before = epoll.looks
        assert not wait(busy_poller, epoll, 0)
        if epoll.looks > before:
            spun.append(number)
    pauses = [later - earlier - 1 for earlier, later in pairwise(spun)]
    assert pauses[:4] == [1, 3, 7, 15] and pauses[-1] == PAUSE_MAX
    found = [wait(busy_poller, epoll, 1) for _ in range(PAUSE_MAX + 2)]
    assert found[-2:] == [True, True] and found == sorted(found)


@pytest.mark.parametrize("polls", [0, 200, 500, 900])
def test_waits_that_are_longer_than_a_spin_cost_few_polls(polls: int) -> None:
    epoll = Epoll()
    waits = 25_000
    busy_poller = BusyPoller(epoll.poll)
    for _ in range(waits):
        wait(busy_poller, epoll, polls)
    assert epoll.looks < waits * system.busy_polls / 6


@pytest.mark.parametrize("offset", range(0, 2_500, 277))
def test_two_blocking_peers_return_to_spinning_although_a_wakeup_outlasts_a_spin(offset: int) -> None:
    epoll = Epoll()
    peers = [BusyPoller(epoll.poll), BusyPoller(epoll.poll)]
    for peer, waits in zip(peers, (3_000, 3_000 + offset), strict=True):
        for _ in range(waits):
            wait(peer, epoll, 0)
    awake = False
    found = []
    for _ in range(2 * CREDIT_MAX // CREDIT_PER_WAIT):
        for peer in peers:
            awake = wait(peer, epoll, 20 if awake else 2 * system.busy_polls)
            found.append(awake)
    assert all(found[-200:])
