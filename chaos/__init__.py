"""The first name of `ftray.chaos`, which others may take too. Programs that use it go on working.

PYTEST_DONT_REWRITE, for the reason that `ftray` gives.
"""
