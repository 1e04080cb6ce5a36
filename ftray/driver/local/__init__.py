"""`ftray.init(local_mode=True)`: tasks and actors run serially in this process, when they are called.

For debugging: breakpoints, `print` and profilers work in tasks as in any function, and the execution order is
deterministic. The public API behaves as in a normal session: values are copied, errors are raised at `get`, and actors
have names and state.

It uses a normal `Core` whose components do the work themselves instead of contacting other processes.

- `session.py`: builds and starts it
- `core.py`: the core, and the context that a task sees
- `control.py`: the GCS tables, without a server
- `calls.py`: one call, from arguments to return values
- `items.py`: generators, which advance as they are read
- `actors.py`, `loops.py`: actors, and the event loops of async actors
"""
