"""The scheduling oracle: it runs programs on a simulated cluster, and judges in virtual time who waited and why.

`kinds.py` draws a program, `runner.py` runs it and returns a `Record`, and `judge.py` judges the record. The oracle
reads no state of the scheduler, so it can judge any policy.
"""
