"""Decides which head a GCS client connects to next, and how long it waits for answers.

Role: logic; `links.py` does the I/O.

Rules
- Heads advertise the endpoints they were started with. Any other endpoint that the client was given is an *alias* (a
  second name, a forwarded port, a load balancer). Aliases are kept, since they may be the only way in.
- The head that a follower names as leader is tried at once. The others are tried in turn, each after the previous one
  has failed or is overdue.
- Retries back off for each endpoint, but only to `RECONNECT_MAX_MS`, so the end of an outage is noticed quickly.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ftray.base.backoff import Backoff

RECONNECT_MAX_MS = 200.0
RECONNECT_MS = Backoff(5.0, RECONNECT_MAX_MS)
NO_LEADER_MS = 200.0
"""How long a client relies on its follower to name the leader before it also asks the other heads."""
SILENCE_MS = 150.0
"""The shortest time after which an answer is overdue."""
ROUND_TRIP_MAX_MS = 500.0
REPLACE_MS = Backoff(1_000.0, 64_000.0)
PROBE_MS = Backoff(2_000.0, 128_000.0)
NEVER_MS = float("inf")


class LinkTimeouts:
    """A client's timeouts, from measured round trips."""

    def __init__(self) -> None:
        self._round_trip_ms = 0.0
        self._replacements = 0
        self._probe_timeouts = 0

    def on_handshake(self, elapsed_ms: float) -> None:
        self._round_trip_ms = min(elapsed_ms / 3, ROUND_TRIP_MAX_MS)  # one round trip for TCP, two to authenticate
        self._probe_timeouts = 0

    def on_pong(self, elapsed_ms: float, link_age_ms: float) -> None:
        self._round_trip_ms += (min(elapsed_ms, ROUND_TRIP_MAX_MS) - self._round_trip_ms) / 2
        if link_age_ms > 2 * self.replace_ms:
            self._replacements = 0

    def on_replaced(self) -> None:
        self._replacements += 1

    def on_probe_timeout(self) -> None:
        self._probe_timeouts += 1

    @property
    def silence_ms(self) -> float:
        """When an answer is overdue."""
        return max(SILENCE_MS, 2 * self._round_trip_ms)

    @property
    def no_leader_ms(self) -> float:
        return NO_LEADER_MS + 4 * self._round_trip_ms

    @property
    def replace_ms(self) -> float:
        """How long a link to the leader may be silent before any working link replaces it."""
        return REPLACE_MS.pause(self._replacements)

    @property
    def probe_ms(self) -> float:
        """How long a probe is kept after it has reached its machine."""
        return PROBE_MS.pause(self._probe_timeouts) + 4 * self._round_trip_ms


class LeaderSearch:
    """The endpoints that a client knows, and when each may be tried."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self.endpoints = list(endpoints)
        """Advertised endpoints and aliases; first the one through which a leader last answered."""
        self.heads: tuple[str, ...] = ()
        """The advertised endpoints, as a leader last listed them."""
        self._advertised: set[str] = set()
        self._leader = ""
        self._retries: dict[str, tuple[float, int]] = {}
        """For each endpoint that failed: when to try it again, and how often it has failed."""

    def is_alias(self, endpoint: str) -> bool:
        return endpoint not in self._advertised

    def on_leader(self, endpoint: str, heads: Sequence[str]) -> None:
        """The leader answered through `endpoint`. Heads that it no longer lists are forgotten."""
        aliases = [each for each in self.endpoints if self.is_alias(each) and each not in heads]
        self.endpoints[:] = dict.fromkeys((endpoint, *aliases, *heads))
        self.heads = tuple(heads)
        self._advertised = set(heads)

    def on_follower(self, leader: str, heads: Sequence[str]) -> None:
        """A follower named the leader, or none."""
        named = [each for each in dict.fromkeys((*heads, leader)) if each]
        self._advertised.update(named)
        self.endpoints += [each for each in named if each not in self.endpoints]
        self._leader = leader or self._leader

    def on_elected(self, leader: str) -> None:
        """The named head has just become leader, so its earlier failures do not count."""
        self._retries.pop(leader, None)

    def on_leader_found(self) -> None:
        """The search is over."""
        self._leader = ""
        self._retries.clear()

    def on_failed(self, endpoint: str, now_ms: float) -> None:
        _, failures = self._retries.get(endpoint, (0.0, 0))
        self._retries[endpoint] = (now_ms + RECONNECT_MS.pause(failures), failures + 1)

    def next_attempt(self, in_use: Collection[str], others_from_ms: float) -> tuple[float, str]:
        """When to connect next, and to where. Only a named leader is tried before `others_from_ms`."""
        attempts = [(NEVER_MS, True, NEVER_MS, 0, "")]
        for position, endpoint in enumerate(self.endpoints):
            if endpoint not in in_use:
                retry_ms, _ = self._retries.get(endpoint, (-NEVER_MS, 0))
                other = endpoint != self._leader
                due_ms = max(retry_ms, others_from_ms) if other else retry_ms
                attempts.append((due_ms, other, retry_ms, position, endpoint))
        first = min(attempts)
        return first[0], first[-1]
