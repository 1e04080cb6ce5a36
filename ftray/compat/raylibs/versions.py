"""Decides whether one of Ray's libraries may be loaded.

Role: pure. The libraries use private names of Ray's core, which change between releases, often without an error: a
missing answer makes a job hang or run badly. So only versions that `tests/libraries` has passed with are accepted.
"""

from __future__ import annotations

TESTED_VERSIONS = ("2.60.0",)

SUPPORTED = {"tune": "tune", "train": "train", "air": "train", "data": "data"}
"""Library -> the extra of Ray's package that installs its dependencies."""
UNSUPPORTED = {
    "serve": ("Ray Serve", "put a web framework such as FastAPI in front of actors"),
    "rllib": ("RLlib", "run environments and learners in actors"),
    "llm": ("Ray's LLM library", "run the model in actors"),
}
"""Library -> its name, and an alternative."""
LIBRARIES = (*SUPPORTED, *UNSUPPORTED)


def refusal(library: str, installed_version: str | None) -> str | None:
    """Why `ray.<library>` cannot be loaded, or None if it can. `installed_version` is None without Ray."""
    if library in UNSUPPORTED:
        title, alternative = UNSUPPORTED[library]
        return f"ray.{library} is not available: {title} does not run on ftray. Use Ray for it, or {alternative}"
    if installed_version in TESTED_VERSIONS:
        return None
    install = f"pip install 'ray[{SUPPORTED[library]}]=={TESTED_VERSIONS[-1]}'"
    if installed_version is None:
        return (
            f"ftray loads ray.{library} from an installed Ray, but Ray is not installed. On each node, run: {install}"
        )
    return (
        f"ray.{library} of the installed Ray {installed_version} is not supported: it depends on private parts of "
        f"Ray's core, and ftray is tested only with Ray {', '.join(TESTED_VERSIONS)}. On each node, run: {install}"
    )
