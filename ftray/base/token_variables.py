"""Reads the cluster's token from a process's environment, and keeps it out of the environments of child processes.

Role: shell. Programs print their environment into logs and crash reports. So a process that ftray starts gets the path
of a private file with the token, and a node rewrites that file at each rotation.
"""

from __future__ import annotations

TYPE_CHECKING = False  # `init` waits for this module.
if TYPE_CHECKING:
    from collections.abc import Mapping

TOKEN_VARIABLE = "FTRAY_TOKEN"
TOKEN_FILE_VARIABLE = "FTRAY_TOKEN_FILE"
_TOKEN_CHARS_MIN = 16
"""A shorter text could be part of another variable's value by chance."""


def given_token(environ: Mapping[str, str]) -> str:
    """The text of FTRAY_TOKEN, or else of the file that FTRAY_TOKEN_FILE names. Empty if there is neither."""
    if text := environ.get(TOKEN_VARIABLE, "").strip():
        return text
    try:
        with open(environ.get(TOKEN_FILE_VARIABLE, ""), encoding="ascii") as file:
            return file.read().strip()
    except OSError, ValueError:  # The variable may have been copied from another machine.
        return ""


def without_token(variables: Mapping[str, str], *tokens: str) -> dict[str, str]:
    """The variables whose values contain none of these tokens."""
    texts = [each.strip().lower() for each in tokens if len(each) >= _TOKEN_CHARS_MIN]
    return {name: value for name, value in variables.items() if not any(text in value.lower() for text in texts)}


def child_environment(environ: Mapping[str, str], token: str = "") -> dict[str, str]:
    """The environment without FTRAY_TOKEN, and without its value or `token` under any other name."""
    kept = without_token(environ, environ.get(TOKEN_VARIABLE, ""), token)
    kept.pop(TOKEN_VARIABLE, None)
    return kept
