"""Decides whether one of Ray's libraries may be loaded.

Role: pure. The libraries use private names of Ray's core, which change between releases. A version that
`tests/external/libraries` has passed with loads at once. Any other loads, with a warning, if `used_names.py` finds none
missing.
"""

from __future__ import annotations

from collections.abc import Sequence

TESTED_VERSIONS = ("2.56.1", "2.57.1", "2.58.2", "2.59.0", "2.60.0", "2.61.0")

SUPPORTED = {"tune": "tune", "train": "train", "air": "train", "data": "data", "serve": "serve", "rllib": "rllib"}
"""Library -> the extra of Ray's package that installs its dependencies."""
UNSUPPORTED = {"llm": ("Ray's LLM library", "run the model in actors or in Serve's deployments")}
"""The title of each unsupported library, and an alternative to it."""
LIBRARIES = (*SUPPORTED, *UNSUPPORTED)


def refusal(library: str, installed_version: str | None, missing: Sequence[str] = ()) -> str | None:
    """Why `ray.<library>` cannot be loaded, or None if it can. `installed_version` is None without Ray."""
    if library in UNSUPPORTED:
        title, alternative = UNSUPPORTED[library]
        return f"ray.{library} is not available: {title} does not run on ftray. Use Ray for it, or {alternative}"
    if installed_version is None:
        return f"ftray loads ray.{library} from an installed Ray, but Ray is not installed. {_advice(library)}"
    if missing:
        return (
            f"ray.{library} of the installed Ray {installed_version} is not supported: it uses names of Ray's core "
            f"that ftray lacks: {', '.join(missing)}. {_advice(library)}"
        )
    return None


def warning(library: str, installed_version: str) -> str:
    """The warning for a version of Ray that is not tested, but loads."""
    return (
        f"ray.{library} of the installed Ray {installed_version} is not tested on ftray. Every name of Ray's core that "
        f"it uses exists, but may behave differently. Tested are {', '.join(TESTED_VERSIONS)}. {_advice(library)}"
    )


def _advice(library: str) -> str:
    return f"On each node, run: pip install 'ray[{SUPPORTED[library]}]=={TESTED_VERSIONS[-1]}'"
