"""joblib on ftray: `register_ftray()`, then `joblib.parallel_config(backend="ftray")`.

Role: names; joblib is imported on the first call. The backend is in `backend.py`.
"""

from __future__ import annotations

import sys


def register_ftray() -> None:
    """Registers the joblib backend "ftray": `with joblib.parallel_config(backend="ftray"): ...`.

    Calls then run on `n_jobs` CPUs; this backend's default, `n_jobs=-1`, uses the whole machine, or the cluster of the
    session. Calls are tasks on a cluster, and with options of `@ftray.remote`:
    `parallel_config(backend="ftray", remote_args={"num_gpus": 1})`.

    On one machine this starts a process that makes the workers' imports in advance, so call it early.

    Raises ImportError when joblib is not installed.
    """
    _register("ftray")


def register_ray() -> None:
    """Like `register_ftray`, and also registers the name "ray" for programs ported from Ray."""
    _register("ftray")
    _register("ray")


def _register(name: str) -> None:
    try:
        from joblib import register_parallel_backend
    except ImportError as error:
        raise ImportError("ftray.util.joblib needs joblib: pip install joblib") from error

    from ftray.util.joblib.backend import FtrayBackend
    from ftray.util.joblib.template import start_template

    register_parallel_backend(name, FtrayBackend)
    start_template(FtrayBackend()._prepare_worker_env(sys.maxsize))  # noqa: SLF001 (One thread each, as with `n_jobs=-1`.)


__all__ = ["register_ftray", "register_ray"]
