"""Draws the steps of durable accounts that pay each other. `drawing.py` puts them between a program's other moves.

Role: logic; the source of randomness is an argument.

An account waits only for accounts that were opened after it, so no two wait for each other. No account keeps a handle.
A reference that it keeps has only such accounts in its lineage, because a cycle would keep them all alive.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from chaos.programs import steps as s
from chaos.programs.moves import Swarm
from chaos.programs.steps import Shape, Step

if TYPE_CHECKING:
    from random import Random

TRANSFERS_MAX = 12
KILLS_MAX = 2
"""The most kills of one account. More would excuse the failure of its calls."""


class TransferDrawer:
    """Draws the steps in which accounts pay each other. `next_id` gives the id of the next step, so each step must be
    added before the next one is drawn."""

    def __init__(self, rng: Random, shape: Shape, next_id: Callable[[], int]) -> None:
        self.left = rng.randint(3, min(TRANSFERS_MAX, 5 + shape.calls // 4))
        """The number of transfers that the program still lacks."""
        self._rng = rng
        self._shape = shape
        self._next_id = next_id
        self._accounts: list[str] = []
        self._keepers: list[str] = []
        self._kills: Counter[str] = Counter()
        self._receipts = Swarm[s.Receipts](rng, {"drop": 3, "wait": 2, "keep": 2}, "drop")
        self._via = Swarm[s.Via](rng, {"value": 3, "put": 1, "task": 1}, "value")
        self._sleep_ms = Swarm(rng, {0: 4, 2: 1, 30: 1, 120: 0.5}, 0)
        places: dict[s.Place, float] = {"node": 4, "remote": 2 * bool(shape.remote), "spread": 1, "default": 1}
        self._place = Swarm(rng, places, "node")
        most = {
            "logged": 0.8,
            "detached": 0.8,
            "opening": 0.7,
            "chain": 0.6,
            "several": 0.6,
            "padding": 0.3,
            "receipt": 0.3,
            "background": 0.7,
            "kill": 0.7,
            "inspect": 0.5,
        }
        self._odds = {option: odds * rng.uniform(0.3, 1.0) * (rng.random() < 0.6) for option, odds in most.items()}

    def transfer(self) -> Iterator[Step]:
        """One transfer, and what follows it. The first one opens the accounts."""
        rng = self._rng
        for _ in range(0 if self._accounts else rng.choice((2, 3, 3, 4))):
            yield self._account()
        self.left -= 1
        receipts = self._receipts()
        position = rng.randrange(len(self._accounts) - (receipts != "drop"))
        sender = self._accounts[position]
        receivers = self._accounts[:position] * (receipts == "drop") + self._accounts[position + 1 :]
        count = rng.randint(2, 4) if self._has("several") else 1
        onward = receivers if receipts == "keep" else self._accounts
        payments = tuple(self._payment(sender, rng.choice(receivers), onward) for _ in range(count))
        background = self._has("background")
        yield s.Transfer(self._next_id(), sender, payments, receipts, self._sleep_ms(), background)
        if receipts == "keep":
            self._keepers.append(sender)
        if rng.random() < (0.6 if background else 0.25):
            yield s.Pause(self._next_id())
        victim = sender if rng.random() < 0.65 else rng.choice(rng.choice(payments).route)
        if self._has("kill") and self._kills[victim] < KILLS_MAX:
            self._kills[victim] += 1
            yield s.Kill(self._next_id(), victim, restart=True)
        if self._keepers and rng.random() < 0.4:
            yield s.Collect(self._next_id(), self._keepers.pop(0))
        if self._has("inspect"):
            yield s.Inspect(self._next_id(), rng.choice(self._accounts))

    def large_size(self) -> int:
        return self._shape.inline_bytes + self._rng.choice((1_000, 1_000, 200_000, 600_000))

    def _has(self, option: str) -> bool:
        return self._rng.random() < self._odds[option]

    def _account(self) -> s.Account:
        rng = self._rng
        place = self._place()
        pays = self._accounts and self._has("opening")
        account = s.Account(
            self._next_id(),
            (self._payment("", rng.choice(self._accounts), self._accounts),) if pays else (),
            s.Where(place, rng.randrange(self._shape.nodes) if place == "node" else 0),
            checkpoint_every=rng.choice((2, 3, 100)) if self._has("logged") else 0,
            detached=self._has("detached"),
        )
        self._accounts += account.defines
        return account

    def _payment(self, sender: str, receiver: str, onward: list[str]) -> s.Payment:
        """The receiver may forward a part to one of `onward`: to the sender only if there is no third account."""
        route = [receiver]
        others = [name for name in onward if name != receiver]
        if others and self._has("chain"):
            route.append(self._rng.choice([name for name in others if name != sender] or others))
        return s.Payment(
            tuple(route),
            self._rng.randint(1, 99),
            self._via(),
            padding=self.large_size() if self._has("padding") else 0,
            receipt_bytes=self.large_size() if self._has("receipt") else 0,
            sleep_ms=self._sleep_ms(),
        )
