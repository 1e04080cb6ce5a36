"""The pure logic of memory management: limits, estimates, and the choice of a worker to kill."""
