"""The name of `ray.cloudpickle.cloudpickle` in pickles of earlier versions of Ray."""

from __future__ import annotations

from ftray.compat.ray_only.cloudpickle.cloudpickle import __getattr__ as __getattr__
