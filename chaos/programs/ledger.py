"""Checks the statements of accounts: each deposit takes effect exactly once, in its sender's order, and the sum stays.

Role: logic. The excuses restate docs/reference/durability.md. None of them covers a doubled or reordered deposit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from chaos.programs.accounts import OPENING_BALANCE, Deposit, audited, deposits_of, deposits_until
from chaos.programs.expectations import (
    ACTOR_DIED,
    CRASHED,
    CRASHES_FATAL,
    LOST,
    NO_HEAD,
    NO_ROOM,
    NOT_REBUILT,
    OWNER_DIED,
    Expectations,
)
from chaos.programs.records import FaultSummary, Outcome, Statement, Violation
from chaos.programs.steps import Account, Audit, Collect, Inspect, Kill, Program, Step, Transfer

Reading = Transfer | Collect | Inspect | Audit
Problems = Iterator[tuple[str, str]]
"""The name of each problem, and its description."""


def is_reading(step: Step) -> bool:
    """Whether the driver records statements in this step."""
    return isinstance(step, Reading) and not (isinstance(step, Transfer) and step.background)


class Ledger:
    """Takes the outcomes of readings in the order of the program."""

    def __init__(self, program: Program, faults: FaultSummary) -> None:
        self._program = program
        self._faults = faults
        self._expectations = Expectations(program, faults)
        self._restarts = Counter(step.target for step in program.steps if isinstance(step, Kill))
        self._deposits: dict[int, Deposit] = {}
        """The deposits that the steps so far have caused."""
        self._latest: dict[str, Statement] = {}
        self._answered: set[int] = set()
        self._reported: set[str] = set()

    def check(self, step: Reading, outcome: Outcome) -> Iterator[Violation]:
        self._deposits = {each.id: each for each in deposits_until(self._program, step.id)}
        if outcome.error:
            if outcome.error not in (errors := self._errors()):
                allowed = " or ".join(["the statement", *sorted(errors)])
                message = f"an account raised {outcome.error}; allowed: {allowed}. {outcome.text}"
                yield Violation("error", step.id, message, outcome.error)
            return
        self._answered.add(step.id)
        names = audited(self._program, step) if isinstance(step, Audit) else [step.target]
        for name, message in self._problems(step, dict(zip(names, outcome.statements, strict=True))):
            if message not in self._reported:  # later statements repeat what an earlier one has shown
                self._reported.add(message)
                yield Violation("deposit", step.id, message, name)

    def _problems(self, step: Reading, statements: dict[str, Statement]) -> Problems:
        earlier, self._latest = self._latest, self._latest | statements
        for name, statement in statements.items():
            yield from self._check_entries(name, statement)
            if name in earlier and statement.entries[: len(earlier[name].entries)] != earlier[name].entries:
                yield "forgotten", f"{name} had the entries {earlier[name].entries}, and later {statement.entries}"
        if isinstance(step, Audit):
            yield from self._check_settled()
        for name in statements:
            yield from self._check_sent(name)
            yield from self._check_order(name)
            yield from self._check_receipts(name)
        total = sum(each.balance for each in statements.values())
        opening = OPENING_BALANCE * len(statements)
        if isinstance(step, Audit) and total != opening and not any(map(self._failures, self._deposits.values())):
            yield "sum", f"the balances add up to {total}, not {opening}"

    # --- statements ---------------------------------------------------------------------------------------------------

    def _sent(self, name: str) -> list[int]:
        return [deposit for deposit, amount in self._latest[name].entries if amount < 0]

    def _received(self, name: str) -> list[int]:
        return [deposit for deposit, amount in self._latest[name].entries if amount > 0]

    def _check_entries(self, name: str, statement: Statement) -> Problems:
        for (number, amount), count in Counter(statement.entries).items():
            deposit = self._deposits.get(number)
            right = () if deposit is None else ((deposit.sender, -deposit.amount), (deposit.receiver, deposit.amount))
            if not amount:
                yield "changed", f"{deposit} carried a task's result, of which its sender now has another value"
            elif (name, amount) not in right:
                yield "wrong", f"{name} has booked {amount} for {deposit or f'the unknown deposit {number}'}"
            elif count > 1:
                yield "doubled", f"{deposit} is doubled: {name} has booked it {count} times"
        if statement.balance != OPENING_BALANCE + sum(amount for _, amount in statement.entries):
            yield "wrong", f"{name} has the balance {statement.balance}, but the entries {statement.entries}"

    def _check_sent(self, name: str) -> Problems:
        """An account has run the driver's earlier calls, and has forwarded a part of what it has received."""
        sent = self._sent(name)
        received = self._received(name)
        for deposit in self._deposits.values():
            if deposit.sender != name or deposit.id in sent:
                continue
            may_fail = self._faults.head_faults or any(map(self._failures, deposits_of(deposit.step)))
            if deposit.hop:
                due = deposit.id - 1 in received and not may_fail
            else:
                due = deposit.step.id in self._answered or not may_fail
            if due:
                yield "lost", f"{deposit} is lost: {name} has not sent it"

    def _check_settled(self) -> Problems:
        for deposit in self._deposits.values():
            sent = deposit.id in self._sent(deposit.sender)
            received = deposit.id in self._received(deposit.receiver)
            if sent and not received and not self._failures(deposit):
                yield "lost", f"{deposit} is lost: it was sent, and has not arrived"
            elif received and not sent and not self._may_give_up(deposit.sender):
                yield "unpaid", f"{deposit} has arrived, but {deposit.sender} has not paid it"

    def _check_order(self, name: str) -> Problems:
        own = [each for each in dict.fromkeys(self._sent(name)) if each in self._deposits]
        own = [each for each in own if not self._deposits[each].hop]
        if own != sorted(own):
            yield "reordered", f"{name} has run the driver's transfers out of order: it has sent the deposits {own}"
        for sender in self._latest:
            sent = dict.fromkeys(self._sent(sender))
            received = dict.fromkeys(self._received(name))
            left = [each for each in sent if each in received]
            arrived = [each for each in received if each in sent]
            if left != arrived:
                yield "reordered", f"{sender} has sent the deposits {left}, and {name} has received them as {arrived}"

    def _check_receipts(self, name: str) -> Problems:
        """A receipt is the answer to a deposit, so each later statement of the receiver has the entry that it names."""
        entries = self._latest[name].entries
        for deposit in self._deposits.values():
            if deposit.receiver == name and deposit.sender in self._latest:
                position = self._latest[deposit.sender].receipts.get(deposit.id)
                if position is not None and entries[position : position + 1] != ((deposit.id, deposit.amount),):
                    yield "receipt", f"the receipt of {deposit} names entry {position}, where {name} does not have it"
            elif deposit.sender == name and deposit.id not in self._latest[name].receipts:
                if self._has_read_receipt(deposit) and not self._errors():
                    yield "receipt", f"{name} has not got the receipt of {deposit}"

    def _has_read_receipt(self, deposit: Deposit) -> bool:
        step = deposit.step
        if deposit.hop or not isinstance(step, Transfer) or step.receipts == "drop":
            return False
        later = (each for each in self._program.steps if each.id > step.id and each.id in self._answered)
        return step.receipts == "wait" or any(
            isinstance(each, Audit) or (isinstance(each, Collect) and each.target == step.target) for each in later
        )

    # --- excuses ------------------------------------------------------------------------------------------------------

    def _may_give_up(self, name: str) -> bool:
        """Whether a call may have been interrupted so often that it fails without effect."""
        faults = self._faults
        crashes = faults.worker_kills + faults.node_deaths + faults.silences + faults.drains - faults.simultaneous
        return crashes + self._restarts[name] >= CRASHES_FATAL

    def _failures(self, deposit: Deposit) -> set[str]:
        """The errors with which a deposit may fail although both accounts live."""
        faults = self._faults
        payment = deposit.payment
        errors = {CRASHED} if self._may_give_up(deposit.sender) or self._may_give_up(deposit.receiver) else set()
        stored = self._expectations.is_stored(payment.padding)
        if faults.may_lose_all_copies and (stored or payment.via != "value"):
            errors.update((OWNER_DIED, LOST, NOT_REBUILT))
        if stored:
            if faults.corruptions:
                errors.update([LOST, NOT_REBUILT])
            if faults.disk_full:
                errors.update(NO_ROOM)
        return errors

    def _errors(self) -> set[str]:
        """What a reading may raise. An account passes on the errors of those that it waits for."""
        faults = self._faults
        errors = {NO_HEAD} if faults.head_faults else set()
        for step in self._program.steps:
            if isinstance(step, Account):
                may_not_open = any(map(self._failures, deposits_of(step))) or (faults.head_faults and step.payments)
                if may_not_open or self._expectations.may_lose_state(self._restarts[step.payer]):
                    errors.add(ACTOR_DIED)
                errors.update([CRASHED] * self._may_give_up(step.payer))
            elif isinstance(step, Transfer) and step.receipts == "keep" and faults.may_lose_all_copies:
                errors.add(OWNER_DIED)  # A kept receipt stays with the former process's node and its record replica.
        return errors.union(*map(self._failures, self._deposits.values()))
