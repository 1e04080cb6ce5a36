"""Ships orders, and keeps the stock in SQLite.

Fix: the same transaction records the order, and an order that is recorded changes nothing.
"""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import ftray


@ftray.remote
def ship(path, order, units):
    with closing(sqlite3.connect(path, timeout=60)) as database, database:
        if database.execute("INSERT OR IGNORE INTO shipped VALUES (?)", (order,)).rowcount:
            database.execute("UPDATE stock SET units = units - ?", (units,))


ftray.init()
with tempfile.TemporaryDirectory() as folder:
    path = Path(folder, "shop.db")
    with closing(sqlite3.connect(path)) as database:
        database.executescript(
            "CREATE TABLE shipped (id PRIMARY KEY); CREATE TABLE stock (units); INSERT INTO stock VALUES (500);"
        )
        ftray.get([ship.remote(path, order, order + 1) for order in range(12)])
        print(f"{database.execute('SELECT units FROM stock').fetchone()[0]} units are left")
