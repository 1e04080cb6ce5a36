"""Small functions that Ray's libraries import from modules which cannot be loaded.

Ray's versions of these modules need its compiled core, report usage, or ask a cloud's metadata service.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn


def do_nothing(*args: Any, **kwargs: Any) -> None:
    """Replaces the functions that record usage, or mark definitions for Ray's own tools."""


def never() -> bool:
    return False


def refuse_tpus(*args: Any, **kwargs: Any) -> NoReturn:
    raise NotImplementedError("ftray does not reserve TPU slices: remove `use_tpu` from the ScalingConfig, or use Ray")


def tpu_slice_of(node: Mapping[str, Any]) -> str | None:
    name: str | None = node.get("Labels", {}).get("ray.io/tpu-slice-name")
    return name


def refuse_haproxy(*args: Any, **kwargs: Any) -> NoReturn:
    raise NotImplementedError("ftray runs only Serve's own proxy: unset RAY_SERVE_ENABLE_HA_PROXY, or use Ray")


def is_ipv6(host: str) -> bool:
    return ":" in host


def build_address(host: str, port: int | str) -> str:
    return f"[{host}]:{port}" if is_ipv6(host) else f"{host}:{port}"
