"""Adds up the sales of three shops in an actor.

Fix: the actor is durable.
"""

import ftray

SALES = [(f"shop {number % 3}", number) for number in range(30)]


@ftray.remote(durable=True)
class Totals:
    def __init__(self):
        self.sold = {}

    def add(self, shop, amount):
        self.sold[shop] = self.sold.get(shop, 0) + amount

    def all(self):
        return self.sold


ftray.init()
totals = Totals.remote()
ftray.get([totals.add.remote(shop, amount) for shop, amount in SALES])
for shop, amount in sorted(ftray.get(totals.all.remote()).items()):
    print(f"{shop} sold {amount}")
