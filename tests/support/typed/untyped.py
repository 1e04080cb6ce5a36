"""Programs without types are right whatever they do."""
# mypy: disable-error-code="no-untyped-def,no-untyped-call,untyped-decorator"
# pyright: standard

from __future__ import annotations

import ftray


@ftray.remote
def add(a, b=0):
    return a + b


@ftray.remote(num_returns=2)
def halves(text):
    return text[:1], text[1:]


@ftray.remote
def countdown(start):
    yield from range(start, 0, -1)


@ftray.remote(num_cpus=1)
def tree(depth):
    if depth == 0:
        return []
    branches = [tree.remote(depth - 1) for _ in range(2)]
    return [*ftray.get(branches), ftray.get(tree.remote(0))]


@ftray.remote
class Account:
    def __init__(self, balance):
        self.balance = balance

    def deposit(self, amount):
        self.balance += amount
        return self.balance


three = ftray.put(3)
print(ftray.get(add.remote(add.remote(1, 2), b=three)) + 1)
left, right = halves.remote("ab")
for ref in countdown.remote(3):
    print(ftray.get(ref) + 1)
print(ftray.get(next(countdown.remote(three))) + 1)
account = Account.options(max_restarts=1).remote(balance=three)
print(sum(ftray.get([account.deposit.remote(n) for n in (1, 2)])))
print(ftray.get(ftray.remote(max).remote(1, 2)) + ftray.get(ftray.remote(len).remote(ftray.put([1]))))
