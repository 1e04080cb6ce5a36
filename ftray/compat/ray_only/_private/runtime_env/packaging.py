"""The packages of runtime environments.

NeMo-RL reloads this module to make the next session upload its folder again, which ftray does anyway.
"""

from __future__ import annotations


def parse_uri(pkg_uri: str) -> tuple[str, str]:
    """Splits a URI into its scheme and the rest. Raises ValueError for a local path, which Serve's configs refuse."""
    scheme, separator, name = pkg_uri.partition("://")
    if not (scheme and separator):
        raise ValueError(f"{pkg_uri!r} is not a URI, since it has no scheme")
    return scheme, name
