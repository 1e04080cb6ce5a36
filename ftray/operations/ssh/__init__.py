"""Clusters on machines that are reached by SSH: what `ftray up` and `ftray down` do for a file with `[ssh]`.

| where it runs | modules |
| --- | --- |
| the user's machine | `bring_up` and `take_down` drive a `fleet` of `connection`s, with `plan`, `bundle` and `record` |
| each host | `bootstrap.sh` installs the bundle and runs the `agent`, which uses `host_folder` and `service` |

docs/internals/ssh.md has the steps and their reasons.
"""
