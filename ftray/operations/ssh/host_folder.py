"""The folder that `ftray up` keeps on a host; docs/reference/ssh.md lists its contents.

Role: shell. Methods raise OSError. The script `start` is the only way in which the node starts, with or without
systemd.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import ssl
import time
from pathlib import Path
from typing import Any

import msgspec

from ftray.base.wire.endpoints import split_address
from ftray.base.wire.keyring import Keyring
from ftray.operations.ssh.credential_files import read_credentials, write_credentials, write_private
from ftray.operations.ssh.messages import Credentials, Node
from ftray.raylet.session.folders import default_root, find_sessions, remove_tree
from ftray.raylet.session.own_address import is_local, listen_address

DRAIN_MS = 27_000
"""The time that a node has after SIGTERM, as in `ftray.service`."""
PARTIAL_AGE_S = 3600
"""An unfinished installation of this age has lost its command."""
CA_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem")
_OF_ONE_LOGIN = re.compile(
    r"(SSH_|XDG_SESSION_|DBUS_|KRB5CC|MOTD_).*|_|(OLD)?PWD|SHLVL|(SHELL|BASH)OPTS|E?UID|PPID|TERM|DISPLAY|NOTIFY_SOCKET"
)


def _login_variables() -> dict[str, str]:
    """What the user's login scripts have set, such as the paths of CUDA. systemd runs none of those scripts."""
    names = sorted(name for name in os.environ if name.isascii() and name.isidentifier())
    return {name: os.environ[name] for name in names if not _OF_ONE_LOGIN.fullmatch(name)}


def _trust_variables() -> dict[str, str]:
    """Lets tasks verify HTTPS with a copied OpenSSL, such as conda's, which looks for the CAs at its former place."""
    defaults = ssl.get_default_verify_paths()
    found = next(filter(os.path.isfile, CA_BUNDLES), None)
    return {"SSL_CERT_FILE": found} if found and not (defaults.cafile or defaults.capath) else {}


def listen_host(host: str) -> str:
    """Where a node listens that the others reach at `host`, which may be the outer address of a NAT."""
    address = listen_address(host)
    if is_local(address):
        return host
    return "::" if ":" in address else "0.0.0.0"


class HostFolder:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.script = path / "start"
        self.start_output = path / "start.log"
        self.start_wait = path / "start-wait"
        """While this file exists, a starting node waits only so many seconds for the heads."""
        self.tls_dir = path / "tls"
        self._gcs_dir = path / "gcs"
        self._node_file = path / "node.json"
        self._root_file = path / "session-root"

    def node(self) -> Node | None:
        try:
            return msgspec.json.decode(self._node_file.read_bytes(), type=Node)
        except FileNotFoundError, msgspec.DecodeError:
            return None

    def session(self) -> dict[str, Any] | None:
        """The session of the running node. The user's other nodes have other certificates, or another endpoint."""
        node = self.node()
        for session in find_sessions(self.session_root()):
            if session.get("tls_dir") == str(self.tls_dir) and (
                node is None or session.get("endpoint") == node.endpoint
            ):
                return session
        return None

    def session_root(self) -> str:
        try:
            return os.fsdecode(self._root_file.read_bytes())
        except FileNotFoundError:
            return default_root()

    @property
    def has_journal(self) -> bool:
        return any(self._gcs_dir.glob("*.journal"))

    def set_journal_aside(self) -> None:
        """Keeps the directory of a head that is no member under another name, since the cluster would refuse it."""
        if self.has_journal:
            self._gcs_dir.rename(self.path / f"gcs-former-{time.time_ns()}")

    def credentials(self) -> tuple[Credentials | None, int]:
        """The credentials with the latest token that this host knows, and that token's step as in `Facts`."""
        stored = read_credentials(self.path)
        session = self.session()
        if stored is None or not (session or self.has_journal):
            return stored, -1
        if session is not None:
            tokens = Keyring(bytes.fromhex(session["token"]), session["session_dir"]).read()
        else:
            tokens = Keyring(bytes.fromhex(stored.token), str(self._gcs_dir)).read()
        return msgspec.structs.replace(stored, token=tokens.in_use.hex()), tokens.step

    def store(self, node: Node, credentials: Credentials) -> None:
        if (session := self.session()) is not None:  # The token may have been rotated since it was read.
            credentials = msgspec.structs.replace(credentials, token=session["token"])
        else:
            root = {**os.environ, **node.env}.get("FTRAY_SESSION_ROOT") or default_root()
            write_private(self._root_file, os.path.abspath(root))
        write_credentials(self.path, credentials)
        write_private(self.script, self._script_text(node))
        write_private(self._node_file, msgspec.json.encode(node).decode())
        commands = os.path.dirname(node.software.python)
        link = self.path / "bin"
        if not link.is_symlink() or os.readlink(link) != commands:
            link.unlink(missing_ok=True)
            link.symlink_to(commands)

    def _script_text(self, node: Node) -> str:
        host, port = split_address(node.endpoint)
        listen = listen_host(host)
        options = {"host": listen, "port": str(port), "tls-dir": str(self.tls_dir)}
        options["token-file"] = str(self.path / "token")
        if listen != host:
            options["advertise"] = host
        if node.heads:
            options["address"] = ",".join(each.removeprefix("tcp:") for each in node.heads)
        if node.is_head:
            options |= {"gcs-dir": str(self._gcs_dir), "dashboard-host": listen}
        command = [node.software.python, "-P", "-m", "ftray.cli", "start", "--json"]
        command += ["--head"] if node.is_head else []
        command += [f"--{name}={value}" for name, value in (options | node.options).items()]
        variables = _login_variables() if node.systemd else {}
        variables |= {"FTRAY_STOP_DRAIN_MS": str(DRAIN_MS), **_trust_variables(), **node.env}
        variables["FTRAY_SESSION_ROOT"] = self.session_root()
        lines = [
            "# Starts this host's node. `ftray up` writes this file.",
            f"exec >{shlex.quote(str(self.start_output))} 2>&1",
            "cd",
            *(f"export {name}={shlex.quote(value)}" for name, value in variables.items()),
            f"wait={shlex.quote(str(self.start_wait))}",
            '[ ! -s "$wait" ] || set -- "$@" "--wait=$(cat "$wait")"',
            f'exec {shlex.join(command)} "$@"',
        ]
        return "".join(f"{line}\n" for line in lines)

    def remove_releases_except(self, python: str) -> None:
        for release in self.path.glob("releases/*"):
            with contextlib.suppress(FileNotFoundError):
                is_recent = time.time() - release.stat().st_mtime < PARTIAL_AGE_S
                is_arriving = release.name.startswith("partial-") and is_recent
                if not is_arriving and not Path(python).is_relative_to(release):
                    remove_tree(str(release))
