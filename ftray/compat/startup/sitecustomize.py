"""Installs the alias as an interpreter starts, then runs the `sitecustomize` that this file hides.

Any Python that an aliased program starts runs this file, also an old one or one without ftray. Those are left alone.
"""

import os
import sys

_FOLDER = os.path.dirname(os.path.abspath(__file__))
_FTRAY_PARENT = os.path.dirname(os.path.dirname(os.path.dirname(_FOLDER)))
_OLDEST_PYTHON = (3, 14)


def _install():
    # type: () -> None
    from importlib.machinery import PathFinder

    try:
        import ftray
    except ImportError:
        if PathFinder.find_spec("msgspec") is None or PathFinder.find_spec("trio") is None:
            return
        sys.path.append(_FTRAY_PARENT)  # a checkout that is not installed
        try:
            import ftray
        finally:
            sys.path.pop()
    import ftray.compat

    ftray.compat.install()


def _run_hidden():
    # type: () -> None
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if getattr(error, "name", __name__) != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


sys.path[:] = [path for path in sys.path if os.path.abspath(path) != _FOLDER]
try:
    if sys.version_info >= _OLDEST_PYTHON and "ftray.compat.install" in os.environ.get("FTRAY_SETUP_HOOKS", ""):
        _install()
finally:
    _run_hidden()
