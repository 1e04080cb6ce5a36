"""Random programs, autoscaling and large clusters in the simulator, and the invariants that they must keep.

`runner.run_scenario` runs a random program under faults and judges it. `runner.simulate` runs a hand-written function
as the driver. Both need the `sim` extra.
"""
