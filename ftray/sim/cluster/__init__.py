"""Whole clusters on the simulated kernel: production heads, raylets, fork servers, workers and a driver.

`runner.run_scenario` runs a random program under faults and judges it. `runner.simulate` runs a hand-written function
as the driver. Both need the `sim` extra.
"""
