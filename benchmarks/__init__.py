"""All benchmarks, with one runner and one report. `make bench` runs them; they are not in the wheel.

Each sub-package is a suite. Its `rows.py` declares the rows, and `catalog.py` lists the suites. `runner.py` measures a
row in child processes, and `report.py` shows the results. To add a benchmark, write its program and declare its row.

Rule: a `rows.py` names its programs instead of importing them. So only the child that runs a program needs that
program's libraries.
"""
