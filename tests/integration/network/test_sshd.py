"""The SSH server of the tests works, and stays inside its machine."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.machines import network
from support.sshd import HOME, USER_ID, SshClient, SshServer

pytestmark = [pytest.mark.heavy, pytest.mark.needs("namespaces", "sshd")]


def test_a_user_without_root_logs_in_and_exists_only_on_that_machine() -> None:
    accounts = Path("/etc/passwd").read_text()
    with network(2) as (laptop, host):
        SshClient(laptop).may_log_in(SshServer(host))
        assert laptop.run("ssh", "-n", host.address, "id -u; uname -n; pwd").split() == [
            str(USER_ID),
            "machine-2",
            HOME,
        ]
        assert Path("/etc/passwd").read_text() == accounts
