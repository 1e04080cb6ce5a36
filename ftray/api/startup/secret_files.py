"""Recognises the files that an upload leaves out as secrets: `.env*`, private keys and ftray's tokens.

Role: pure.
"""

from __future__ import annotations

import re

_NAME = re.compile(
    r"\.env.*|id_(?:rsa|dsa|ecdsa|ed25519)(?:_sk)?|.*\.(?:key|p12|pfx|ppk|jks)", re.IGNORECASE | re.DOTALL
)
_PRIVATE_KEY = re.compile(
    rb"PRIVATE KEY(?: BLOCK)? ?-{4,5}(?:\s|\\[rn])++(?:[\w-]+: [^\n\\]*+(?:\s|\\[rn])++)*+[A-Za-z0-9+/]{40}"
)
"""A header of PEM, OpenSSH or OpenPGP that a key follows, also inside JSON or YAML. Text may mention the header."""
_TOKEN_SETTING = re.compile(rb"FTRAY_TOKEN=[\"']?[0-9a-fA-F]{32}")
_TOKEN = re.compile(rb'\s*[0-9a-fA-F]{32,256}\s*|\["[A-Za-z0-9+/=]{40,100}",.{0,200}\]')
"""The content of a file `token`, or of the file `tokens.1` that a rotation writes."""


def has_secret_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def has_secret_content(name: str, data: bytes, token: bytes) -> bool:
    """`token` is the text of the sender's token, or empty.

    Modules and binary files never count. The program needs them, and libraries contain keys for their self-tests.
    """
    if name.endswith(".py") or b"\0" in data[:1024]:
        return False
    return bool(
        _PRIVATE_KEY.search(data)
        or _TOKEN_SETTING.search(data)
        or ("token" in name.lower() and _TOKEN.fullmatch(data))
        or (len(token) >= 32 and token in data)
    )
