"""Finds out which files of a folder git ignores.

Role: shell. In a repository, git answers. The ignore files are read here only where it cannot: outside a repository,
inside a folder that it ignores, on a machine without git, and in a repository that it refuses, such as another user's.

Rules:
- A folder that the user has named is sent even if git ignores it. Only the `.gitignore` files inside it then count.
- Git must run no command of the repository's configuration, which may have come with a downloaded archive.

Rejected: `git status` (it runs the repository's filters); overriding `safe.directory` (git refuses for a reason).
"""

from __future__ import annotations

import os
import subprocess
import unicodedata
from pathlib import Path
from typing import NamedTuple

from ftray.base.token_variables import child_environment
from ftray.driver.ignoring import Rules, left_out, lines_of

PATTERN_BYTES_MAX = 1 << 20
"""Size limit of an ignore file. Without it, a binary file would be compiled line by line."""
GIT_TIMEOUT_S = 60.0
_OF_ANOTHER_REPOSITORY = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
"""Git sets these for hooks, which may upload any folder."""


class GitIgnores(NamedTuple):
    """What git ignores in one folder. All paths are absolute and without links. Methods raise OSError."""

    answer: frozenset[str] | None = None
    """The files and folders that git has listed, if it was asked."""
    rules: tuple[Rules, ...] = ()
    """The ignore files that git has not read."""

    def ignores(self, path: str, is_dir: bool) -> bool:
        if self.answer and _composed(path) in self.answer:
            return True
        return bool(self.rules) and left_out(self.rules, path.replace(os.sep, "/"), is_dir)

    def with_file_in(self, folder: str) -> GitIgnores:
        """Adds the folder's `.gitignore`. Git cannot read one in UTF-16, which Windows' shells write."""
        data = read_patterns(os.path.join(folder, ".gitignore"))
        if self.answer is not None and b"\0" not in data:
            return self
        return self._replace(rules=(*self.rules, _rules(folder, data)))

    def in_repository(self, folder: str) -> GitIgnores:
        """For a subfolder that is a repository or a submodule of its own."""
        inner = git_ignores(folder)
        return inner._replace(rules=(*self.rules, *inner.rules))

    def in_ignored(self, folder: str) -> GitIgnores:
        """For an ignored subfolder that is sent on request. Git lists nothing inside it, but the patterns apply."""
        return self if self.answer is None else GitIgnores(None, (*_rules_above(Path(folder)), *self.rules))


def git_ignores(folder: str) -> GitIgnores:
    """Raises OSError for an ignore file that cannot be read."""
    if (top := _top(Path(folder))) is None:
        return GitIgnores()
    if top != Path(folder) and _git(folder, "check-ignore", "--no-index", "../" + os.path.basename(folder)):
        return GitIgnores()
    listing = _git(folder, "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    if listing is not None:
        names = sorted(listing.split("\0"))
        # Git also lists a folder that no pattern matches, if it has only ignored files. Those then follow it.
        ignored = (x for x, after in zip(names, (*names[1:], "")) if not (x.endswith("/") and after.startswith(x)))
        return GitIgnores(frozenset(_composed(os.path.normpath(os.path.join(folder, name))) for name in ignored))
    rules = _rules_above(Path(folder))
    below_top = [each for each in (Path(folder), *Path(folder).parents) if top in each.parents]
    return GitIgnores(None, () if any(left_out(rules, each.as_posix(), True) for each in below_top) else rules)


def read_patterns(path: str | Path) -> bytes:
    """The content of an ignore file; empty if there is none. Raises OSError."""
    if not os.path.isfile(path):
        return b""
    try:
        with open(path, "rb") as file:
            data = file.read(PATTERN_BYTES_MAX + 1)
    except FileNotFoundError:
        return b""
    if len(data) > PATTERN_BYTES_MAX:
        raise OSError(0, f"patterns of more than {PATTERN_BYTES_MAX:,} bytes", os.fspath(path))
    return data


def _git(folder: str, *arguments: str) -> str | None:
    """Git's output. None if git is missing, fails or warns, as it does when it skips an ignore file."""
    environ = {name: text for name, text in child_environment(os.environ).items() if name not in _OF_ANOTHER_REPOSITORY}
    try:
        done = subprocess.run(
            ["git", "-C", folder, "-c", "core.fsmonitor=", *arguments],
            env={**environ, "GIT_ALLOW_PROTOCOL": ""},  # A partial clone would fetch, with a configured command.
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_TIMEOUT_S,
            check=True,
        )
    except OSError, subprocess.SubprocessError:
        return None
    return None if done.stderr else os.fsdecode(done.stdout)


def _top(folder: Path) -> Path | None:
    return next((each for each in (folder, *folder.parents) if os.path.lexists(each / ".git")), None)


def _rules_above(folder: Path) -> tuple[Rules, ...]:
    """The patterns that apply in a folder of a repository, apart from those of its own `.gitignore`."""
    top = _top(folder) or folder
    default = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git", "ignore")
    of_user = (_git(str(top), "config", "--type=path", "core.excludesFile") or "").strip() or default
    # In a submodule or a worktree, `.git` is a file that names the real folder.
    git_dir = top / (os.fsdecode(read_patterns(top / ".git")).removeprefix("gitdir:").strip() or ".git")
    git_dir /= os.fsdecode(read_patterns(git_dir / "commondir")).strip()
    files = [(top, top / of_user), (top, git_dir / "info" / "exclude")]
    files += [(each, each / ".gitignore") for each in reversed(folder.parents) if each.is_relative_to(top)]
    return tuple(_rules(str(base), read_patterns(path)) for base, path in files)


def _rules(folder: str, data: bytes) -> Rules:
    return Rules(os.path.join(folder, "").replace(os.sep, "/"), lines_of(data))


def _composed(path: str) -> str:
    """On macOS, git lists names in this form, whichever the disk has."""
    return path if path.isascii() else unicodedata.normalize("NFC", path)
