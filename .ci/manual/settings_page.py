"""The page of settings, from the fields of `Config` and their docstrings."""

from __future__ import annotations

from manual import markup
from manual.introspection import fields

from ftray.base.config import NODE_SETTINGS, Config

INTRODUCTION = """\
Most programs need none of these settings. To change one, set the variable `FTRAY_<NAME>`, in upper case, for the
process that starts the cluster, or pass `_system_config` to the `ftray.init()` that starts it:

```sh
FTRAY_TASK_MAX_RETRIES=10 ftray start --head
```

```py
ftray.init(_system_config={"task_max_retries": 10})
```

Values are plain numbers, in the unit that the name gives. A switch is on at 1 and off at 0. The settings are read
once, and apply to the whole cluster. `init` and `ftray start` warn of a misspelt variable, and of a value that
differs from that of the cluster that they join. [Other environment variables](sessions.md#environment-variables)
name addresses and folders."""


def _default(name: str, value: float) -> str:
    if "bytes" in name and value:
        for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
            if value % size == 0:
                return f"{value // size} {unit}"
    return f"{value:,}"


def page() -> str:
    defaults = Config()
    own = ", ".join(f"`{name}`" for name in NODE_SETTINGS.values())
    rows = [
        (f"`{each.name}`", _default(each.name, getattr(defaults, each.name)), markup.inline(each.docstring))
        for each in sorted(fields(Config), key=lambda each: each.name)
    ]
    blocks = [
        INTRODUCTION,
        f"Some settings describe a machine, so a node that joins with a value of its own keeps it:\n{own}.",
        markup.table(("setting", "default", "meaning"), rows),
    ]
    return markup.document("Settings", "the docstrings in ftray/base/config.py", blocks)
