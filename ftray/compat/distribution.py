"""What `importlib.metadata` reports for "ray" under the alias."""

from __future__ import annotations

from importlib.metadata import Distribution
from pathlib import Path
from typing import Any

import ftray
from ftray.base.origins import FTRAY_FOLDER


class AliasDistribution(Distribution):
    def read_text(self, filename: str) -> str | None:
        if filename != "METADATA":
            return None
        return f"Metadata-Version: 2.1\nName: ray\nVersion: {ftray.__version__}\nSummary: An alias of ftray\n"

    def locate_file(self, path: Any) -> Any:
        return Path(FTRAY_FOLDER).parent / path
