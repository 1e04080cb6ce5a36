"""Devices under any sequence of leases: none is oversubscribed, whole ones are exclusive, and a request that fits is
granted. The reference model scans all allocations and tries every choice.
"""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from ftray.raylet.scheduling.devices import ONE, Devices, Share

amounts = st.one_of(st.integers(1, 4).map(lambda count: count * ONE), st.integers(1, ONE), st.just(ONE + 1))
events = st.one_of(
    st.tuples(st.just("take"), amounts),
    st.tuples(st.just("end"), st.integers(0, 50)),
)


def left(units: int, held: list[Share]) -> dict[int, int]:
    """The free units of each device."""
    rooms = {number: min(ONE, units - number * ONE) for number in range(-(-units // ONE))}
    for share in held:
        for number, amount in share:
            rooms[number] = rooms.get(number, 0) - amount
    return rooms


def choices(free: dict[int, int], units: int) -> list[Share]:
    """Every way to take so much."""
    whole, part = divmod(units, ONE)
    found: list[Share] = []
    for chosen in combinations([number for number, room in free.items() if room == ONE], whole):
        share = tuple((number, ONE) for number in chosen)
        if part:
            found += [(*share, (n, part)) for n, room in free.items() if n not in chosen and room >= part]
        else:
            found.append(share)
    return found


@given(st.lists(events, max_size=40), st.sampled_from([0, ONE // 2, 2 * ONE, 3 * ONE, 7 * ONE // 2]))
def test_devices_are_given_out_as_by_the_twin(sequence: list[tuple[str, int]], total: int) -> None:
    devices = Devices.counted(total)
    held: list[Share] = []
    for what, number in sequence:
        free = left(total, held)
        if what == "end" and held:
            devices.give_back(held.pop(number % len(held)))
        elif what == "take":
            possible = choices(free, number)
            assert devices.fits(number) == bool(possible)
            assert not devices.fits(number, ONE) or any(
                choices({n: room - dict(each).get(n, 0) for n, room in free.items()}, ONE) for each in possible
            )
            if not possible:
                continue
            share = devices.take(number)
            assert {frozenset(share)} <= set(map(frozenset, possible))
            if number % ONE:  # parts gather where there is least room
                assert free[share[-1][0]] == min(free[each[-1][0]] for each in possible if each[:-1] == share[:-1])
            else:
                assert share == min(possible)
            held.append(share)
        assert {n: room for n, room in devices._free.items() if room} == {
            n: room for n, room in left(total, held).items() if room
        }
    for share in held:
        devices.give_back(share)
    assert devices._free == left(total, [])


@given(st.lists(st.integers(1, 3), max_size=3), st.lists(st.tuples(st.booleans(), amounts), max_size=12))
def test_a_group_allocates_its_own_devices(bundles: list[int], takes: list[tuple[bool, int]]) -> None:
    """Also more than fits, when the amounts are there in all: then leases share devices, but of their group alone."""
    node = Devices.counted(10 * ONE)
    node.take(ONE)
    group = Devices({})
    shares = [node.take(count * ONE) for count in bundles]
    for share in shares:
        group.add(share)
    own = {number for share in shares for number, _ in share}
    held = []
    for ends, units in takes:
        if ends and held:
            group.give_back(held.pop())
            continue
        fits = group.fits(units)
        share = group.take(units)
        assert {number for number, _ in share} <= own
        assert not fits or sum(amount for _, amount in share) == units
        held.append(share)
    for share in shares:
        group.add(share, -1)
    for share in held:
        group.give_back(share)
    assert not group and not group._free
