"""Charges twenty orders, and records each charge on disk.

Fix: each order has its own file, so a retry writes the same charge again instead of adding one.
"""

import tempfile
from pathlib import Path

import ftray


@ftray.remote
def charge(ledger, order, cents):
    with open(ledger / f"{order}.txt", "w") as file:
        file.write(f"{order} {cents}\n")


ftray.init()
with tempfile.TemporaryDirectory() as folder:
    ledger = Path(folder)
    ftray.get([charge.remote(ledger, order, 100 + order) for order in range(20)])
    charges = [line.split() for path in ledger.glob("*.txt") for line in path.read_text().splitlines()]
print(f"charged {sum(int(cents) for _, cents in charges)} cents")
