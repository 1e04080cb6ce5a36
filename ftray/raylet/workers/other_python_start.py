"""The script with which `other_python.py` starts a worker in a new interpreter.

Role: shell. It imports the node's ftray, whichever one that interpreter has, and puts the node's packages behind the
interpreter's own. Any Python 3 may run it, and learn that it has the wrong version.
"""

from __future__ import annotations

import json
import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec


def main() -> None:
    version, home, first, last, variables = json.loads(sys.argv.pop(1))
    own = ".".join(map(str, sys.version_info[:2]))
    if own != version:
        sys.exit(f"py_executable starts Python {own}, but the cluster runs {version}: name an interpreter of {version}")
    os.environ.update(variables)
    here = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = dict.fromkeys([*first, *(path for path in sys.path if path != here), *last])
    if "ftray" not in sys.modules:
        spec = PathFinder.find_spec("ftray", [home])
        assert spec is not None and spec.loader is not None
        sys.modules["ftray"] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules["ftray"])
    import_module("ftray.raylet.workers.other_python").main()


if __name__ == "__main__":
    main()
