"""Reads how busy the machine's GPUs are: from NVIDIA's management library, or from the files of AMD's driver.

Role: shell. Every call may block on the driver. Only nodes that have GPUs import it.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ftray.raylet.session.gpus import open_nvml

Reader = Callable[[], list[float]]
"""Returns the load of each device that tells it, from 0 to 100."""


def open_reader(amd: bool, root: str = "/") -> Reader | None:
    """Opens a reader of the GPUs' load; None if the machine cannot report it. `root` contains `/sys` and `/usr`."""
    if amd:
        files = sorted(Path(root).glob("sys/class/drm/card[0-9]*/device/gpu_busy_percent"))
        return partial(_read_amd, files) if files else None
    try:
        nvml, handles = open_nvml(Path(root))
        return partial(_read_nvidia, nvml.nvmlDeviceGetUtilizationRates, handles) if handles else None
    except OSError, AttributeError:
        return None


def _read_nvidia(get_rates: Callable[..., int], handles: list[ctypes.c_void_p]) -> list[float]:
    rates = (ctypes.c_uint * 2)()  # of the processor, and of its memory
    return [float(rates[0]) for handle in handles if not get_rates(handle, rates)]


def _read_amd(files: list[Path]) -> list[float]:
    loads = []
    for file in files:
        with contextlib.suppress(OSError, ValueError):  # A suspended device refuses.
            loads.append(float(int(file.read_bytes())))
    return loads
