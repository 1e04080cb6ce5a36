"""The seed with which workers hash strings and bytes, and its spelling in `PYTHONHASHSEED`.

Role: pure. Python reads the seed only when it starts. So a node is launched with the likely seed, and its workers
inherit that by forking. A node whose cluster has another one replaces its fork server. The workers of a runtime
environment with another one start new interpreters.

Rejected: a random seed for each cluster, or one derived from its token. A node would learn it only after its start, and
checkpoints and backups would be used under another seed than they were written with.
"""

from __future__ import annotations

SEED_VARIABLE = "PYTHONHASHSEED"
DEFAULT_SEED = 0
RANDOM_SEED = -1
"""Stands for `random`, with which each new interpreter draws a seed."""
SEED_MAX = (1 << 32) - 1


def parse_seed(text: str | None, default: int) -> int:
    """Reads a value of the variable. As in Python, an empty one counts as unset. Raises ValueError."""
    if not text:
        return default
    if text == "random":
        return RANDOM_SEED
    digits = text.lstrip().removeprefix("+")
    if not (digits.isascii() and digits.isdigit() and len(digits) < 100 and int(digits) <= SEED_MAX):
        raise ValueError(f'{SEED_VARIABLE} must be a whole number from 0 to {SEED_MAX} or "random", not {text!r:.80}')
    return int(digits)


def format_seed(seed: int) -> str:
    return "random" if seed == RANDOM_SEED else str(seed)
