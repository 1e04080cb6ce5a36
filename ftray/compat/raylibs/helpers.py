"""Small functions that Ray's libraries import from modules which cannot be loaded.

Ray's versions of these modules need its compiled core, report usage, or ask a cloud's metadata service.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Mapping
from typing import Any, NoReturn

import ftray
from ftray.ids import BUNDLE

NUMBERS = re.compile(r"0x[0-9a-fA-F]+|\d+")
"""Matches the numbers that Train ignores when it groups its workers' errors."""


def do_nothing(*args: Any, **kwargs: Any) -> None:
    """Replaces the functions that record usage, or mark definitions for Ray's own tools."""


def never() -> bool:
    return False


class _TagKeys:
    """The keys of usage statistics. Any name will do, since nothing is recorded."""

    def __getattr__(self, name: str) -> str:
        if name.startswith("_"):
            raise AttributeError(name)
        return name

    def Value(self, name: str) -> str:
        return name


TAG_KEYS = _TagKeys()


class ClientObjectRef:
    """Exists for `isinstance`: there is no Ray Client."""


def refuse_tpus(*args: Any, **kwargs: Any) -> NoReturn:
    raise NotImplementedError("ftray does not reserve TPU slices: remove `use_tpu` from the ScalingConfig, or use Ray")


def tpu_slice_of(node: Mapping[str, Any]) -> str | None:
    name: str | None = node.get("Labels", {}).get("ray.io/tpu-slice-name")
    return name


def is_ipv6(host: str) -> bool:
    return ":" in host


def localhost_ip() -> str:
    return "127.0.0.1"


def all_interfaces_ip() -> str:
    return "0.0.0.0"


def documentation_version() -> str:
    """The version of Ray's documentation to which the links in Ray's messages point."""
    return f"releases-{ftray.__version__}"


def refuse_haproxy(*args: Any, **kwargs: Any) -> NoReturn:
    raise NotImplementedError("ftray runs only Serve's own proxy: unset RAY_SERVE_ENABLE_HA_PROXY, or use Ray")


def build_address(host: str, port: int | str) -> str:
    return f"[{host}]:{port}" if is_ipv6(host) else f"{host}:{port}"


def find_free_port(family: socket.AddressFamily = socket.AF_INET) -> int:
    with socket.socket(family) as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


def fits_a_bundle(needs: Mapping[str, float], bundles: Iterable[Mapping[str, float]]) -> bool:
    return any(all(name == BUNDLE or amount <= each.get(name, 0) for name, amount in needs.items()) for each in bundles)


def refuse_memory_info(*args: Any, **kwargs: Any) -> NoReturn:
    """Data asks after each execution, and leaves spilling out of its statistics if that fails."""
    raise NotImplementedError("this would query every node: use `ftray memory` instead")
