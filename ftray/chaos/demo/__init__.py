"""`python -m ftray.demo`: word counts over the standard library's source, exact while its processes are being killed.

Modules: `counting` (the pure computation), `job` (the ftray program, unaware of kills), `driver` (its process),
`killer` (scheduled SIGKILLs), `report` (output), `command`. A trace records where and when each attempt ran
(`ftray/chaos/trace.py`).
"""
