"""Durable accounts that pay each other: their source, the lines of their steps, and the deposits that these imply.

Role: logic.

An account books a deposit once when it has sent it, and once when it receives it, under the deposit's id. Its
*statement* lists these entries, so `ledger.py` can name the deposit that was lost, doubled or overtaken. A task that
counts out an amount returns another time in each attempt. If sender and receiver disagree on it, the sender books 0.

Nothing tells the driver when a deposit that nobody waits for has arrived. So an audit sends a call behind the deposits
of each pair of accounts, and relies on the caller's order. Polling would need a time limit, which faults can exceed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from chaos.programs.steps import Account, Audit, Collect, Inspect, Payment, Program, Transfer

OPENING_BALANCE = 1_000

SOURCE = f"""\
@ftray.remote(num_cpus=0, max_retries=-1)
def count_out(amount, sleep):
    time.sleep(sleep)
    return amount, time.time()


@ftray.remote(durable=True)
class Account:
    def __init__(self, step, *payments):
        report(step)
        self.balance = {OPENING_BALANCE}
        self.entries = []  # (deposit, amount), negative if this account has sent it
        self.receipts = {{}}  # deposit -> its position in the entries of the receiver
        self.kept = {{}}  # deposit -> the reference to its receipt
        self.counts = {{}}  # deposit -> the reference to the result of `count_out` that this account has sent
        self.counted = {{}}  # deposit -> that result, as this account has received it
        for payment in payments:
            self.send(**payment)

    def book(self, deposit, amount):
        self.balance += amount
        self.entries.append((deposit, amount))

    def send(self, deposit, amount, route, via="value", padding=0, sleep=0, receipt=0):
        passed = ftray.put(amount) if via == "put" else count_out.remote(amount, sleep) if via == "task" else amount
        ref = route[0].deposit.remote(deposit, passed, route[1:], via, bytes(padding), sleep, receipt)
        self.book(deposit, -amount)
        if via == "task":
            self.counts[deposit] = passed
        return ref

    def deposit(self, deposit, amount, route, via, padding, sleep, receipt):
        report(deposit)
        time.sleep(sleep)
        if via == "task":
            self.counted[deposit] = amount
            amount = amount[0]
        position = len(self.entries)
        self.book(deposit, amount)
        if route:
            self.send(deposit + 1, (amount + 1) // 2, route, via, len(padding), sleep, receipt)
        return (b"%d" % position).ljust(receipt)

    def pay(self, step, *payments, receipts="drop", sleep=0):
        report(step)
        refs = {{payment["deposit"]: self.send(**payment) for payment in payments}}
        time.sleep(sleep)
        if receipts == "wait":
            self.read_receipts(refs)
        elif receipts == "keep":
            self.kept.update(refs)
        return self.statement()

    def collect(self, step):
        report(step)
        refs, self.kept = self.kept, {{}}
        self.read_receipts(refs)
        return self.statement()

    def read_receipts(self, refs):
        for deposit, ref in refs.items():
            self.receipts[deposit] = int(ftray.get(ref).strip())

    def flush(self, receiver=None):
        if receiver is not None:
            for deposit, counted in ftray.get(receiver.flush.remote()).items():
                try:
                    if deposit in self.counts and ftray.get(self.counts.pop(deposit)) != counted:
                        self.book(deposit, 0)
                except ftray.exceptions.ObjectLostError:
                    pass
        return self.counted

    @ftray.method(read_only=True)
    def statement(self):
        return self.balance, list(self.entries), dict(self.receipts)


def audit(step, accounts, pairs):
    collected = [account.collect.remote(step) for account in accounts]
    ftray.wait(collected, num_returns=len(collected))  # no account waits for another from here on
    ftray.get(collected)
    for sender, receiver in pairs:
        ftray.get(sender.flush.remote(receiver))
    return ftray.get([account.statement.remote() for account in accounts])
"""


class Deposit(NamedTuple):
    id: int
    sender: str
    receiver: str
    amount: int
    hop: int
    """0 if a step has sent it. Otherwise it forwards a part of the deposit with the previous id."""
    payment: Payment
    step: Account | Transfer

    def __str__(self) -> str:
        return f"deposit {self.id} ({self.amount} from {self.sender} to {self.receiver}, step {self.step.id})"


def deposits_of(step: Account | Transfer) -> Iterator[Deposit]:
    ids = iter(step.children)
    for payment in step.payments:
        sender = step.payer
        amount = payment.amount
        for hop, receiver in enumerate(payment.route):
            yield Deposit(next(ids), sender, receiver, amount, hop, payment, step)
            sender = receiver
            amount = (amount + 1) // 2


def deposits_until(program: Program, end: int) -> list[Deposit]:
    """The deposits that the steps up to and including `end` cause."""
    steps = (step for step in program.steps if isinstance(step, Account | Transfer) and step.id <= end)
    return [deposit for step in steps for deposit in deposits_of(step)]


def audited(program: Program, audit: Audit) -> list[str]:
    return [step.payer for step in program.steps if isinstance(step, Account) and step.id < audit.id]


def expected_balances(program: Program, audit: Audit) -> list[int]:
    balances = dict.fromkeys(audited(program, audit), OPENING_BALANCE)
    for deposit in deposits_until(program, audit.id):
        balances[deposit.sender] -= deposit.amount
        balances[deposit.receiver] += deposit.amount
    return list(balances.values())


def payment_arguments(step: Account | Transfer) -> Iterator[str]:
    for first in deposits_of(step):
        if not first.hop:
            payment = first.payment
            how = {
                "via": payment.via != "value" and f'"{payment.via}"',
                "padding": payment.padding,
                "sleep": payment.sleep_ms / 1000,
                "receipt": payment.receipt_bytes,
            }
            given = "".join(f", {key}={value}" for key, value in how.items() if value)
            yield f"dict(deposit={first.id}, amount={payment.amount}, route=[{', '.join(payment.route)}]{given})"


def line_of(program: Program, step: Transfer | Collect | Inspect | Audit) -> str:
    if isinstance(step, Audit):
        deposits = sorted(deposits_until(program, step.id), key=lambda each: each.hop)
        pairs = dict.fromkeys((each.hop, f"({each.sender}, {each.receiver})") for each in deposits)
        lists = f"[{', '.join(audited(program, step))}], [{', '.join(pair for _, pair in pairs)}]"
        return f"probe.audit({step.id}, lambda: audit({step.id}, {lists}))"
    if isinstance(step, Transfer):
        how = [f'receipts="{step.receipts}"'] if step.receipts != "drop" else []
        if step.sleep_ms:
            how.append(f"sleep={step.sleep_ms / 1000}")
        call = f"{step.target}.pay.remote({', '.join([str(step.id), *payment_arguments(step), *how])})"
        if step.background:
            return call
    elif isinstance(step, Collect):
        call = f"{step.target}.collect.remote({step.id})"
    else:
        call = f"{step.target}.statement.remote()"
    return f"probe.statement({step.id}, lambda: ftray.get({call}))"
