"""Charges twenty orders, and records each charge on disk.

Bug: a retried task appends its charge a second time.
"""

import tempfile
from pathlib import Path

import ftray


@ftray.remote
def charge(ledger, order, cents):
    with open(ledger / "charges.txt", "a") as file:
        file.write(f"{order} {cents}\n")


ftray.init()
with tempfile.TemporaryDirectory() as folder:
    ledger = Path(folder)
    ftray.get([charge.remote(ledger, order, 100 + order) for order in range(20)])
    charges = [line.split() for path in ledger.glob("*.txt") for line in path.read_text().splitlines()]
print(f"charged {sum(int(cents) for _, cents in charges)} cents")
