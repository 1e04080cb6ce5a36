"""Process workers: the workers of a pool, an executor or joblib that `multiprocessing` starts on the program's machine.

They inherit what the original's workers would, and need no session (docs/internals/pools.md).
"""
