"""Converts values, functions, classes and exceptions to bytes and back."""

from __future__ import annotations

from ftray.serialization.pickled_names import install_aliases

install_aliases()
