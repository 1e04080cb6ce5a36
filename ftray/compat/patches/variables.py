"""Ray's environment variables that select a cluster. An FTRAY_ variable takes precedence over them."""

from __future__ import annotations

import functools
import os
import sys
from typing import Any

_HTTP = ("http://", "https://")


def honour_in_init(lifecycle: Any) -> None:
    own = lifecycle.init

    @functools.wraps(own)
    def init(address: str | None = None, **options: Any) -> Any:
        named = os.environ.get("RAY_ADDRESS", "").strip()
        if address in (None, "auto") and os.environ.get("FTRAY_ADDRESS"):
            return own(None, **options)
        # A URL is meant for the jobs API.
        if named and not named.startswith(_HTTP) and address in (None, "auto") and not options.get("local_mode"):
            try:
                return own(named, **options)
            except Exception as error:
                error.add_note(f"The address {named!r} is from RAY_ADDRESS. It must be that of an ftray cluster.")
                raise
        return own(address, **options)

    lifecycle.init = init
    lifecycle.CLIENT_SCHEMES["ray"] = "ftray"
    vars(sys.modules["ftray"]).pop("init", None)


def honour_in_job_client(client: Any) -> None:
    own = client.find_servers

    def find_servers(address: str | None, *args: Any, **options: Any) -> Any:
        if not any((address, os.environ.get("FTRAY_API_SERVER_ADDRESS"), os.environ.get("FTRAY_ADDRESS"))):
            address = os.environ.get("RAY_API_SERVER_ADDRESS") or os.environ.get("RAY_ADDRESS")
        return own(address, *args, **options)

    client.find_servers = find_servers
