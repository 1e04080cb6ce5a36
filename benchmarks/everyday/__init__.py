"""The suite `everyday`: programs with pools and queues, beside the standard library and joblib.

Each program takes a `Run`, times its work with it, and checks its result. Libraries are imported inside the programs,
and `Run` only as a type, so that a worker imports only what its program needs.
"""
