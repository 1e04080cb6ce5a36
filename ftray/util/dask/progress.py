"""The module under which pickles name `ProgressBarCallback`."""

from __future__ import annotations

from ftray.util.dask.callbacks import ProgressBarCallback

__all__ = ["ProgressBarCallback"]
