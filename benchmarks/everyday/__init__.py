"""The suite `everyday`: whole scripts with pools and queues, beside the standard library, joblib and mpire.

Each module but `rows` and `run` is an ordinary script, which imports nothing from here and prints a checksum of its
result. Its function `compute` does the parallel work with the tool that the script was written for, and each
`compute_with_SYSTEM` does the same in the natural way of another tool. `run.py` makes each system's script from these.
"""
