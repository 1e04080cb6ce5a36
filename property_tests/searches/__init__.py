"""Searches in the simulator that test ftray itself: `python -m property_tests.searches`, which `make sim` runs."""
