"""Coverage-guided fuzzing of our own parsers: `python -m property_tests.fuzz`. `targets.py` has them all."""
