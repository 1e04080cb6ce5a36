"""The option that names a folder with certificates of the user's own.

Role: shell. It does not import `ssl`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

TLS_DIR_VARIABLE = "FTRAY_TLS_DIR"
CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.crt", "tls.crt", "tls.key"
"""The names of the files, which are those in a Kubernetes TLS Secret."""


def tls_dir_of(session: Mapping[str, Any] | None = None, environ: Mapping[str, str] = os.environ) -> str:
    """The absolute path of FTRAY_TLS_DIR, or else the folder of a local node's session; '' without one."""
    given = environ.get(TLS_DIR_VARIABLE, "")
    return os.path.abspath(given) if given.strip() else str((session or {}).get("tls_dir", ""))
