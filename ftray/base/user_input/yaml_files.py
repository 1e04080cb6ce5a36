"""Reads the YAML files that users write.

Role: pure. Aliases can make a short file stand for an exponentially large value, so its size is counted first.
"""

from __future__ import annotations

from typing import Any

import yaml

VALUES_MAX = 1_000_000


def load_yaml(text: str, as_written: bool = False) -> Any:
    """Parses YAML. With `as_written`, every scalar is text. Raises ValueError, also for a repeated key."""
    try:
        if (root := yaml.compose(text, yaml.SafeLoader)) is not None:
            _count(root, {})
        return yaml.load(text, yaml.BaseLoader) if as_written else yaml.safe_load(text)
    except (yaml.YAMLError, RecursionError) as error:
        raise ValueError(f"it is not valid YAML: {error}") from None


def _count(node: yaml.Node, counts: dict[yaml.Node, int]) -> int:
    """The values in a node once its aliases are expanded."""
    if node not in counts:
        counts[node] = VALUES_MAX  # What an alias inside the node itself stands for.
        parts = node.value if isinstance(node, yaml.SequenceNode) else []
        if isinstance(node, yaml.MappingNode):
            _check_keys(node)
            parts = [part for pair in node.value for part in pair]
        counts[node] = 1 + sum(_count(part, counts) for part in parts)
    if counts[node] > VALUES_MAX:
        line = node.start_mark.line + 1
        raise ValueError(f"it has more than {VALUES_MAX:,} values at line {line}, counting aliases: use fewer")
    return counts[node]


def _check_keys(mapping: yaml.MappingNode) -> None:
    lines: dict[str, int] = {}
    for key, _ in mapping.value:
        if isinstance(key, yaml.ScalarNode) and key.value != "<<":
            if key.value in lines:
                where = f"lines {lines[key.value]} and {key.start_mark.line + 1}"
                raise ValueError(f"it has the key {key.value!r:.100} twice, at {where}: delete one")
            lines[key.value] = key.start_mark.line + 1
