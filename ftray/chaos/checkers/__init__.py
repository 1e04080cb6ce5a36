"""History checkers: they compare what clients saw with the behaviour of a single correct object.

Role: pure, and independent of ftray. The simulator, the chaos harness and user programs pass in a history and get a
verdict with reasons.
"""
