"""Runs Tune, Train, Data, Serve and RLlib of the user's installed Ray on ftray's core.

The libraries are loaded from Ray's files, unchanged. Ray's own core is never loaded: the names of it that they use come
from this package.

| module | job |
| --- | --- |
| `versions` | the tested versions of Ray, and why anything else is refused |
| `installed`, `used_names` | the installed Ray, and what an untested version uses that ftray lacks |
| `finder` | which modules are loaded from the installed Ray |
| `placeholders` | lets other libraries import a name of Data or Train where these are refused |
| `private_names`, `rllib_names` | put the private names below where the libraries look for them |
| `process`, `cluster`, `handles` | true answers about this process, the cluster, and generators and actors |
| `gcs_client`, `large_values` | the calls of Ray's GCS client, and values that exceed an entry of the key-value store |
| `serve/` | what only Serve needs |
| `helpers` | small functions, and those that must send nothing: usage statistics and cloud metadata |
"""

from __future__ import annotations

from ftray.compat.raylibs.finder import find_spec
from ftray.compat.raylibs.versions import LIBRARIES, TESTED_VERSIONS

__all__ = ["LIBRARIES", "TESTED_VERSIONS", "find_spec"]
